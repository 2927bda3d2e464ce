"""Loads a configuration from YAML files, their includes and `key.path=value` overrides."""

import datetime
import itertools
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Self, Union, get_args, get_origin

from pydantic import ValidationError
from pydantic_core import to_jsonable_python

from megadistill.config.core_yaml import MAX_DEPTH, YamlError, read_yaml, write_yaml
from megadistill.config.credentials import hide_in_text, secret_problems
from megadistill.config.fields import Config, existing_path
from megadistill.config.hydra_syntax import INTERPOLATION, override_advice
from megadistill.config.merging import (
    allow_marker,
    list_index,
    merge,
    without_markers,
)
from megadistill.migrations.settings.formats import (
    check_stored_config,
    is_config_of_run,
    is_stored,
)
from megadistill.migrations.settings.renamed_settings import renamed_key
from megadistill.migrations.settings.stored_configs import TOLERATED_CONFLICTS, current_config

FILES = (".yaml", ".yml")
"""An override with one of these suffixes is a file to merge."""
MAX_INCLUDES = 100
"""Maximum number of files that one file includes, counting nested and repeated includes."""
Overrides = Sequence[str] | Mapping[str, object]
"""Either `key=value` strings and YAML files, as on the command line, or dotted keys and values."""
_MESSAGES = {
    **dict.fromkeys(
        ("model_type", "model_attributes_type", "dict_type"), "expected a mapping of settings"
    ),
    "union_tag_not_found": "`kind` is missing",
}
"""Type of a pydantic error -> a clearer message than its own."""


class ConfigError(ValueError):
    """An invalid configuration. The message lists every problem with its key."""

    problems: Sequence[str] = ()
    """The problems given to `listing`, so that a larger report can include them one by one."""

    @classmethod
    def listing(cls, source: str, problems: Sequence[str]) -> Self:
        """Create an error that lists one problem per line."""
        lines = [f"  {problem}" for problem in problems]
        error = cls("\n".join([f"{source}: {len(lines)} problem(s)", *lines]))
        error.problems = problems
        return error


def load[Kind: Config](kind: type[Kind], path: str | Path, overrides: Overrides = ()) -> Kind:
    """Read the file at `path`, merge its includes, apply the overrides, and validate the result.

    Overrides are a dict of dotted keys, or a list of `key.path=value` strings and YAML files to
    merge on top. Raises `ConfigError`, which lists all problems at once.
    """
    tree = read_tree(path, overrides)
    is_of_run = is_config_of_run(config_path(path))
    return parse(kind, tree, source=str(path), stored=is_of_run and not overrides)


def parse[Kind: Config](
    kind: type[Kind],
    tree: Mapping[str, Any],
    source: str = "config",
    *,
    unknown: Literal["forbid", "ignore"] = "forbid",
    stored: bool = False,
) -> Kind:
    """Validate a plain mapping as a configuration of class `kind`.

    Raises `ConfigError` for invalid values and, unless `unknown` is `ignore`, for unknown keys. The
    `stored` config of an existing run may have the conflicts that it was accepted with.
    """
    tree = _unshared(tree)
    context = {"tolerated": TOLERATED_CONFLICTS if stored else ()}
    try:
        return kind.model_validate(tree, extra=unknown, context=context)
    except ValidationError as error:
        foreign_keys = [str(key) for key in tree if key not in kind.model_fields]
        if len(foreign_keys) >= max(4, len(tree) / 2):
            raise ConfigError(
                f"{source}: found {', '.join(foreign_keys[:4])}, which belong to another kind of "
                f"file; expected keys such as {', '.join(kind.model_fields)}"
            ) from None
        problems = [line for problem in error.errors() for line in _describe(problem, tree, kind)]
        raise ConfigError.listing(source, problems) from None


def dump(config: Config) -> str:
    """Serialize a configuration, with all defaults filled in, as YAML that `load` accepts."""
    tree = config.model_dump(mode="json")
    return write_yaml(tree)


def json_schema(kind: type[Config]) -> dict[str, Any]:
    """Return the JSON schema that editors use for files of this kind.

    No key is required, because any of them may come from an included file.
    """
    schema: dict[str, Any] = _without_required_keys(kind.model_json_schema())
    allow_marker(schema)
    files = {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}
    include = files | {"description": "Files to merge first, with paths relative to this file."}
    return schema | {"properties": {"include": include} | schema["properties"]}


