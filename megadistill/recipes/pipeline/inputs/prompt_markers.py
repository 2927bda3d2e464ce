"""Finds the special tokens with which a specialist's prompts mark their fields."""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from megadistill.common.locate import locate
from megadistill.common.utils.tokenizer_location import TOKENIZER, tokenizer_home
from megadistill.config.data import RowsSource
from megadistill.data.sources import source_records
from megadistill.data.tokens.controls import any_of
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer

NUM_ROWS = 2000
MIN_SHARE = 0.05
"""A base model's special token counts as a marker if at least this share of the rows has it."""


def prompt_markers(model: str, base: str, source: RowsSource) -> tuple[str, ...]:
    """List the special tokens that users' turns must keep. The chat template's are not among them.

    If the first rows use any of the specialist's new tokens, later rows may use the others.
    """
    with suppress(ValueError):  # The checks of the models and of the rows report it.
        home = tokenizer_home(locate("model", model))
        added = Vocabulary(directory=home, ids={}).added if home else {}
        if shares := _shares(source, added):
            tokens = set(template_of(load_tokenizer(model)).content_tokens.values())
            new = tokens - Vocabulary.read(resolve_model(base, files=[TOKENIZER])).ids.keys()
            common = {token for token in tokens if shares.get(token, 0) >= MIN_SHARE}
            return tuple(sorted(common if new.isdisjoint(shares) else common | new))
    return ()


def _shares(source: RowsSource, tokens: Iterable[str]) -> dict[str, float]:
    """Return the share of the first rows in which users or tools write each token, if any do."""
    pattern = any_of(tokens)
    records = list(islice(source_records(source), NUM_ROWS))
    counts: Counter[str] = Counter()
    for record in records:
        turns = (turn for turn in record.messages if turn["role"] not in ("system", "assistant"))
        counts.update({token for turn in turns for token in pattern.findall(turn["content"])})
    return {token: count / len(records) for token, count in counts.items()}
