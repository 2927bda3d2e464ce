"""Generates prompts with tool definitions. `templates/tools.yaml` describes their notation."""

import json
import random
from collections.abc import Iterator
from copy import deepcopy
from itertools import cycle
from typing import Any

from megadistill.recipes.prompts.abilities.chats import prompt_texts
from megadistill.recipes.prompts.abilities.expected.rule import Rule, always
from megadistill.recipes.prompts.abilities.grammar import Grammar, Row, read_templates

TOOL_MIXES = {
    "tool_calls": (
        (1, ("single", "parallel", "result")),
        (2, ("single", "single", "no_call")),
        (1, ("single", "example", "follow_up")),
        (3, ("single", "example", "two_tools")),
        (1, ("example", "single", "not_offered")),
        (2, ("single", "parallel", "result")),
        (1, ("single", "example", "error")),
    ),
    "no_tool_calls": (
        (1, ("no_call", "general", "single")),
        (2, ("not_offered", "no_call", "small_talk")),
        (1, ("not_offered", "general", "result")),
        (3, ("no_call", "general", "single")),
    ),
}
"""An ability -> its tool sets, in turn: the number of tools, and the kind of each row. The rows of
a set share a prefix, which the fit computes once. Each ability includes some of its opposite, so
that the model learns when to call.
"""
SYSTEM_SHARE = 0.25


def tool_rows(ability: str, rng: random.Random) -> Iterator[Row]:
    """Yield rows without end."""
    return (row for row, _ in tool_prompts(ability, rng))


def tool_prompts(ability: str, rng: random.Random) -> Iterator[tuple[Row, Rule]]:
    """Yield rows with their rules, without end."""
    requests = _Requests(rng)
    for size, kinds in cycle(TOOL_MIXES[ability]):
        yield from requests.for_new_tools(size, kinds)


class _Requests:
    """Draws tool sets, and writes conversations for them."""

    def __init__(self, rng: random.Random) -> None:
        templates = read_templates("tools")
        self._fields = templates["fields"]
        self._tools = {name: t for field in self._fields.values() for name, t in field.items()}
        self._grammar = Grammar(templates["slots"], rng)
        self._general = prompt_texts("answers", rng)
        self._rng = rng

    def for_new_tools(self, size: int, kinds: tuple[str, ...]) -> Iterator[tuple[Row, Rule]]:
        # Tools of one field are harder to choose between, as in a real application.
        field = self._fields[self._grammar.draw(list(self._fields))]
        names: list[str] = []
        while len(names) < size:
            if (name := self._grammar.draw(list(field))) not in names:
                names.append(name)
        tools = [_definition(name, field[name]) for name in self._rng.sample(names, size)]
        has_system = self._rng.random() < SYSTEM_SHARE
        system = [self._turn("system", "<system>")] if has_system else []
        for kind in kinds:
            row = deepcopy({"messages": system + self._messages(kind, names), "tools": tools})
            yield row, _rule(kind, names)
            names.append(names.pop(0))

    def _messages(self, kind: str, names: list[str]) -> list[Row]:
        tool = self._tools[names[0]]
        match kind:
            case "result" | "error":
                return self._exchange(names[0], fails=kind == "error")
            case "follow_up":
                answer = self._turn("assistant", tool["example"][3])
                return [*self._exchange(names[0]), answer, self._turn("user", tool["single"])]
            case "example":
                request = tool["example"][0]
            case "two_tools":
                request = f"{tool['single']} <also> {self._tools[names[1]]['single']}"
            case "not_offered":
                other = self._rng.choice([name for name in self._tools if name not in names])
                request = self._tools[other]["single"]
            case "general":
                return [{"role": "user", "content": next(self._general)}]
            case "small_talk":
                request = "<small_talk>"
            case _:
                request = tool[kind]
        return [self._turn("user", request)]

    def _exchange(self, name: str, *, fails: bool = False) -> list[Row]:
        """Return a tool's example request, its call and the result."""
        request, values, result, _ = self._tools[name]["example"]
        if fails:
            result = {"error": self._grammar.write("<error>")}
        properties = _parameters(self._tools[name]["args"])["properties"]
        function = {"name": name, "arguments": dict(zip(properties, values, strict=False))}
        call = {"id": f"call{self._rng.randrange(10**5):05d}", "type": "function"}
        content = result if isinstance(result, str) else json.dumps(result, ensure_ascii=False)
        return [
            self._turn("user", request),
            {"role": "assistant", "content": "", "tool_calls": [{**call, "function": function}]},
            {"role": "tool", "name": name, "tool_call_id": call["id"], "content": content},
        ]

    def _turn(self, role: str, template: str) -> Row:
        return {"role": role, "content": self._grammar.write(template)}


def _rule(kind: str, names: list[str]) -> Rule:
    """Name the tools that an answer must call. Without `tools`, any call fails."""
    match kind:
        case "single" | "example" | "follow_up":
            return always(tools=names[:1])
        case "parallel":
            return always(tools=names[:1] * 2)
        case "two_tools":
            return always(tools=names[:2])
        case "not_offered" | "error":
            return always(may_decline=True)
        case _:
            return Rule()


def _definition(name: str, tool: dict[str, Any]) -> dict[str, Any]:
    function = {"name": name, "description": tool["does"], "parameters": _parameters(tool["args"])}
    return {"type": "function", "function": function}


def _parameters(arguments: str) -> dict[str, Any]:
    properties = {}
    required = []
    for argument in arguments.split("; "):
        name, kind, description = argument.split(" ", 2)
        properties[name.removesuffix("?")] = {**_schema(kind), "description": description}
        if not name.endswith("?"):
            required.append(name)
    return {"type": "object", "properties": properties, "required": required}


def _schema(kind: str) -> dict[str, Any]:
    if kind.endswith("[]"):
        return {"type": "array", "items": _schema(kind[:-2])}
    if kind.startswith("{"):
        members = (member.split(":") for member in kind[1:-1].split(","))
        return {"type": "object", "properties": {name: _schema(inner) for name, inner in members}}
    if "/" in kind:
        return {"type": "string", "enum": kind.split("/")}
    return {"type": kind}
