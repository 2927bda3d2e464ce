"""Finds the special tokens with which a specialist's prompts mark their fields."""

from collections import Counter
from contextlib import suppress
from itertools import islice

from megadistill.config.data import RowsSource
from megadistill.data.sources import source_records
from megadistill.data.tokens.controls import any_of
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.data.tokens.tokenizer_files import TOKENIZER
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.resolve import resolve

NUM_ROWS = 2000
MIN_SHARE = 0.05
"""The share of these rows from which a token of the base model is a marker, and not a quotation."""


def prompt_markers(model: str, base: str, source: RowsSource) -> tuple[str, ...]:
    """List the special tokens that users' turns must keep. The chat template's are not among them.

    If the first rows use any of the specialist's new tokens, later rows may use the others.
    """
    with suppress(ValueError):  # The checks of the models and of the rows report it.
        tokens = set(template_of(load_tokenizer(model)).content_tokens.values())
        pattern = any_of(tokens)
        rows = [
            {
                token
                for turn in record.messages
                if turn["role"] not in ("system", "assistant")
                for token in pattern.findall(turn["content"])
            }
            for record in islice(source_records(source), NUM_ROWS if tokens else 0)
        ]
        if counts := Counter(token for row in rows for token in row):
            new = tokens - Vocabulary.read(resolve("model", base, files=[TOKENIZER])).ids.keys()
            common = {token for token, count in counts.items() if count >= MIN_SHARE * len(rows)}
            return tuple(sorted(common if new.isdisjoint(counts) else common | new))
    return ()
