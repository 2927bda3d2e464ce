"""Keeps secrets out of configs, which are copied to run directories, job scripts and reports.

A secret is recognized by its name, by its place in a URL, or by a well-known prefix. New settings
with one are refused. Stored configs may have one, so it is hidden wherever they are shown.
"""

import re
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any

HIDDEN = "***"
MIN_SECRET_LENGTH = 6
"""Shorter values are switches and placeholders, such as `1`, `false` or `EMPTY`."""
ADVICE = (
    "a secret must not be written in a config, which is copied to other files. Export it in your "
    "shell, from which jobs inherit it. Refer to it as $NAME in cluster.environment or "
    "cluster.setup, name it in an endpoint's api_key_env, or read it from os.environ in your code."
)

_SECRET_NAME = (
    r"(?:(?:[A-Z0-9]+_)*(?:SECRET|PASSWD|JWT)"
    r"|(?i:[\w-]*(?:(?:api|access|secret)[-_]?key|(?:access|api|auth|hf|hub)[-_]token"
    r"|client[-_]secret|password)|(?:proxy-)?authorization))"
)
_VAGUE_NAME = r"(?P<vague>(?i:(?:[\w-]*[-_])?(?:token|key|secret|credentials|pass|pat)))"
"""Ordinary settings have these names too, such as `SPLIT_KEY`, so the value must look random."""
_RANDOM = re.compile(r"(?<![A-Z0-9])(?=[A-Z]*[0-9])(?=[0-9]*[A-Z])[A-Z0-9]{12}", re.IGNORECASE)
_NAME = rf"(?:{_SECRET_NAME}|{_VAGUE_NAME})"
_OPTION = rf"--(?:{_SECRET_NAME}|token)"
_ASSIGNMENT = re.compile(
    rf"""(?:(?<![\w-])(?:{_OPTION}[= ]|{_NAME}["']?(?:=|: ))|[?&](?:key|token|sig)=|wandb login )"""
    r"""["']?(?:Bearer |Basic )?(?P<value>(?!--)[^\s"'&,]+)"""
)
_USER_INFO = re.compile(r"(?<!docker)://(?:[^\s/:@]*:|(?=[^\s/:@]{16}))(?P<value>[^\s/@]+)@")
_KNOWN_PREFIX = re.compile(
    r"(?<![\w/-])(?:(?:hf|gh[pos])_[A-Za-z0-9]{30,}|sk-(?=[\w-]*[A-Za-z0-9]{20})[\w-]+)"
)
_REFERENCE = re.compile(r"^(?:Bearer|Basic) |\$\(.*|`.*|\$\{\w+(?::[-+?])?|\$[A-Za-z_]\w*|[{}]")
_VARIABLE = re.compile(r"[$A-Z0-9_{}]*|[A-Za-z_]+[0-9]{0,4}")
_PATH = re.compile(r"^(?:~|\.\.?)?/|\.[a-z]{3,7}$")


def hide_in_text(text: str, *, references: bool = False) -> str:
    """Hide the secrets in a command, a URL or a message, and with `references` also `$NAME`s."""

    def hide(match: re.Match[str]) -> str:
        value = match["value"]
        is_secret = "$" not in value if match.re is _USER_INFO else _is_secret(value, match)
        if not (is_secret or (references and "$" in value)):
            return match[0]
        return text[match.start() : match.start("value")] + HIDDEN + match[0].rpartition(value)[2]

    for pattern in (_USER_INFO, _ASSIGNMENT):
        text = pattern.sub(hide, text)
    return _KNOWN_PREFIX.sub(HIDDEN, text)


def hide_secrets(tree: Any, key: str = "") -> Any:
    """Copy the settings under the dotted `key`, with `HIDDEN` in place of each secret."""
    if isinstance(tree, Mapping):
        return {name: hide_secrets(value, f"{key}.{name}") for name, value in tree.items()}
    if isinstance(tree, list):
        return [
            HIDDEN if _is_secret_argument(previous, item) else hide_secrets(item, key)
            for previous, item in pairwise(["", *tree])
        ]
    if not isinstance(tree, str):
        return tree
    if (name := re.fullmatch(_NAME, key.rpartition(".")[2])) and _is_secret(tree, name):
        return HIDDEN
    if key.endswith("api_key_env") and not _VARIABLE.fullmatch(tree):  # It is the key itself.
        return HIDDEN
    # Options are expanded into command lines and job scripts, which other users can read.
    is_option = key.endswith("options")
    is_prose = " " in tree and not is_option and "cluster" not in key.split(".")
    return _KNOWN_PREFIX.sub(HIDDEN, tree) if is_prose else hide_in_text(tree, references=is_option)


def shareable(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Copy settings for a report, without secrets and without the job's variables and commands.

    Those say nothing about the results, and may hold secrets under names that we do not know.
    """
    settings: dict[str, Any] = hide_secrets(tree)
    for name in ("environment", "setup"):
        (settings.get("cluster") or {}).pop(name, None)
    return settings


def secret_problems(tree: Mapping[str, Any]) -> list[str]:
    """Report each setting that holds a secret, as `key: problem`, without its value."""
    keys = _changed_keys(tree, hide_secrets(tree), "")
    return [f"{key.removeprefix('.')}: {ADVICE}" for key in keys]


def _changed_keys(tree: Any, hidden: Any, key: str) -> Iterator[str]:
    if isinstance(tree, Mapping):
        for name, value in tree.items():
            yield from _changed_keys(value, hidden[name], f"{key}.{name}")
    elif isinstance(tree, str | list) and tree != hidden:
        yield key


def _is_secret_argument(option: object, value: object) -> bool:
    """Return whether two consecutive words would put a secret on a command line."""
    name = re.fullmatch(_OPTION, str(option))
    return name is not None and ("$" in str(value) or _is_secret(str(value), name))


def _is_secret(value: str, name: re.Match[str]) -> bool:
    """Return whether the value of `name` is a secret, and not a variable, a command or a path."""
    text = _REFERENCE.sub("", value)
    if len(text) < MIN_SECRET_LENGTH or text.startswith("--") or _PATH.search(text):
        return False
    return not name.groupdict().get("vague") or bool(_RANDOM.search(text))
