"""Record the signatures that only GPU code calls: `python tools/gpu_contracts.py WHEEL...`.

`tests/gpu_contracts.json` lists functions of Transformer Engine, Megatron-Core and vLLM with the
parameters that all examined releases have. Nothing is installed or executed. Get a release with
`pip download --no-deps` and `--no-binary :all:` or `--only-binary :all:`.
"""

import ast
import json
import sys
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

TABLE = Path(__file__).resolve().parents[1] / "tests" / "gpu_contracts.json"


def main(wheels: Sequence[str]) -> int:
    """Record the parameters that all given releases have, leaving other packages unchanged."""
    table = json.loads(TABLE.read_text(encoding="utf-8"))
    for package, known in table.items():
        found: dict[str, dict[str, list[str] | None]] = {}
        for file in map(Path, wheels):
            name, version, *_ = file.name.split("-")
            if name.replace("_", "-") == package:
                with zipfile.ZipFile(file) as archive:
                    found[version] = signatures(archive.read, known["functions"])
        if not found:
            continue
        known["releases"] = sorted(found, key=lambda version: [*map(int, version.split("."))])
        for function in known["functions"]:
            own = [release[function] for release in found.values()]
            first, *others = [parameters for parameters in own if parameters is not None]
            common = [name for name in first if all(name in other for other in others)]
            known["functions"][function] = " ".join(common)
    TABLE.write_text(json.dumps(table, indent=1) + "\n", encoding="utf-8")
    return 0


def signatures(
    read: Callable[[str], str | bytes], functions: Mapping[str, str]
) -> dict[str, list[str] | None]:
    """Map each `module:name` to its parameters, or to None if it accepts any.

    `read` returns the text of a file in the package. For a dataclass, only the fields that are
    already in the table count. Raises `KeyError` for a name that does not exist.
    """
    found: dict[str, list[str] | None] = {}
    for name, known in functions.items():
        module, _, inside = name.partition(":")
        tree = ast.parse(read(f"{module.replace('.', '/')}.py"))
        node = find(tree, inside.split("."))
        if isinstance(node, ast.ClassDef):
            fields = {line.target.id for line in node.body if is_field(line)}  # type: ignore[attr-defined]
            found[name] = [field for field in known.split() if field in fields]
        else:
            found[name] = parameters_of(node)
    return found


def find(tree: ast.AST, path: Sequence[str]) -> ast.ClassDef | ast.FunctionDef:
    """Find a class or function by name, even if it is defined conditionally."""
    for node in definitions(tree):
        if node.name == path[0]:
            return find(node, path[1:]) if path[1:] else node
    raise KeyError(".".join(path))


def definitions(tree: ast.AST) -> Iterator[ast.ClassDef | ast.FunctionDef]:
    """Yield the definitions at this level, including conditional ones."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            yield node
        elif isinstance(node, ast.If | ast.Try):
            yield from definitions(node)


def parameters_of(function: ast.FunctionDef) -> list[str] | None:
    """List the parameter names without `self`, or return None if the function forwards all."""
    own = function.args
    if own.vararg and own.kwarg:
        return None
    names = [one.arg for one in (*own.posonlyargs, *own.args, *own.kwonlyargs)]
    return [name for name in names if name not in ("self", "cls")]


def is_field(line: ast.stmt) -> bool:
    """Return whether a statement in a dataclass is a field."""
    return isinstance(line, ast.AnnAssign) and isinstance(line.target, ast.Name)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
