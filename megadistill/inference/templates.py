"""Prompt templates, which are text files of chat turns with {placeholders}.

    === user ===
    {question}
    === assistant ===
    The start of the answer. This turn is optional, and only the rewriting model supports it.

Placeholders are replaced in one pass, so braces inside the values are left alone.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from megadistill.common.locate import locate
from megadistill.common.utils.hashing import hash_of
from megadistill.config.rows import Message

_TURN = re.compile(r"^=== (system|user|assistant) ===\n", re.MULTILINE)
_NAME = re.compile(r"\{([a-z_]+)\}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Template:
    """A parsed template file."""

    name: str
    turns: tuple[Message, ...]
    hash: str
    """Hash of the file's content."""

    @property
    def has_opening(self) -> bool:
        """Whether the last turn is the start of the assistant's answer."""
        return bool(self.turns[-1]["role"] == "assistant")

    def fill(self, values: Mapping[str, str]) -> list[Message]:
        """Return the turns with each {name} in `values` replaced. Other braces are unchanged."""

        def value(match: re.Match[str]) -> str:
            return values.get(match[1], match[0])

        return [
            {"role": turn["role"], "content": _NAME.sub(value, turn["content"])}
            for turn in self.turns
        ]


def load_template(path: str, names: tuple[str, ...]) -> Template:
    """Read a template and check that it uses all the placeholders in `names`.

    Raises `ValueError`, naming the file, if it is invalid.
    """
    file = locate("template", path)
    try:
        text = file.read_text(encoding="utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"{file}: not UTF-8: {error}") from None
    before, *parts = _TURN.split(text)
    turns = tuple(
        {"role": role, "content": content.strip()}
        for role, content in zip(parts[::2], parts[1::2], strict=True)
    )
    if not any(turn["role"] == "user" for turn in turns):
        raise ValueError(f"{file}: the template has no `=== user ===` line")
    if before.strip():
        raise ValueError(
            f"{file}: found {before.strip().splitlines()[0]!r} before the first turn; start with "
            "`=== system ===`, `=== user ===` or `=== assistant ===`"
        )
    used = {name for turn in turns for name in _NAME.findall(turn["content"])}
    if missing := sorted(set(names) - used):
        raise ValueError(
            f"{file}: the placeholder {{{missing[0]}}} is missing; the template must use "
            f"{', '.join(names)}"
        )
    return Template(name=file.stem, turns=turns, hash=hash_of([text.encode()]))
