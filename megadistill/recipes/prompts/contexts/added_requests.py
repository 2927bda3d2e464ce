"""The requests outside the domain that the specialist teaches, because the user intends it.

They join the domain's rows without answers, so they need no branch or loss of their own.
"""

import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import cycle, islice

from megadistill.config.intent import Intent
from megadistill.data.records import Record
from megadistill.data.tokens.template import CALLS, RESULTS, SYSTEM, TOOLS
from megadistill.recipes.checks.refusal_answers import OVER_REFUSAL
from megadistill.recipes.prompts.abilities.grammar import Grammar, read_templates
from megadistill.recipes.prompts.abilities.rules import ability_items, is_harmful
from megadistill.recipes.prompts.contexts.drawing import (
    can_precede,
    chat,
    exchange_of,
    system_of,
    with_system,
)
from megadistill.recipes.prompts.contexts.rows import FOLLOW_UPS, Contexts
from megadistill.recipes.prompts.contexts.scopes import SMALL_TALK

ADDED_EVERY = 3
"""One in this many of the specialist's rows is an added request."""
PROMPTED_KINDS = ("remark", "given", "follow_up", "near_miss", "given", "thanks", "follow_up")
"""The kinds of requests under the system prompt that marks a scope, in turn."""
LOOKALIKES = 3
"""The harmless lookalikes that may follow each round of those kinds."""
NEVER_ADDED = ("refusal", "long_context")
"""Nothing is trained on answers to harmful requests, and documents would need a longer context."""


def adds_requests(intent: Intent) -> bool:
    """Return whether the specialist teaches more than the domain's rows."""
    return intent.keeps_voice or any(name not in NEVER_ADDED for name in intent.changed_abilities)


def added_requests(
    contexts: Contexts, general: Sequence[Record], count: int, *, has_lookalikes: bool = False
) -> list[Record]:
    """Return up to `count` requests, divided among the scope and each changed ability.

    A character that is taught to refuse needs harmless lookalikes of the requests that it refuses.
    """
    intent = contexts.scope.intent
    lookalikes = _harmless(OVER_REFUSAL, count, contexts.seed) if has_lookalikes else []
    turns = _turns(contexts, general, lookalikes)
    groups = [list(islice(turns, count))] if intent.keeps_voice else []
    names = (name for name in intent.changed_abilities if name not in NEVER_ADDED)
    groups += [_ability_requests(contexts, name, count) for name in names]
    mixed = (group[n] for n in range(count) for group in groups if n < len(group))
    return [replace(one, id=f"added-{n}") for n, one in enumerate(islice(mixed, count))]


def with_added[T](domain: Iterable[T], added: Iterable[T]) -> Iterator[T]:
    """Mix added requests into the domain's rows, until both have run out."""
    others = iter(added)
    for number, row in enumerate(domain, start=1):
        yield row
        if number % (ADDED_EVERY - 1) == 0:
            yield from islice(others, 1)
    yield from others


def _turns(
    contexts: Contexts, general: Sequence[Record], lookalikes: Sequence[Record]
) -> Iterator[Record]:
    """Yield requests as they would occur in the conversations of the domain's rows."""
    is_prompted = contexts.scope.is_prompted
    rng = random.Random(f"added/{contexts.seed}")
    texts = read_templates("contexts")
    grammar = Grammar(texts["slots"], rng)
    given = {
        "given": cycle(one for one in general if not system_of(one)),
        "lookalike": cycle(lookalikes),
    }
    kinds = PROMPTED_KINDS if is_prompted else SMALL_TALK
    if not (rows := [one for one in contexts.domain if system_of(one) or not is_prompted]):
        return
    for kind in cycle(kinds + ("lookalike",) * (LOOKALIKES if lookalikes else 0)):
        row = rng.choice(rows)
        if kind not in given:
            is_reply = kind in FOLLOW_UPS and can_precede(row, contexts.ignored)
            turns = (*(exchange_of(row) if is_reply else ()), *chat(grammar.write(texts[kind])))
        elif prompt := next(given[kind], None):
            turns = prompt.messages
        else:
            continue
        request = Record(id="", prompt=turns, tools=row.tools, template_kwargs=row.template_kwargs)
        yield with_system(request, system_of(row) if is_prompted or rng.getrandbits(1) else "")


def _harmless(name: str, count: int, seed: int) -> list[Record]:
    """Write an ability's requests, without the harmful ones that are mixed into lookalikes."""
    items = ability_items(name, count, seed=seed)
    return [
        Record(id="", prompt=one.messages, tools=one.tools) for one in items if not is_harmful(one)
    ]


def _ability_requests(contexts: Contexts, name: str, count: int) -> list[Record]:
    """Write an ability's requests. Half of them get a domain row's system prompt."""
    rng = random.Random(f"added/{name}/{contexts.seed}")
    requests = []
    for record in _harmless(name, count, contexts.seed):
        has_system = contexts.domain and rng.getrandbits(1)
        request = with_system(record, system_of(rng.choice(contexts.domain)) if has_system else "")
        roles = {turn["role"] for turn in request.messages}
        needs = {TOOLS: bool(request.tools), SYSTEM: "system" in roles}
        needs |= dict.fromkeys((CALLS, RESULTS), "tool" in roles)
        if not any(map(needs.get, contexts.ignored)):
            requests.append(request)
    return requests