def read_tree(path: str | Path, overrides: Overrides = ()) -> dict[str, Any]:
    """Read a configuration file with its includes and overrides, without validating it."""
    return apply_overrides(read_layer(path), overrides)


def read_layer(path: str | Path) -> dict[str, Any]:
    """Read a file with its includes, to be merged into other settings. `REPLACE` stays in it."""
    file = config_path(path)
    check_stored_config(file)
    return _read_tree(file)


def config_path(path: str | Path) -> Path:
    """Expand the path of a configuration file. Raises `ConfigError` for an undefined variable."""
    try:
        return existing_path(path)
    except ValueError as error:
        # `config check` takes every word without `=` for a file.
        advice = None if str(path).endswith(FILES) else override_advice(str(path))
        raise ConfigError(advice or str(error)) from None


def apply_overrides(tree: Mapping[str, Any], overrides: Overrides) -> dict[str, Any]:
    """Return a copy of the settings with each `key.path=value` or YAML file applied in turn."""
    result: dict[str, Any] = _unshared(tree)
    for override in override_strings(overrides):
        if override.endswith(FILES) and ("=" not in override or Path(override).exists()):
            result = _merge(result, _read_tree(config_path(override)), override)
        else:
            _apply_override(result, override)
    merged: dict[str, Any] = without_markers(result)
    return merged


def override_strings(overrides: Overrides) -> list[str]:
    """Return overrides in the form that the command line takes."""
    if isinstance(overrides, str):
        return [overrides] if overrides else []
    if isinstance(overrides, Mapping):
        # JSON is valid YAML, and its quotes keep a string such as "007" from becoming a number.
        return [
            f"{key}={json.dumps(to_jsonable_python(value), ensure_ascii=False)}"
            for key, value in overrides.items()
        ]
    return list(overrides)


def first_day(file: Path, *keys: str) -> datetime.date | None:
    """Return the start date that a stored configuration has under `keys`, or today for new work."""
    if not file.exists():
        return datetime.date.today()
    value: Any = read_tree(file)
    for key in keys:
        value = (value or {}).get(key)
    return None if value is None else datetime.date.fromisoformat(value)


def unknown_kind(key: str, found: str, kinds: Sequence[str]) -> str:
    """Describe the invalid `kind` of the section at `key`, and suggest a valid one."""
    valid = ", ".join(map(repr, kinds))
    return f"{key}: found kind {found!r}, expected one of {valid}{closest_hint(found, kinds)}"


def closest_hint(found: object, valid: Iterable[str]) -> str:
    """Return the end of a message that suggests the value that `found` may be a misspelling of."""
    names = {_letters(name): name for name in valid}
    word = _letters(found) if isinstance(found, str) else ""
    similar = get_close_matches(word, names, 1, cutoff=0.55)
    # A part of a name, such as `f1`, is too short to be similar to it.
    similar = similar or [name for name in names if len(word) > 1 and word in name]
    return f"; did you mean {names[similar[0]]}?" if similar else ""


def _letters(name: str) -> str:
    return "".join(filter(str.isalnum, name.casefold()))


def _without_required_keys(schema: Any) -> Any:
    """Copy a JSON schema so that it requires no key, not even a union's discriminator."""
    if isinstance(schema, dict):
        return {
            "anyOf" if key == "oneOf" else key: _without_required_keys(value)
            for key, value in schema.items()
            if key not in ("required", "discriminator")
        }
    if isinstance(schema, list):
        return [_without_required_keys(value) for value in schema]
    return schema


def _unshared(tree: Any) -> Any:
    """Return a deep copy, which also separates what YAML anchors share."""
    if isinstance(tree, Mapping):
        return {name: _unshared(value) for name, value in tree.items()}
    return list(map(_unshared, tree)) if isinstance(tree, list) else tree


