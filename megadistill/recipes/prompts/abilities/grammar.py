r"""Reads the packaged templates, and fills their placeholders.

| Placeholder | Value |
| --- | --- |
| `<tea|coffee>` | One of the alternatives |
| `<2..9>` | An integer in this range, including both ends |
| `<city>` | An option of this slot, which stays the same throughout a prompt |
| `<city2>` | Another option of the same slot |

Placeholders can be nested. Options are a YAML list, or a text with one option per line, in which
`\n` stands for a line break. The slots of `common.yaml` are available in every file.
"""

import random
import re
from collections.abc import Mapping, Sequence
from functools import cache
from importlib.resources import files
from string import digits
from typing import Any

from megadistill.config.core_yaml import read_yaml

Options = str | Sequence[str]
Row = dict[str, Any]

_PLACEHOLDER = re.compile(r"<([^<>\s][^<>]*)>")
_RANGE = re.compile(r"(\d+)\.\.(\d+)")


@cache
def read_templates(name: str) -> dict[str, Any]:
    """Read a file of `templates/`. Callers must not change the result."""
    file = files(__package__) / "templates" / f"{name}.yaml"
    return dict(read_yaml(file.read_text(encoding="utf-8")))


class Grammar:
    """A seeded source of texts. It draws without replacement, so that small samples are varied."""

    def __init__(self, slots: Mapping[str, Options], rng: random.Random) -> None:
        self._slots = {**read_templates("common"), **slots}
        self._rng = rng
        self._unused: dict[tuple[str, ...], list[str]] = {}
        self._last: dict[tuple[str, ...], str] = {}

    def draw(self, options: Options) -> str:
        """Return an option. It comes up again only after all the others."""
        key = tuple(options.splitlines() if isinstance(options, str) else options)
        if not self._unused.get(key):
            shuffled = self._rng.sample(key, len(key))
            # Otherwise `<city2>` could equal `<city>` when the options run out between them.
            if shuffled[-1] == self._last.get(key):
                shuffled.reverse()
            self._unused[key] = shuffled
        self._last[key] = self._unused[key].pop()
        return self._last[key]

    def write(self, options: Options, values: dict[str, str] | None = None) -> str:
        """Draw a template and fill it in. Slots keep their `values`, and new ones are added."""
        bound = {} if values is None else values
        text = self.draw(options)
        while _PLACEHOLDER.search(text):
            text = _PLACEHOLDER.sub(lambda match: self._value(match[1], bound), text)
        return text.replace(r"\n", "\n")

    def _value(self, placeholder: str, values: dict[str, str]) -> str:
        if "|" in placeholder:
            return self.draw(placeholder.split("|"))
        if limits := _RANGE.fullmatch(placeholder):
            return str(self._rng.randint(int(limits[1]), int(limits[2])))
        if placeholder not in values:
            values[placeholder] = self.write(self._slots[placeholder.rstrip(digits)], values)
        return values[placeholder]
