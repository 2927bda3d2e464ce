"""The syntax of variables in settings, and their expansion in this process.

`launch/shell_words.py` translates the same syntax for job scripts, and `slurm/env.sh` repeats it.
"""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from graphlib import CycleError, TopologicalSorter

from megadistill.config.notices import warn_once

_NAME = "[A-Za-z_][A-Za-z0-9_]*"
_ESCAPABLE = r"\$(?=[{A-Za-z_])"
_TOKEN = re.compile(
    rf"\\(?P<escaped>{_ESCAPABLE})|\$\$|\$(?P<bare>{_NAME})"
    rf"|\$\{{(?P<name>{_NAME})(?:(?P<operator>:[-+])(?P<word>(?:[^{{}}]|\$\{{{_NAME}\}})*))?\}}"
)
_HOME = re.compile(r"^~$|(?:^|(?<=[:=,]))~(?=/)")
_PLAIN_ARGUMENT = re.compile(r"--[\w.-]+=\S*|[^=\s]*")


@dataclass(frozen=True, slots=True, kw_only=True)
class Variable:
    """A reference to an environment variable."""

    name: str
    written: str
    """The reference as it appears in the setting."""
    operator: str = ""
    """`:-` to use `word` if the variable is unset or empty, or `:+` to use it only if it is not."""
    word: tuple[Part, ...] = ()


Part = str | Variable
Undefined = Callable[[Variable], str]
"""Returns the text for a variable that is not defined, or raises an error."""


def split(text: str) -> list[Part]:
    """Split a setting into literal text and variables."""
    parts: list[Part] = []
    literal = ""
    position = 0
    for match in _TOKEN.finditer(text):
        literal += text[position : match.start()]
        position = match.end()
        name = match["bare"] or match["name"]
        if name is None:
            literal += match["escaped"] or match[0]
            continue
        word = tuple(split(match["word"] or ""))
        operator = match["operator"] or ""
        parts += [literal, Variable(name=name, written=match[0], operator=operator, word=word)]
        literal = ""
    return [part for part in (*parts, literal + text[position:]) if part]


def escape(text: str) -> str:
    """Return a setting that expands to exactly `text`."""
    return re.sub(_ESCAPABLE, r"\\$", text)


def split_with_home(text: str) -> list[Part]:
    """Split a setting in which `~/` may start the value or an item of a list."""
    if re.match(r"~[\w.-]+(/|$)", text):  # Another user's home is the same on every node.
        user, slash, rest = text.partition("/")
        text = escape(os.path.expanduser(user)) + slash + rest  # noqa: PTH111 - never raises
    return split(_HOME.sub("${HOME}", text))


def split_assignment(name: str, text: str) -> list[Part]:
    """Split the value of the environment variable `name`.

    The variable's earlier value may be unset. Its colon then goes too, because an empty item of a
    search path stands for the working directory.
    """
    parts = split_with_home(text)
    for index, part in enumerate(parts):
        if isinstance(part, str) or part.name != name or part.operator:
            continue
        before = parts[index - 1] if index else ""
        after = parts[index + 1] if index + 1 < len(parts) else ""
        value = replace(part, operator=":-")
        word: tuple[Part, ...] = (value,)
        if isinstance(before, str) and before.endswith(":"):
            parts[index - 1] = before[:-1]
            word = (":", value)
        elif isinstance(after, str) and after.startswith(":"):
            parts[index + 1] = after[1:]
            word = (value, ":")
        parts[index] = replace(part, operator=":+", word=word)
    return parts


def names_in(parts: list[Part] | tuple[Part, ...]) -> list[str]:
    """List the variables that a setting refers to, in order."""
    variables = (part for part in parts if isinstance(part, Variable))
    return [name for one in variables for name in (one.name, *names_in(one.word))]


def in_dependency_order(values: Mapping[str, str]) -> list[str]:
    """Sort environment variables so that each follows those that its value refers to."""
    needs = {
        name: [other for other in names_in(split(text)) if other in values and other != name]
        for name, text in values.items()
    }
    try:
        return list(TopologicalSorter(needs).static_order())
    except CycleError as error:
        raise ValueError(
            f"cluster.environment: the values of {' and '.join(error.args[1][1:])} refer to each "
            "other. Remove one of these references."
        ) from None


def as_written(variable: Variable) -> str:
    """Leave an undefined variable as it is."""
    return variable.written


def expand(
    parts: list[Part] | tuple[Part, ...],
    environment: Mapping[str, str],
    undefined: Undefined = as_written,
) -> str:
    """Join the parts of a setting, with the values that its variables have in `environment`."""
    text = ""
    for part in parts:
        if isinstance(part, str):
            text += part
        elif not part.operator:
            text += environment[part.name] if part.name in environment else undefined(part)
        elif bool(environment.get(part.name)) == (part.operator == ":+"):
            text += expand(part.word, environment, undefined)
        elif part.operator == ":-":
            text += environment[part.name]
    return text


def expand_argument(word: str) -> str:
    """Expand an argument of a command that may be a path, or an option with one.

    Prose, JSON and `key=value` overrides stay as they are. An override's own setting expands it.
    """
    if not _PLAIN_ARGUMENT.fullmatch(word) or '"' in word:
        return word
    return _expand_here(split_with_home(word), word)


def expand_name(name: str | None) -> str | None:
    """Expand a name that sbatch reads, such as a partition. An empty result counts as unset."""
    if name is None:
        return None
    return _expand_here(split(name), name) or None


def _expand_here(parts: list[Part], text: str) -> str:
    def undefined(variable: Variable) -> str:
        warn_once(
            f"Warning: ${variable.name} is not defined here, so it stays as written in {text!r}."
        )
        return variable.written

    return expand(parts, os.environ, undefined)
