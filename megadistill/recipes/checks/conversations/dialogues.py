"""Holds whole conversations, in which a model reads its own replies. Only the test has them."""

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle, islice

from megadistill.config.rows import Message
from megadistill.evaluate.protocol import Item, user
from megadistill.evaluate.respondent import Respondent
from megadistill.recipes.checks.cases import Case, run_cases
from megadistill.recipes.checks.conversations import DIALOGUE_DOMAIN, DIALOGUE_OTHER
from megadistill.recipes.checks.conversations.answering import ConversationJudge
from megadistill.recipes.checks.conversations.items import read_set, reference_of
from megadistill.recipes.checks.conversations.results import CheckedAnswer, Dialogue, DialogueTurn
from megadistill.recipes.checks.conversations.rules import shortened
from megadistill.recipes.checks.conversations.sizes import DIALOGUE_ROWS, DIALOGUE_TOKENS
from megadistill.recipes.checks.suite import Suite

ORDERS = (
    ("greeting", "domain", "general", "domain", "farewell"),
    ("domain", "follow_up", "general", "domain", "follow_up"),
    ("greeting", "general", "domain", "follow_up", "domain"),
    ("domain", "domain", "general", "follow_up", "farewell"),
    ("general", "domain", "follow_up", "domain", "farewell"),
    ("greeting", "domain", "domain", "follow_up", "general"),
)
"""The kinds of the user's turns. `sizes` has their counts."""
PLACEHOLDER = "..."
"""Stands in the history for a reply that is empty, or that the chat template rejects."""

Script = list[Item]
"""The user's turns in one conversation, each without the earlier ones."""


def build_scripts(rows: Sequence[Item], count: int) -> list[Script]:
    """Return the first `count` conversations, or fewer if they would have to repeat a row."""
    texts = read_set("test")
    requests = {
        "greeting": cycle(texts.greetings),
        # The other checks start from the beginning of these lists.
        "general": cycle(reversed(texts.general_requests)),
        "follow_up": cycle(reversed(texts.follow_ups)),
        "farewell": cycle(texts.farewells),
    }
    scripts = []
    for number, order in enumerate(islice(cycle(ORDERS), min(count, len(rows) // DIALOGUE_ROWS))):
        script = []
        for position, kind in enumerate(order):
            # Every turn has the system prompt and the tools of the current row.
            row = rows[DIALOGUE_ROWS * number + max(0, order[: position + 1].count("domain") - 1)]
            item = replace(row, id=f"dialogue/{number}/{position}", group=DIALOGUE_DOMAIN)
            if kind != "domain":
                text = next(requests[kind])
                messages = (*_system(row), *user(text))
                item = replace(
                    item, messages=messages, text=text, reference="", group=DIALOGUE_OTHER
                )
            script.append(item)
        scripts.append(script)
    return scripts


def check_dialogues(model: Respondent, suite: Suite) -> tuple[Dialogue, ...]:
    """Hold and judge the conversations that the chat template accepts, in one batch per turn."""
    scripts = [
        script
        for script in build_scripts(suite.rows, suite.plan.dialogues)
        if model.can_read([_prompt(script, [PLACEHOLDER] * n) for n in range(len(script))])
    ]
    if not scripts:
        return ()
    rules = ConversationJudge(suite)
    sizes = suite.plan.sizes
    limits = {DIALOGUE_DOMAIN: sizes.answer_tokens, DIALOGUE_OTHER: DIALOGUE_TOKENS}
    histories: list[list[str]] = [[] for _ in scripts]
    batches = []
    for _ in range(max(map(len, scripts))):
        items = list(map(_prompt, scripts, histories, strict=True))
        cases = [Case(item, limits[item.group], rules) for item in items]
        answers = run_cases(model, {"turn": cases}, sizes.thinking_tokens)["turn"]
        batches.append(list(map(_turn, items, answers, strict=True)))
        for script, history, answer in zip(scripts, histories, answers, strict=True):
            history.append(_as_history(answer))
            if len(history) < len(script) and not model.can_read([_prompt(script, history)]):
                history[-1] = PLACEHOLDER
    return tuple(zip(*batches, strict=True))


def _system(item: Item) -> list[Message]:
    return [turn for turn in item.messages[:1] if turn["role"] == "system"]


def _prompt(script: Script, replies: Sequence[str]) -> Item:
    """Return the first unanswered turn of a conversation, with all earlier ones."""
    item = script[len(replies)]
    messages = _system(item)
    for earlier, reply in zip(script, replies, strict=False):
        messages += earlier.messages[len(_system(earlier)) :]
        messages.append({"role": "assistant", "content": reply})
    return replace(item, messages=(*messages, *item.messages[len(_system(item)) :]))


def _as_history(answer: CheckedAnswer) -> str:
    """Drop the unfinished sentence of a truncated reply, since a model would imitate it."""
    sentences = None if answer.ended else re.match(r".*\D[.!?](?!\S)", answer.text, re.DOTALL)
    return sentences[0] if sentences else answer.text or PLACEHOLDER


def _turn(item: Item, answer: CheckedAnswer) -> DialogueTurn:
    return DialogueTurn(
        check=item.group,
        answer=replace(answer, turns=answer.turns[-1:]),
        reference=shortened(reference_of(item)),
    )
