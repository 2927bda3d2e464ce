"""Generates long documents, with several questions on each."""

import random
import re
from collections.abc import Iterator
from itertools import cycle

from megadistill.recipes.prompts.abilities.expected import rule_for
from megadistill.recipes.prompts.abilities.expected.rule import Rule
from megadistill.recipes.prompts.abilities.grammar import Grammar, Row, read_templates

LENGTH_SHARES = (1.0, 0.5, 0.75)
"""The lengths of consecutive documents, as fractions of the context."""
RESERVED_TOKENS = 96
"""Room for the introduction, the question and the chat template."""
DETAIL_QUESTIONS = 3
MAX_REPEATED_KEYS = 100
"""The number of repeats in a row after which a document has run out of keys, and ends early."""

_TOKEN = re.compile(r"[A-Z][a-z]{0,3}|[a-z]{1,7}| (?=\d)|[^ ]")
"""Slightly overestimates the tokens of these documents, even if each digit is a token."""


def document_prompts(context_tokens: int, rng: random.Random) -> Iterator[tuple[Row, Rule]]:
    """Yield rows with their rules, without end. The question comes last, after a shared prefix."""
    templates = read_templates("long_context")
    grammar = Grammar(templates["slots"], rng)
    for share in cycle(LENGTH_SHARES):
        kind = templates["documents"][grammar.draw(list(templates["documents"]))]
        entries = _entries(kind, grammar, share * (context_tokens - RESERVED_TOKENS))
        document = grammar.write(kind["introduction"]) + "\n\n" + "\n".join(entries).rstrip()
        texts = list(entries)
        # One question is about the beginning, one about the middle and one about the end.
        depths = [(part + rng.random()) / DETAIL_QUESTIONS for part in range(DETAIL_QUESTIONS)]
        asked = [texts[int(depth * len(texts))] for depth in depths]
        questions = [(grammar.write(kind["details"], entries[text]), text) for text in asked]
        questions.append((grammar.write(kind["overall"], entries[rng.choice(texts)]), ""))
        placement = grammar.draw(("user", "user", "user", "system", "earlier_turn"))
        reply = {"role": "assistant", "content": grammar.write("<acknowledgment>")}
        for question, entry in questions:
            last = {"role": "user", "content": question}
            if placement == "system":
                messages = [{"role": "system", "content": document}, last]
            elif placement == "earlier_turn":
                messages = [{"role": "user", "content": document}, dict(reply), last]
            else:
                messages = [{"role": "user", "content": f"{document}\n\n{question}"}]
            yield {"messages": messages}, rule_for("long_context", f"{question} // {entry}")


def _entries(kind: dict[str, str], grammar: Grammar, tokens: float) -> dict[str, dict[str, str]]:
    """Write at least one entry, all with distinct keys. Return each text with its slots' values."""
    entries: dict[str, dict[str, str]] = {}
    keys: set[str] = set()
    repeats = 0
    while repeats < MAX_REPEATED_KEYS:
        key = grammar.write(kind["key"])
        if key in keys:
            repeats += 1
            continue
        repeats = 0
        keys.add(key)
        values = {"key": key}
        text = grammar.write(kind["entries"], values)
        tokens -= len(_TOKEN.findall(text)) + 1
        if tokens < 0 and entries:
            break
        entries[text] = values
    return entries