def _read_tree(
    path: Path, parents: tuple[Path, ...] = (), counter: Iterator[int] | None = None
) -> dict[str, Any]:
    counter = counter or itertools.count()
    if next(counter) > MAX_INCLUDES:
        raise ConfigError(f"{parents[0]}: includes more than {MAX_INCLUDES} files, with repeats")
    # Unlike Path.resolve, realpath accepts a symlink loop, which reading then reports.
    real_path = Path(os.path.realpath(path))
    if real_path in parents:
        raise ConfigError(f"{path}: includes itself")
    tree = _read_file(path)
    includes = tree.pop("include", [])
    names = [includes] if isinstance(includes, str) else includes
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"{path}: include: found {includes!r}, expected a file or a list of them")
    merged: dict[str, Any] = {}
    for name in names:
        file = path.parent / (name if os.path.lexists(path.parent / name) else config_path(name))
        merged = _merge(merged, _read_tree(file, (*parents, real_path), counter), str(file))
    return dict(_merge(merged, tree, str(path)))


def _read_file(path: Path) -> dict[str, Any]:
    """Read one file, without its includes."""
    try:
        tree = read_yaml(_read_pipe(path) if path.is_fifo() else path.read_text("utf-8"))
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None
    except YamlError as error:
        raise ConfigError(f"{path}: not valid YAML: {error}") from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: not UTF-8: {error}") from None
    if not isinstance(tree, dict):
        found = "nothing" if tree is None else json.dumps(tree, default=str)[:60]
        raise ConfigError(f"{path}: found {found}, expected a mapping of settings")
    tree = current_config(path.absolute(), _unshared(tree))
    if (problems := secret_problems(tree)) and not is_stored(path.absolute()):
        raise ConfigError.listing(str(path), problems)
    return dict(tree)


@cache
def _read_pipe(path: Path) -> str:
    """Cache `<(command)` or /dev/stdin, since a config is read again once its kind is known."""
    return path.read_text("utf-8")


def _merge(old: Any, new: Any, source: str, key: str = "") -> Any:
    try:
        return merge(old, new, key)
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None


def _read_value(text: str, source: str) -> Any:
    try:
        return read_yaml(text)
    except YamlError as error:
        raise ConfigError(f"{source}: the value is not valid YAML: {error}") from None


def _apply_override(tree: dict[str, Any], override: str) -> None:
    """Merge one `key.path=value` into `tree`."""
    key, separator, text = override.partition("=")
    source = f"override {hide_in_text(override)!r}"
    if advice := override_advice(override):
        raise ConfigError(f"{source}: {advice}")
    key = re.sub(r"\[(-?[0-9]+)\]", r".\1", key)
    if not separator or not all(key.split(".")):
        raise ConfigError(f"{source}: expected key.path=value, or a .yaml file")
    if key.count(".") >= MAX_DEPTH:
        raise ConfigError(f"override '{key[:40]}...': the key has more than {MAX_DEPTH} parts")
    section, path = _find_setting(tree, key, source)
    old = section[path[-1]]
    new = _unshared(_read_value(text, source))
    if problems := secret_problems({key: new}):
        raise ConfigError.listing("overrides", problems)
    # Merging an empty mapping would do nothing, so `key={}` can only be meant to empty the section.
    section[path[-1]] = new if new == {} else _merge(old, new, source, key)


def _find_setting(tree: dict[str, Any], key: str, source: str) -> tuple[Any, list[Any]]:
    """Return the mapping or list that holds a dotted key, and the key's parts. Create it if new."""
    section: Any = tree
    path: list[Any] = []
    while True:
        if isinstance(section, list):
            name, _, key = key.partition(".")
            try:
                path.append(list_index(section, name, ".".join(map(str, path))))
            except ValueError as error:
                raise ConfigError(f"{source}: {error}") from None
        else:
            name, key = _split_key(key, section)
            path.append(name)
            section.setdefault(path[-1], None)
        if not key:
            return section, path
        if section[path[-1]] is None:
            section[path[-1]] = {}
        section = section[path[-1]]
        if not isinstance(section, dict | list):
            raise ConfigError(f"{source}: {name!r} is not a section")


def _split_key(key: str, section: Mapping[str, Any]) -> tuple[str, str]:
    """Split off the first name of a dotted key. Existing names may have dots, like `Qwen2.5`."""
    matches = [name for name in map(str, section) if f"{key}.".startswith(f"{name}.")]
    name = max(matches, key=len, default=key.partition(".")[0])
    return name, key[len(name) + 1 :]


