"""Reads the YAML files in `templates/` and fills in their slots.

A file has `templates` and, optionally, `slots`, which add to those of `shared.yaml`. A slot is a
list, a comma-separated string, a range (`min` and `max`), or a mapping from each value to a key
that checks use (or to a `key` and an `example`). In a template, `<thing>` is a value, `<thing.key>`
its key, and `<thing2>` another value. `<thing.example>` is by default the key's first three words.

A template has `ask` (one or several wordings of the last user turn), `checks` and `example`. It
may also have `system`, `history` (alternating user and assistant turns), `tools` (the name of a set
in `tools.yaml`), and a `call` that the assistant has made, with its `result`.
"""

import json
import re
from collections.abc import Mapping
from functools import cache, partial
from importlib.resources import files
from itertools import cycle
from typing import Any

from megadistill.config.core_yaml import read_yaml
from megadistill.config.rows import Message, Tool, define_tool
from megadistill.evaluate.abilities.tasks import Task, TaskRandom, Template

_SLOT = re.compile(r"<(?P<slot>[a-z_]+)(?P<number>\d?)(?:\.(?P<field>key|example))?>")
_CALL_ID = "call00001"
"""Mistral's templates require nine letters and digits."""


@cache
def read_file(name: str) -> Mapping[str, Any]:
    """Parse a file in `templates/`."""
    file = files("megadistill.evaluate.abilities") / "templates" / f"{name}.yaml"
    content: Mapping[str, Any] = read_yaml(file.read_text(encoding="utf-8"))
    return content


class Slots:
    """The values of a file's slots in one task. Each is drawn when it is first used."""

    def __init__(self, file: str, rng: TaskRandom) -> None:
        self._slots = read_file("shared")["slots"] | read_file(file).get("slots", {})
        self._rng = rng
        self._drawn: dict[str, dict[str, Any]] = {}

    def fill(self, tree: Any) -> Any:
        """Fill the slots in nested strings. A string that is only a slot takes its value's type."""
        if isinstance(tree, dict):
            return {key: self.fill(value) for key, value in tree.items()}
        if isinstance(tree, list):
            return [self.fill(value) for value in tree]
        if not isinstance(tree, str):
            return tree
        if whole := _SLOT.fullmatch(tree):
            return self._value(whole)
        return _SLOT.sub(lambda match: str(self._value(match)), tree)

    def _value(self, match: re.Match[str]) -> Any:
        name = match["slot"]
        drawn = self._drawn.setdefault(name, {})
        while match["number"] not in drawn:
            if (value := self._draw(name)) not in drawn.values():
                drawn[match["number"]] = value
        value = drawn[match["number"]]
        if match["field"] is None:
            return value
        entry = self._slots[name][value]
        if isinstance(entry, dict):
            return entry[match["field"]]
        return entry if match["field"] == "key" else " ".join(entry.split()[:3])

    def _draw(self, name: str) -> Any:
        slot = self._slots[name]
        if isinstance(slot, dict) and slot.keys() == {"min", "max"}:
            return self._rng.randint(slot["min"], slot["max"])
        return self._rng.draw(name, slot.split(", ") if isinstance(slot, str) else list(slot))


def read_templates(file: str) -> dict[str, Template]:
    """Return a file's templates by name."""
    templates = read_file(file)["templates"]
    return {name: partial(_task, file, template) for name, template in templates.items()}


def _task(file: str, template: Mapping[str, Any], rng: TaskRandom) -> Task:
    filled = Slots(file, rng).fill({**template, "ask": _wording(template["ask"], rng)})
    messages: list[Message] = []
    if "system" in filled:
        messages.append({"role": "system", "content": filled["system"]})
    turns = zip(cycle(("user", "assistant")), [*filled.get("history", ()), filled["ask"]])
    messages += [{"role": role, "content": content} for role, content in turns]
    if "call" in filled:
        call = {"id": _CALL_ID, "type": "function", "function": filled["call"]}
        result = {"tool_call_id": _CALL_ID, "name": filled["call"]["name"]}
        messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
        messages.append({"role": "tool", "content": json.dumps(filled["result"]), **result})
    return Task(
        messages=tuple(messages),
        checks=filled.get("checks", {}),
        example=str(filled.get("example", "")),
        tools=_tools(filled["tools"]) if "tools" in filled else (),
    )


def _wording(ask: str | list[str], rng: TaskRandom) -> str:
    return ask if isinstance(ask, str) else rng.draw(ask[0], ask)


def _tools(name: str) -> tuple[Tool, ...]:
    tools = read_file("tools")[name].items()
    return tuple(define_tool(key, tool["description"], tool["parameters"]) for key, tool in tools)
