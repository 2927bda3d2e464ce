"""List the names that a release's README and manual show: `python documented_names.py OUTPUT`.

`regenerate.py` runs this in the release's source, so it must not import anything from `tests`. A
name is `KIND TEXT`. It is listed if the pages show it and the release has it.
"""

import json
import pkgutil
import re
import sys
from functools import cache
from pathlib import Path

import typer.main

import megadistill
from megadistill.commands.cli import app
from megadistill.config import KINDS, json_schema

ROOT = Path(megadistill.__file__).parents[1]
SOURCE_MAP = "architecture.md"
"""The page for contributors, whose names are internal."""
_CODE = re.compile(r"^ *```.*?^ *```|`[^`\n]+`", re.MULTILINE | re.DOTALL)
_FILE = re.compile(r"\b(?:configs|slurm|tools|containers|requirements)/[\w./-]*\w")
_WORD = re.compile(r"\b[A-Za-z][A-Za-z0-9]*(?:_[A-Za-z0-9]+)+\b")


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


@cache
def existing(kind):
    """Return all commands or settings, or the source's words, such as metrics and variables."""
    if kind == "command":
        return {" ".join(words) for words in command_lines(typer.main.get_command(app))}
    if kind == "setting":
        schemas = {name: json_schema(config) for name, config in KINDS.items()}
        return {
            f"{name}:{key}"
            for name, schema in schemas.items()
            for key in settings(schema, schema.get("$defs", {}))
        }
    files = [*ROOT.glob("megadistill/**/*.py"), *ROOT.glob("slurm/*.sh")]
    return {word for file in files for word in _WORD.findall(file.read_text())}


def is_importable(path):
    try:
        pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        parent, _, name = path.rpartition(".")
        owner = pkgutil.resolve_name(parent) if parent and is_importable(parent) else None
        return name in getattr(owner, "__annotations__", {})  # A field has no class attribute.
    return True


def exists(name):
    """Return whether the megadistill that is on the path has this name."""
    kind, _, text = name.partition(" ")
    if kind == "python":
        return is_importable(text)
    return (ROOT / text).exists() if kind == "file" else text in existing(kind)


def python_names(code, words):
    """Yield the import paths in the code, and the top-level exports and members that it names."""
    for path in re.findall(r"\bmegadistill(?:[.:]\w+)+", code):
        yield path.replace(":", ".")
    for module, names in re.findall(r"from (megadistill[\w.]*) import ([\w, ]+)", code):
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", names))
    for name in words.intersection(megadistill.__all__):
        yield f"megadistill.{name}"
        if isinstance(value := getattr(megadistill, name), type):
            members = words.intersection([*vars(value), *getattr(value, "__annotations__", ())])
            yield from (f"megadistill.{name}.{one}" for one in members if one[0] != "_")


def documented_names():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    text = "\n".join(page.read_text() for page in pages if page.name != SOURCE_MAP)
    code = "\n".join(_CODE.findall(text))
    words = set(re.findall(r"[\w-]+", code))
    shown = {
        "command": [line for line in existing("command") if words.issuperset(line.split())],
        "setting": existing("setting"),  # The manual's generated reference shows all of them.
        "python": python_names(code, words),
        "file": _FILE.findall(text),
        "word": _WORD.findall(code),
    }
    names = {f"{kind} {one}" for kind, found in shown.items() for one in found if one}
    return sorted(filter(exists, names))


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(documented_names(), indent=0) + "\n")
