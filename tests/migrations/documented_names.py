"""List the names that a release's README and manual show: `python documented_names.py OUTPUT`.

`regenerate.py` runs this in the release's source, so it must not import anything from `tests`. A
name is `KIND TEXT`. It is listed if the pages show it and the release has it. A command, a setting
or a Python name is looked up in its owner. Only keys, which have none, are searched for in the code.
"""

import ast
import inspect
import json
import pkgutil
import re
import sys
from annotationlib import Format, get_annotations
from functools import cache
from importlib import import_module
from pathlib import Path

import typer.main

import megadistill
from megadistill.config import KINDS, json_schema

PACKAGE = Path(megadistill.__file__).parent
ROOT = PACKAGE.parent
PUBLIC = (
    "megadistill",
    *(f"megadistill.{name}" for name in ("config", "launch", "algorithms", "losses", "head")),
)
"""The modules whose `__all__` the manual calls public."""
MIGRATIONS = ("migrations", "compat")
"""The package that knows the names of earlier releases, and its name in 0.7."""
SOURCE_MAP = "architecture.md"
"""The page for contributors, whose names are internal."""
_CLI = "megadistill.commands.cli" if (PACKAGE / "commands").is_dir() else "megadistill.cli"
_CODE = re.compile(r"^ *```.*?^ *```|`[^`\n]+`", re.MULTILINE | re.DOTALL)
_FILE = re.compile(r"\b(?:configs|slurm|tools|containers|requirements)/[\w./-]*\w")
_WORD = re.compile(r"\b[A-Za-z][A-Za-z0-9]*(?:_[A-Za-z0-9]+)+\b")
_COMMENT = re.compile(r"(?:^|\s)#.*", re.MULTILINE)
_VARIABLE = re.compile(r"\b[A-Z]+(?:_[A-Z0-9]+)+\b")


def command_lines(command, words=()):
    """Yield the words of each command, alone and with each of its flags."""
    yield words
    for parameter in command.params:
        flags = (*parameter.opts, *parameter.secondary_opts)
        yield from ((*words, flag) for flag in flags if flag.startswith("-"))
    for name, child in getattr(command, "commands", {}).items():
        yield from command_lines(child, (*words, name))


def settings(schema, definitions, key="", parents=()):
    """Yield the dotted keys of a JSON schema, and `KEY=CHOICE`. `*` is a name or a list's index."""
    if reference := schema.get("$ref"):
        if reference not in parents:
            section = definitions[reference.rpartition("/")[2]]
            yield from settings(section, definitions, key, (*parents, reference))
        return
    choices = [*schema.get("enum", ()), *([schema["const"]] if "const" in schema else ())]
    yield from (f"{key}={choice}" for choice in choices)
    for option in (*schema.get("anyOf", ()), *schema.get("oneOf", ())):
        yield from settings(option, definitions, key, parents)
    named = schema.get("patternProperties", {}).values()
    for item in (schema.get("items"), schema.get("additionalProperties"), *named):
        if isinstance(item, dict):
            yield from settings(item, definitions, f"{key}.*", parents)
    for name, field in schema.get("properties", {}).items():
        if name != "_replace_":
            child = f"{key}.{name}".lstrip(".")
            yield child
            yield from settings(field, definitions, child, parents)


def keys_in(tree):
    """Yield the words that a module uses as data: in strings other than prose, and as fields."""
    for node in ast.walk(tree):
        match node:
            case ast.Constant(value=str(text)) if len(text.split()) == 1:
                yield from _WORD.findall(text)
            case ast.Attribute(value=ast.Constant(value=str(text)), attr="split"):
                yield from _WORD.findall(text)
            case ast.ClassDef(body=body):
                yield from (one.target.id for one in body if isinstance(one, ast.AnnAssign))


@cache
def existing(kind):
    """Return all commands, settings or keys. A key is a metric, a field or a variable."""
    if kind == "command":
        app = import_module(_CLI).app
        return {" ".join(words) for words in command_lines(typer.main.get_command(app))}
    if kind == "setting":
        schemas = {name: json_schema(config) for name, config in KINDS.items()}
        return {
            f"{name}:{key}"
            for name, schema in schemas.items()
            for key in settings(schema, schema.get("$defs", {}))
        }
    files = (f for f in PACKAGE.rglob("*.py") if f.relative_to(PACKAGE).parts[0] not in MIGRATIONS)
    keys = {key for file in files for key in keys_in(ast.parse(file.read_text()))}
    scripts = (_COMMENT.sub("", file.read_text()) for file in ROOT.glob("slurm/*.sh"))
    return keys.union(*map(_VARIABLE.findall, scripts))


def resolved(path):
    """Return the object at an import path, or None."""
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return None


def members(owner):
    """List the public names of a module or of one of our classes, or a function's parameters."""
    if inspect.isfunction(owner):
        return list(inspect.signature(owner, annotation_format=Format.STRING).parameters)
    if inspect.ismodule(owner):
        return list(getattr(owner, "__all__", ()))
    bases = [
        one for one in getattr(owner, "__mro__", ()) if one.__module__.startswith("megadistill")
    ]
    # A field has no class attribute.
    names = (n for one in bases for n in (*vars(one), *get_annotations(one, format=Format.STRING)))
    return [name for name in names if name[0] != "_"]


def has_path(path):
    """Return whether a dotted path leads to an object, to a field or to a parameter."""
    parent, _, name = path.rpartition(".")
    return resolved(path) is not None or name in members(resolved(parent))


def exists(name):
    """Return whether the megadistill that is on the path has this name."""
    kind, _, text = name.partition(" ")
    if kind == "python":
        return has_path(text)
    return (ROOT / text).exists() if kind == "file" else text in existing(kind)


def code_of(text):
    """Return the code that a text shows, and its words."""
    code = "\n".join(_CODE.findall(text))
    return code, set(re.findall(r"[\w-]+", code)) - {"self"}


def shown_members(owners, words):
    return {f"{one}.{name}" for one in owners for name in words & {*members(resolved(one))}}


def python_names(page):
    """Yield the public exports, a page's import paths, and the members that it names with these."""
    code, words = code_of(page)
    paths = {path.replace(":", ".") for path in re.findall(r"\bmegadistill(?:[.:]\w+)+", code)}
    for module, names in re.findall(r"from (megadistill[\w.]*) import ([\w, ]+)", code):
        paths.update(f"{module}.{name}" for name in re.findall(r"\w+", names))
    paths.update(f"{module}.{name}" for module in PUBLIC for name in members(resolved(module)))
    while paths:
        yield from paths
        paths = shown_members((path for path in paths if path.rpartition(".")[2] in words), words)


def documented_names():
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    pages = [file.read_text() for file in files if file.name != SOURCE_MAP]
    text = "\n".join(pages)
    code, words = code_of(text)
    # A page may show the members of what the API returns without naming its class.
    results = shown_members((f"megadistill.{name}" for name in megadistill.__all__), words)
    shown = {
        "command": [line for line in existing("command") if words.issuperset(line.split())],
        "setting": existing("setting"),  # The manual's generated reference shows all of them.
        "python": results.union(*map(python_names, pages)),
        "file": _FILE.findall(text),
        "key": set(_WORD.findall(code)).difference(_WORD.findall(" ".join(existing("setting")))),
    }
    names = {f"{kind} {one}" for kind, found in shown.items() for one in found if one}
    return sorted(filter(exists, names))


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(documented_names(), indent=0) + "\n")
