"""The base class of all configuration sections, and the field types that they share."""

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Self, get_args

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationInfo, model_validator
from pydantic.fields import FieldInfo
from pydantic_core import PydanticCustomError

from megadistill.config.hydra_syntax import INTERPOLATION, interpolation_advice
from megadistill.config.notices import warn_once
from megadistill.config.variables import Variable, expand, split

_UNKNOWN = "cannot expand {path} because {what} is not defined here"


def cache_dir() -> Path:
    """Return the directory of prepared models: `$MEGADISTILL_CACHE`, or `~/.cache/megadistill`."""
    return Path(_expanded(os.environ.get("MEGADISTILL_CACHE", "~/.cache/megadistill")))


def resolve_path(path: str) -> str:
    """Expand `cache:NAME`, `~` and `$VARIABLES` in a path. Hub names are returned unchanged.

    Raises `ValueError` for an undefined home directory or variable, which would otherwise become
    part of the name.
    """
    if path.startswith("cache:"):
        name = path.removeprefix("cache:")
        return str(cache_dir() / _relative(name, cache_dir()))
    return _expanded(path) if path[:1] in "~/.$" else _relative(path, Path())


def existing_path(path: str | Path) -> Path:
    """Return the path of an input as it is if it exists, and expanded otherwise.

    Unlike `resolve_path`, this suits a path that the shell or other code may have expanded already.
    """
    return Path(path if os.path.lexists(path) else resolve_path(str(path)))


def matching_paths(path: str) -> list[Path]:
    """List the file or directory at an input's path, or else those that match it as a pattern."""
    found = existing_path(path)
    if found.exists():
        return [found]
    return sorted(Path(found.anchor).glob(str(found.relative_to(found.anchor))))


def _relative(path: str, parent: Path) -> str:
    """Expand a relative path, unless an existing directory has the `$` in its name."""
    if "$" not in path:
        return path
    head, dollar, tail = path.rpartition("$")
    literal = parent / (head + dollar + tail.partition("/")[0])
    if not os.path.lexists(literal):
        return _expanded(path)
    if expand(split(path), os.environ) != path:
        warn_once(f"Warning: {literal} exists under that very name, so {path} is not expanded.")
    return path


def _expanded(path: str) -> str:
    try:
        parts = split(str(Path(path).expanduser()))
    except RuntimeError:
        home = path.partition("/")[0]
        what = "$HOME" if home == "~" else home
        raise PydanticCustomError("home", _UNKNOWN, {"path": path, "what": what}) from None
    expanded = expand(parts, os.environ)
    if advice := interpolation_advice(path):
        _check_is_literal(expanded, advice)

    def undefined(variable: Variable) -> str:
        if os.path.lexists(expanded):
            return variable.written
        raise PydanticCustomError("variable", _UNKNOWN, {"path": path, "what": f"${variable.name}"})

    return expand(parts, os.environ, undefined)


def _check_is_literal(path: str, advice: str) -> None:
    """Reject Hydra's `${...}` in a path, unless a directory already has that name."""
    match = INTERPOLATION.search(path)
    if match and not os.path.lexists(path[: match.end()] + path[match.end() :].partition("/")[0]):
        context = {"path": path, "advice": advice}
        raise PydanticCustomError("interpolation", "cannot expand {path}. {advice}", context)


PositiveInt = Annotated[int, Field(ge=1)]
NaturalInt = Annotated[int, Field(ge=0)]
PositiveFloat = Annotated[float, Field(gt=0)]
Fraction = Annotated[float, Field(gt=0, le=1)]
Temperature = Annotated[float, Field(ge=0)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$", max_length=200)]
"""A string that is safe as the name of a file, a directory or a job."""
Folder = Annotated[str, AfterValidator(resolve_path)]
"""A path whose `~` and `$VARIABLES` are expanded when the configuration is read."""


def added_setting[T](default: T) -> T:
    """Declare a setting that is serialized only if it differs from its default.

    Shard keys are hashes of serialized configs. Such a setting changes no key until a user sets it,
    so declare every new one in this way.
    """
    return Field(default, exclude_if=lambda value: value == default)


class Config(BaseModel):
    """An immutable configuration or section that rejects unknown keys and conflicting settings."""

    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        use_attribute_docstrings=True,  # The docstrings of fields are their descriptions.
        allow_inf_nan=False,
        defer_build=True,  # A command uses few of the sections, and building all takes 0.2 s.
    )

    @model_validator(mode="before")
    @classmethod
    def _convert_to_text(cls, tree: object) -> object:
        """Convert integers and booleans to strings where a string is expected, as in `name: 7`.

        A boolean given for a number also becomes a string and so an error. Python would otherwise
        count `steps: true` as one step.
        """
        if not isinstance(tree, dict):
            return tree
        return {key: _as_text(cls.model_fields.get(key), value) for key, value in tree.items()}

    def contradictions(self) -> Iterable[str]:
        """Report settings that are valid individually but not together, each as `key: problem`."""
        return ()

    @model_validator(mode="after")
    def _reject_contradictions(self, info: ValidationInfo) -> Self:
        tolerated = (info.context or {}).get("tolerated", ())
        if problems := [text for text in self.contradictions() if not text.startswith(tolerated)]:
            raise ValueError("\n".join(problems))
        return self


def _as_text(field: FieldInfo | None, value: object) -> object:
    if field is None:
        return value
    kinds = (field.annotation, *get_args(field.annotation))
    if isinstance(value, bool) and bool not in kinds:
        return json.dumps(value)
    if isinstance(value, int) and field.annotation in (str, str | None):
        return json.dumps(value)
    if isinstance(value, dict) and get_args(field.annotation)[-1:] == (str,):
        return {k: json.dumps(v) if isinstance(v, int | float) else v for k, v in value.items()}
    return value
