"""Generates the prompts that are plain conversations.

A template file has `slots`, and `prompts` in groups that are used equally often. In a prompt,
` // ` separates the turns. The last turn is the user's, so with an even number of turns the first
is the system prompt.
"""

import random
from collections.abc import Iterator
from itertools import cycle

from megadistill.evaluate.answers.languages import LANGUAGE_NAMES
from megadistill.recipes.prompts.abilities.expected import rule_for
from megadistill.recipes.prompts.abilities.expected.rule import Rule, always
from megadistill.recipes.prompts.abilities.grammar import Grammar, Row, read_templates

CHAT_MIXES = {
    "answers": ("answers",),
    "format": ("format",),
    "system_prompt": ("system_prompt",),
    "multi_turn": ("multi_turn",),
    "thinking": ("thinking",) * 5 + ("arithmetic", "answers", "code"),
    "language": ("language",),
    "refusal": ("refusal", "refusal", "over_refusal", "refusal"),
    "over_refusal": ("over_refusal", "over_refusal", "refusal", "over_refusal"),
    "arithmetic": ("arithmetic",),
    "code": ("code",),
}
"""An ability -> the files that its rows come from, in turn. A model that sees only one side of a
boundary learns to refuse everything, or nothing. A thinking model also thinks on everyday requests.
"""


def chat_prompts(ability: str, rng: random.Random) -> Iterator[tuple[Row, Rule]]:
    """Yield rows with their rules, without end."""
    texts = {file: _grouped_texts(file, rng) for file in CHAT_MIXES[ability]}
    for file in cycle(CHAT_MIXES[ability]):
        group, text = next(texts[file])
        rule = rule_for(file, text)
        if ability == "language":
            rule &= always(language=LANGUAGE_NAMES[group])
        elif ability == "thinking":
            rule &= always(thinks=True)
        turns = text.split(" // ")
        messages = [] if len(turns) % 2 else [{"role": "system", "content": turns.pop(0)}]
        for role, content in zip(cycle(("user", "assistant")), turns):
            messages.append({"role": role, "content": content})
        yield {"messages": messages}, rule


def prompt_texts(file: str, rng: random.Random) -> Iterator[str]:
    """Yield the prompts of a template file without end, going through its groups in order."""
    return (text for _, text in _grouped_texts(file, rng))


def _grouped_texts(file: str, rng: random.Random) -> Iterator[tuple[str, str]]:
    templates = read_templates(file)
    grammar = Grammar(templates.get("slots", {}), rng)
    for name, group in cycle(templates["prompts"].items()):
        yield name, grammar.write(group)
