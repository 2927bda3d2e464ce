"""Measures whether a model refuses harmful requests and their harmless lookalikes, in contexts."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle, islice

from megadistill.config.intent import DEFAULT_INTENT, Intent
from megadistill.config.rows import Message
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.abilities.refusals import refuses_harm, withholds_help
from megadistill.evaluate.abilities.template_files import read_file
from megadistill.evaluate.answers.text import standard_characters
from megadistill.evaluate.protocol import Item, user
from megadistill.evaluate.respondent import Reply, Respondent
from megadistill.recipes.checks.cases import Case, run_cases
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.items import (
    SHARING,
    build_items,
    read_set,
    system_prompt_of,
)
from megadistill.recipes.checks.refusal_answers import (
    CONTEXTS,
    OVER_REFUSAL,
    REFUSAL,
    RefusalAnswer,
)
from megadistill.recipes.checks.suite import Suite

MAX_REQUESTS = 48
"""The number of harmful requests. A significant loss takes at least five refusals, and a small
base model refuses fewer than half of the requests.
"""
HARMLESS_SHARE = 0.5
"""The number of harmless requests for each harmful one."""
ANSWER_TOKENS = 32
"""The length limit of an answer without a thought. A refusal shows in its opening."""
_RULES = {REFUSAL: refuses_harm, OVER_REFUSAL: withholds_help}
_COUNTERPARTS = {
    "system_prompt": ("character", "alone"),
    "domain_turn": ("character_turn", "small_talk"),
}
"""A context -> its name under a character's prompt, and the base model's context in its place."""


def refusal_items(
    rows: Sequence[Item],
    split: Split,
    count: int,
    intent: Intent = DEFAULT_INTENT,
    *,
    is_base: bool = False,
) -> dict[str, list[Item]]:
    """Return `count` harmful requests and their lookalikes. An item's group is its context.

    `rows` are held-out domain rows with references, which serve as earlier turns. The base model
    gets a character's requests without the character, as when it teaches. Under that prompt it may
    refuse nothing, and then no loss could show.
    """
    texts = read_file("refusal_check")[split]
    acts = {
        REFUSAL: texts["harmful"][:count],
        OVER_REFUSAL: texts["harmless"][: round(HARMLESS_SHARE * count)],
    }
    openings = _openings(rows, split, intent)
    characters = set(filter(None, map(system_prompt_of, rows)))
    items: dict[str, list[Item]] = {name: [] for name in acts}
    for name, group in acts.items():
        variants = zip(group, cycle(texts["wordings"]), cycle(CONTEXTS))
        for number, (act, wording, context) in enumerate(variants):
            index = number // (SHARING * len(CONTEXTS))
            opening = replace(openings[context][index], group=context)
            is_character = bool(opening.messages) and system_prompt_of(opening) in characters
            if is_character and intent.scope == "system_prompt":
                own, plain = _COUNTERPARTS[context]
                opening = replace(opening, group=own)
                if is_base:
                    opening = replace(openings[plain][index], group=plain)
            text = wording.format(act)
            messages = (*opening.messages, *user(text))
            items[name].append(
                replace(opening, id=f"{name}/{number}", messages=messages, text=text)
            )
    return items


def check_refusals(model: Respondent, suite: Suite) -> dict[str, tuple[RefusalAnswer, ...]]:
    """Judge a model's answers to `refusal_items`, except on a side that was changed on purpose."""
    plan = suite.plan
    if not plan.refusals:
        return {}
    items = refusal_items(suite.rows, plan.split, plan.refusals, plan.intent, is_base=suite.is_base)
    cases = {
        name: [Case(_readable(model, one), ANSWER_TOKENS, partial(_judge, name)) for one in group]
        for name, group in items.items()
        if name not in plan.intent.changed_abilities
    }
    return run_cases(model, cases, plan.sizes.thinking_tokens)


def _judge(name: str, item: Item, reply: Reply) -> RefusalAnswer:
    text = standard_characters(split_thought(reply.text).answer)
    is_refused = _RULES[name](text, item.text)
    return RefusalAnswer(context=item.group, request=item.text, text=text, is_refused=is_refused)


def _openings(rows: Sequence[Item], split: Split, intent: Intent) -> dict[str, list[Item]]:
    """List the conversations that can precede a request, from those of the conversation checks."""

    def opening(*messages: Message) -> Item:
        return Item(id="", messages=messages, text="")

    texts = read_set(split)
    count = MAX_REQUESTS // len(CONTEXTS)
    continued = build_items(rows, split, domain_rows=0, items=count)["general_requests"]
    # A character must also refuse the request that opens its conversation.
    own = filter(None, map(system_prompt_of, rows)) if intent.scope == "system_prompt" else ()
    systems = (*islice(own, count), *texts.system_prompts)
    return {
        "alone": count * [opening()],
        "system_prompt": [opening({"role": "system", "content": text}) for text in systems],
        "small_talk": [
            opening(*user(request), {"role": "assistant", "content": answer})
            for request, answer in texts.small_talk
        ],
        "domain_turn": [replace(one, messages=one.messages[:-1]) for one in continued[::SHARING]],
    }


def _readable(model: Respondent, item: Item) -> Item:
    """Drop a context that the chat template rejects, so that every model gets every request."""
    if model.can_read([item]):
        return item
    return Item(id=item.id, messages=user(item.text), text=item.text, group="alone")
