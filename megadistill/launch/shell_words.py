"""Translates settings into words of a job script, which expand their variables and nothing else."""

import re
import shlex
from collections.abc import Sequence

from megadistill.config.hydra_syntax import interpolation_advice
from megadistill.config.notices import warn_once
from megadistill.config.variables import Part, Variable, split_with_home


def path_word(text: str, key: str) -> str:
    """Quote the path in the setting `key`. An unset or empty variable in it ends the job."""
    return shell_word(split_with_home(text), required_by=key)


def shell_word(parts: Sequence[Part], *, required_by: str | None = None) -> str:
    """Quote the parts of a setting as one word.

    An undefined variable stays as written, unless the setting `required_by` needs it.
    """
    words = (
        shlex.quote(part) if isinstance(part, str) else f'"{_expansion(part, required_by)}"'
        for part in parts
        if part
    )
    return "".join(words) or "''"


def undefined_warnings(parts: Sequence[Part], key: str) -> list[str]:
    """Build the lines that warn of the variables that `shell_word` would leave as written."""
    lines = []
    for part in parts:
        if isinstance(part, Variable) and not part.operator:
            text = f"Warning: {key}: ${part.name} is not defined here, so it stays as written."
            lines.append(f"[[ ${{{part.name}+set}} ]] || echo {shlex.quote(text)} >&2")
    return list(dict.fromkeys(lines))


def warn_of_shell_syntax(text: str, key: str) -> None:
    """Warn if a setting has a command or a kind of expansion that only a shell would evaluate."""
    unescaped = split_with_home(text.replace("\\$", ""))
    if advice := interpolation_advice(text):
        warn_once(f"Warning: {key}: {text} stays as written. {advice}")
    elif any(isinstance(part, str) and re.search(r"\$[({]|`", part) for part in unescaped):
        warn_once(
            f"Warning: {key}: only $NAME, ${{NAME}}, ${{NAME:-TEXT}} and ${{NAME:+TEXT}} are "
            "expanded, and other shell syntax stays as written. Put commands in cluster.setup."
        )


def _expansion(variable: Variable, required_by: str | None) -> str:
    """Write a variable for use between double quotes."""
    if variable.operator:
        word = "".join(
            _double_quoted(part) if isinstance(part, str) else _expansion(part, required_by)
            for part in variable.word
        )
        return f"${{{variable.name}{variable.operator}{word}}}"
    if required_by is not None:
        return f"${{{variable.name}:?is not set, but {required_by} needs it}}"
    return f"${{{variable.name}-{_double_quoted(variable.written)}}}"


def _double_quoted(text: str) -> str:
    return '"' + re.sub(r'([\\$`"])', r"\\\1", text) + '"'
