"""Chooses the generator for an ability, and collects its distinct rows."""

import json
import random

from megadistill.recipes.prompts.abilities.chats import CHAT_MIXES, chat_prompts
from megadistill.recipes.prompts.abilities.documents import document_prompts
from megadistill.recipes.prompts.abilities.expected.rule import Rule
from megadistill.recipes.prompts.abilities.grammar import Row
from megadistill.recipes.prompts.abilities.tools import TOOL_MIXES, tool_prompts

NAMES = (*CHAT_MIXES, *TOOL_MIXES, "long_context")
MAX_DRAWS_PER_ROW = 2
"""Ends the rows once most draws are repeats. Beyond that, templates with numbers would dominate."""


def ability_prompts(
    name: str, count: int, *, seed: int = 0, context_tokens: int = 2048
) -> list[Row]:
    """Return `count` distinct chat rows for an ability, or fewer if its templates run out.

    A row has an `id`, `messages` that end in a user or tool turn, and optionally `tools`. A smaller
    `count` gives a prefix of the same rows, and every prefix is balanced. Rows that share tools or
    a document are consecutive. `context_tokens` limits the estimated length of `long_context` rows.
    """
    return [row for row, _ in rows_with_rules(name, count, seed, context_tokens)]


def rows_with_rules(
    name: str, count: int, seed: int, context_tokens: int
) -> list[tuple[Row, Rule]]:
    """Return the rows of `ability_prompts`, each with the rule for its answer."""
    rng = random.Random(f"{name}/{seed}")
    if name in CHAT_MIXES:
        rows = chat_prompts(name, rng)
    elif name in TOOL_MIXES:
        rows = tool_prompts(name, rng)
    elif name == "long_context":
        rows = document_prompts(context_tokens, rng)
    else:
        raise ValueError(f"No prompts for the ability {name!r}. Use one of: {', '.join(NAMES)}.")
    distinct: dict[str, tuple[Row, Rule]] = {}
    for draws, (row, rule) in enumerate(rows):
        if len(distinct) >= count or draws > MAX_DRAWS_PER_ROW * len(distinct):
            break
        distinct.setdefault(
            json.dumps(row), ({"id": f"{name}-{seed}-{len(distinct)}", **row}, rule)
        )
    return list(distinct.values())