def _describe(problem: Any, tree: Any, root: type[Config]) -> list[str]:
    """Describe a pydantic error with the dotted key, the value found and what is expected."""
    keys = _keys(problem, tree)
    key = ".".join(map(str, keys))
    kind = problem["type"]
    found = problem["input"]
    if kind == "value_error":  # A section's `contradictions`, which start with their own keys.
        return [
            ".".join([*map(str, keys), line]) for line in str(problem["ctx"]["error"]).split("\n")
        ]
    if kind == "union_tag_invalid":
        tags = _quoted_words(problem["ctx"]["expected_tags"])
        return [unknown_kind(key, problem["ctx"]["tag"], tags)]
    message: str = problem["msg"].replace("Input should be", "expected", 1)
    if kind == "literal_error":
        message += closest_hint(found, _quoted_words(problem["ctx"]["expected"]))
    if kind == "extra_forbidden":
        message = f"but there is no such setting{_suggestion(keys, tree, root)}"
    if kind == "missing" and isinstance(keys[-1], int):
        message = "expected another value"
    message = _MESSAGES.get(kind, message)
    if kind == "list_type" and isinstance(found, dict):
        message = "expected a whole list. An index can only change an item that a file has set."
    if kind == "string_type" and isinstance(found, int | float):
        message = "expected text; put it in quotes"
    if kind != "interpolation" and isinstance(found, str) and INTERPOLATION.search(found):
        message += ". Only paths and `cluster` settings have variables, such as ${NAME}."
    if isinstance(found, dict | list) or kind == "missing":
        return [f"{key}: {message.removeprefix('but ')}"]
    return [f"{key}: found {json.dumps(found, default=str)}, {message}"]


def _quoted_words(text: str) -> list[str]:
    """List the valid values in a pydantic message, such as `'a', 'b' or 'c'`."""
    return re.findall("'([^']*)'", text)


def _suggestion(keys: Sequence[str | int], tree: Any, root: type[Config]) -> str:
    """Suggest a similar key from the section's class. In a union, its `kind` chooses the class."""
    if name := renamed_key(keys[:-1], keys[-1]):
        return f"; it is now called {name}"
    for key in keys[:-1]:
        tree = tree[key]
    options = [getattr(one, "model_fields", {}) for one in _types_at(root, keys[:-1])]
    chosen = [
        fields
        for fields in options
        if "kind" in fields and tree.get("kind") in get_args(fields["kind"].annotation)
    ]
    names = {name for fields in chosen or options for name in fields}
    found = str(keys[-1])
    names.discard(found)
    if "ema_rate" in names and re.search("decay|momentum|^ema(_|$)", found):
        return "; did you mean ema_rate? It is 1 - decay, so a decay of 0.99 is a rate of 0.01"
    abbreviations = [name for name in names if _initials(found) == name or _initials(name) == found]
    similar = sorted(abbreviations) or get_close_matches(found, names, 1)
    return f"; did you mean {similar[0]}?" if similar else ""


def _initials(name: str) -> str:
    """Abbreviate a key, as in `learning_rate` -> `lr`."""
    return "".join(word[:1] for word in name.split("_"))


def _types_at(annotation: Any, keys: Sequence[str | int]) -> list[Any]:
    """List the types that the value under `keys` may have, in a value with this annotation."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _types_at(arguments[0], keys)
    if origin in (Union, UnionType):
        return [one for member in arguments for one in _types_at(member, keys)]
    if not keys:
        return [annotation]
    if field := getattr(annotation, "model_fields", {}).get(keys[0]):
        return _types_at(field.annotation, keys[1:])
    return [one for item in arguments for one in _types_at(item, keys[1:])]


def _keys(problem: Any, tree: Any) -> list[str | int]:
    """Return the location of a pydantic error as the keys that the user wrote.

    Pydantic's location also names union members. They are recognized by not being keys of the tree,
    as is a missing key at the very end.
    """
    keys: list[str | int] = []
    for part in problem["loc"]:
        if (isinstance(tree, dict) and part in tree) or (
            isinstance(tree, list) and isinstance(part, int) and part < len(tree)
        ):
            keys.append(part)
            tree = tree[part]
    return [*keys, problem["loc"][-1]] if problem["type"] == "missing" else keys
