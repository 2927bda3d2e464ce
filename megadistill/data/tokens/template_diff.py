"""Compares what two models' chat templates render for the same prompts."""

import re
from collections.abc import Hashable, Iterable, Iterator
from difflib import SequenceMatcher
from itertools import islice
from typing import TYPE_CHECKING

from megadistill.data.tokens.template import render
from megadistill.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MAX_SAMPLES = 256
"""The number of prompts that are rendered for a comparison."""
SAMPLES_PER_SHAPE = 8

MAX_HUNKS = 4
CONTEXT_WORDS = 5
MAX_HUNK_CHARS = 160


def representatives(prompts: Iterable[Prompt]) -> list[Prompt]:
    """Pick a few prompts of each shape, so that a rare one, such as one with tools, is included."""
    by_shape: dict[Hashable, list[Prompt]] = {}
    for prompt in prompts:
        alike = by_shape.setdefault(_shape(prompt), [])
        if len(alike) < SAMPLES_PER_SHAPE:
            alike.append(prompt)
    in_turn = (p for i in range(SAMPLES_PER_SHAPE) for a in by_shape.values() for p in a[i : i + 1])
    return list(islice(in_turn, MAX_SAMPLES))


def _shape(prompt: Prompt) -> Hashable:
    """Return the features of a prompt that templates branch on."""
    turns = frozenset(
        (m["role"], frozenset(m), "</think>" in m["content"], m["content"] == m["content"].strip())
        for m in prompt.messages
    )
    return prompt.pool, turns, bool(prompt.chat.tools), repr(prompt.chat.variables)


def prompt_text(prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> str:
    """Render a prompt up to where the response starts."""
    return render(prompt.messages, tokenizer, prompt.chat, add_generation_prompt=True)


def first_difference(
    prompts: Iterable[Prompt],
    first: tuple[str, PreTrainedTokenizerBase],
    second: tuple[str, PreTrainedTokenizerBase],
) -> str | None:
    """Describe the shortest prompt that two named tokenizers render differently, if there is one.

    The first tokenizer must accept all of the prompts.
    """
    (first_name, first_tokenizer), (second_name, second_tokenizer) = first, second
    for prompt in sorted(prompts, key=lambda prompt: len(str(prompt.messages))):
        record = f"record {prompt.id!r} of data.pools.{prompt.pool}"
        expected = prompt_text(prompt, first_tokenizer)
        try:
            found = prompt_text(prompt, second_tokenizer)
        except ValueError as error:
            return f"{record}:\n  {second_name}: {error}"
        if found != expected:
            width = max(len(first_name), len(second_name)) + 1
            lines = [
                f"  {name + ':':<{width}} {text}"
                for hunk in islice(_hunks(expected, found), MAX_HUNKS)
                for name, text in zip((first_name, second_name), hunk, strict=True)
            ]
            return "\n".join([f"{record}:", *lines])
    return None


def _hunks(first: str, second: str) -> Iterator[tuple[str, str]]:
    """Yield each differing passage of two texts with a few words of context, quoted."""
    words = [re.findall(r"<[^<>\s]+>| ?\w+|.", text, re.DOTALL) for text in (first, second)]
    for group in SequenceMatcher(a=words[0], b=words[1]).get_grouped_opcodes(CONTEXT_WORDS):
        yield (
            _quote(words[0], group[0][1], group[-1][2]),
            _quote(words[1], group[0][3], group[-1][4]),
        )


def _quote(words: list[str], start: int, end: int) -> str:
    text = "".join(words[start:end])
    if len(text) > MAX_HUNK_CHARS:
        text = f"{text[: MAX_HUNK_CHARS // 2]} ... {text[-MAX_HUNK_CHARS // 2 :]}"
    return f"{'...' if start else ''}{text!r}{'...' if end < len(words) else ''}"
