"""Checks engine arguments against the source of the installed vLLM, without importing it.

Importing vLLM takes many seconds and loads torch, which submitting a job must not need.
"""

import ast
import importlib.util
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from pathlib import Path

VALUE_TYPES: Mapping[str, tuple[type, ...]] = {
    "bool": (bool,),
    "int": (int,),
    "float": (float, int),
    "str": (str,),
    "list": (list,),
    "set": (list,),
    "tuple": (list,),
    "dict": (dict,),
}
"""The name of a built-in annotation -> the types of the YAML values that fit it."""


@dataclass(frozen=True, slots=True)
class _Type:
    """An annotation or a class definition, and the module in which its names are looked up."""

    module: str
    node: ast.AST


def argument_problems(arguments: Mapping[str, object]) -> list[str]:
    """Report unknown names and wrong types among `EngineArgs` arguments, as `name: problem`.

    Returns nothing if vLLM is not installed, as on a login node that submits a container.
    """
    if not arguments or (engine_args := _lookup("vllm.engine.arg_utils", "EngineArgs")) is None:
        return []
    return list(_field_problems(arguments, engine_args))


def _field_problems(values: Mapping[str, object], owner: _Type) -> Iterator[str]:
    """Check a mapping against the fields of a dataclass."""
    assert isinstance(owner.node, ast.ClassDef)
    fields = {
        line.target.id: _Type(owner.module, line.annotation)
        for line in owner.node.body
        if isinstance(line, ast.AnnAssign) and isinstance(line.target, ast.Name)
    }
    for name, value in values.items():
        if name not in fields:
            similar = get_close_matches(name, fields, 1)
            suggestion = f"; did you mean {similar[0]}?" if similar else ""
            yield f"{name}: the installed vLLM has no such option{suggestion}"
            continue
        choices = list(_choices(fields[name]))
        classes = [choice for choice in choices if isinstance(choice.node, ast.ClassDef)]
        if isinstance(value, dict) and classes:
            yield from (f"{name}.{problem}" for problem in _field_problems(value, classes[0]))
        elif not any(_fits(value, choice) for choice in choices):
            expected = " or ".join(dict.fromkeys(map(_describe, choices)))
            yield f"{name}: found {json.dumps(value)}, expected {expected}"


def _choices(kind: _Type) -> Iterator[_Type]:
    """Expand unions, aliases, literals and enums into the alternatives that they allow."""
    match kind.node:
        case ast.BinOp(left=left, right=right):
            parts = [left, right]
        case ast.Subscript(value=ast.Name(id="Literal"), slice=inner):
            parts = inner.elts if isinstance(inner, ast.Tuple) else [inner]
        case ast.Name(id=name) if definition := _lookup(kind.module, name):
            yield from _choices(definition)
            return
        case ast.ClassDef(bases=bases) if any("Enum" in ast.unparse(base) for base in bases):
            parts = list(_enum_values(kind.node))
        case _:
            yield kind
            return
    for part in parts:
        yield from _choices(_Type(kind.module, part))


def _enum_values(enum: ast.ClassDef) -> Iterator[ast.expr]:
    """Yield what vLLM accepts for an enum: a member's name in either case, or its number."""
    for line in enum.body:
        match line:
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                yield from (ast.Constant(name), ast.Constant(name.lower()))
                if isinstance(value, ast.Constant) and isinstance(value.value, int):
                    yield value


def _fits(value: object, kind: _Type) -> bool:
    """Check a value against one alternative. An annotation that is not understood accepts all."""
    match kind.node:
        case ast.Constant(value=constant):
            return value == constant and type(value) is type(constant)
        case ast.ClassDef():
            return False
        case ast.Subscript(value=ast.Name(id="list" | "set"), slice=item):
            choices = list(_choices(_Type(kind.module, item)))
            return isinstance(value, list) and all(
                any(_fits(element, choice) for choice in choices) for element in value
            )
        case ast.Name(id=name) | ast.Subscript(value=ast.Name(id=name)) if name in VALUE_TYPES:
            return type(value) in VALUE_TYPES[name]
    return True


def _describe(kind: _Type) -> str:
    match kind.node:
        case ast.Constant(value=constant):
            return json.dumps(constant)
        case ast.ClassDef():
            return "a mapping"
    return ast.unparse(kind.node)


def _lookup(module: str, name: str) -> _Type | None:
    """Find the class or type alias that a name refers to in a vLLM module, following imports."""
    for line in _statements(module):
        match line:
            case ast.ClassDef() if line.name == name:
                return _Type(module, line)
            case ast.Assign(targets=[ast.Name(id=target)], value=value) if target == name:
                return _Type(module, value)
            case ast.ImportFrom(module=str(source), level=0) if source.startswith("vllm."):
                if any(alias.name == name for alias in line.names):
                    return _lookup(source, name)
    return None


@cache
def _statements(module: str) -> list[ast.stmt]:
    """Parse a vLLM module, or return nothing if it is not installed."""
    spec = importlib.util.find_spec("vllm")
    if spec is None or spec.origin is None:
        return []
    path = Path(spec.origin).parent.joinpath(*module.split(".")[1:])
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return ast.parse(file.read_bytes()).body if file.is_file() else []
