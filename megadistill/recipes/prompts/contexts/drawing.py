"""Draws contexts: the system prompt, tools and earlier turns that precede a request."""

import random
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice

from megadistill.config.rows import Message, Tool
from megadistill.data.records import Record, last_question
from megadistill.data.tokens.template import CALLS, RESULTS, SYSTEM, TOOLS
from megadistill.data.tokens.thoughts import split_thought
from megadistill.recipes.prompts.abilities.grammar import Grammar, read_templates
from megadistill.recipes.prompts.abilities.tools import tool_rows

LAYOUTS = (
    (),
    ("domain",),
    ("system",),
    ("small_talk",),
    (),
    ("fact", "domain"),
    ("rule",),
    ("tools", "fact"),
    (),
    ("system", "domain"),
    ("system_fact",),
    ("domain", "small_talk"),
    ("tools",),
    ("domain", "domain"),
    ("rule", "small_talk"),
    ("system", "fact", "small_talk"),
    ("fact",),
    ("small_talk", "domain"),
    ("system_fact", "small_talk"),
    ("rule", "domain"),
    ("small_talk", "domain", "fact", "domain"),
)
"""The parts of each context, in turn. The order makes every few of them a balanced sample."""
SYSTEM_PARTS = ("system", "rule", "system_fact")
ABILITY_PARTS = {"tool_calls": "tools", "multi_turn": "fact", "system_prompt": "system_fact"}
"""An ability -> the part whose dependent requests teach it."""
SHORTEST_OF = 3
"""An earlier domain turn is the shortest of this many rows, since its tokens teach nothing."""
SETUP_SHARE = 0.75
"""The share of contexts that have the domain's own system prompt and tools, if it has any."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """An earlier request, and the turns that answer it."""

    turns: tuple[Message, ...]
    is_domain: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """Everything that precedes a request."""

    system: str = ""
    tools: tuple[Tool, ...] = ()
    history: tuple[Exchange, ...] = ()
    dependents: tuple[str, ...] = ()
    """General requests that only this context can answer."""
    setup: Record | None = None
    """The domain row whose system prompt and tools the general requests get too."""


def system_of(record: Record) -> str:
    """Return a record's system prompt, or an empty string."""
    first = record.messages[0]
    return str(first["content"]) if first["role"] == "system" else ""


def with_system(record: Record, text: str) -> Record:
    """Put a text at the start of a record's system prompt."""
    if not text:
        return record
    system = {"role": "system", "content": "\n\n".join(filter(None, (text, system_of(record))))}
    turns = record.messages[record.messages[0]["role"] == "system" :]
    return replace(record, prompt=(system, *turns), options=None)


def chat(*texts: str) -> tuple[Message, ...]:
    """Make alternating turns, starting with the user's."""
    roles = cycle(("user", "assistant"))
    return tuple({"role": next(roles), "content": text} for text in texts)


class ContextSource:
    """An endless sequence of contexts, which depends only on the arguments."""

    def __init__(
        self,
        domain: Sequence[Record],
        systems: Sequence[str],
        ignored: Collection[str],
        seed: int,
        changed: Collection[str] = (),
    ) -> None:
        """Use the user's `systems` too, and none of the parts that a template has `ignored`.

        No request depends on a context in a way that would teach one of the `changed` abilities.
        """
        self._domain = domain
        self._unasked = {ABILITY_PARTS.get(name) for name in changed}
        self._answered = [record for record in domain if can_precede(record, ignored)]
        self._systems = cycle(systems)
        self._rng = random.Random(f"contexts/{seed}")
        self._texts = read_templates("contexts")
        slots = read_templates("system_prompt")["slots"] | self._texts["slots"]
        self._grammar = Grammar(slots, self._rng)
        self._tool_rows = islice(tool_rows("tool_calls", self._rng), 0, None, 3)
        self._omitted = {
            *(SYSTEM_PARTS if SYSTEM in ignored else ()),
            *(["tools"] if TOOLS in ignored else ()),
            *(() if self._answered else ["domain"]),
        }

    def __iter__(self) -> Iterator[Context]:
        for number, layout in enumerate(cycle(LAYOUTS)):
            has_setup = self._domain and self._rng.random() < SETUP_SHARE
            context = Context(setup=self._rng.choice(self._domain) if has_setup else None)
            for part in layout:
                dependents = context.dependents
                if part not in self._omitted:
                    context = self._with_part(context, part)
                if part in self._unasked:
                    context = replace(context, dependents=dependents)
            if not context.system and number % 3 == 0:
                context = replace(context, system=next(self._systems, ""))
            yield context

    def _with_part(self, context: Context, part: str) -> Context:
        if part == "domain":
            return replace(context, history=(*context.history, self._domain_exchange()))
        if part == "tools":
            row = next(self._tool_rows)
            dependents = (*context.dependents, last_question(row["messages"]))
            return replace(context, tools=tuple(row["tools"]), dependents=dependents)
        text, *requests = self._grammar.write(self._texts[part]).split(" => ")
        context = replace(context, dependents=(*context.dependents, *requests))
        if part in SYSTEM_PARTS:
            return replace(context, system=text)
        return replace(context, history=(*context.history, Exchange(chat(*text.split(" // ")))))

    def _domain_exchange(self) -> Exchange:
        options = map(exchange_of, self._rng.choices(self._answered, k=SHORTEST_OF))
        return Exchange(min(options, key=lambda turns: len(str(turns))), is_domain=True)


def can_precede(record: Record, ignored: Collection[str]) -> bool:
    """Return whether a row can be an earlier turn in a template that has `ignored` these parts."""
    if record.answer is None or not last_question(record.messages):
        return False
    if any(turn.get("tool_calls") for turn in record.conversation):
        return CALLS not in ignored and RESULTS not in ignored
    return bool(record.answer)


def exchange_of(record: Record) -> tuple[Message, ...]:
    """Return a row's last request and its answer, as a chat application would send them back."""
    text = split_thought(record.raw_answer).answer
    roles = [turn["role"] for turn in record.messages]
    asked = record.messages[-1 - roles[::-1].index("user") :]  # With any calls and their results
    if not (calls := record.answer_fields.get("tool_calls")):
        return (*asked, {"role": "assistant", "content": text or "..."})
    done = {"role": "assistant", "content": "Done."}
    results = (
        {"role": "tool", "name": call["function"]["name"], "content": '{"status": "ok"}'}
        | ({"tool_call_id": call["id"]} if "id" in call else {})
        for call in calls
    )
    return (*asked, {"role": "assistant", "content": text, "tool_calls": calls}, *results, done)
