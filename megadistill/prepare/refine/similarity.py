"""The filter shard, Eq. (2)-(3): embedding similarity between each rewrite and its raw answer.

Shape legend: N texts, C chunks, D embedding size.
"""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol, cast

import numpy as np
import numpy.typing as npt

from megadistill.config.fields import added_setting
from megadistill.config.refine import MULTILINGUAL_ENCODER, FilterConfig
from megadistill.data.records import Record
from megadistill.inference.blocks import KEY, Blocks, RowNamer, read_blocks
from megadistill.launch.workflow.shards import Runtime, Upstream, shard_function
from megadistill.models.resolve import resolve_model
from megadistill.prepare.refine.records import PartArguments
from megadistill.prepare.refine.scripts import LATIN, main_scripts, non_latin_text

Vectors = npt.NDArray[np.float64]

ROUNDING = 1e-6
"""Tolerance for the encoder's fp32 rounding when a similarity is compared with tau."""
COLUMNS = {"index": "int64", "similarity": "float64"}
"""Output columns. `similarity` is null if the record has no usable rewrite, or if the encoder
cannot read it.
"""
ENGLISH = "The patient should drink plenty of water and get enough rest."
MAX_CONFUSION = 0.4
"""The highest similarity between a text and its scrambled copy at which an encoder reads the text,
on a scale from that of `ENGLISH` (0) to identity (1).
"""
SPLIT_WORD_TOKENS = 2
"""Room for the tokens that a tokenizer adds to a chunk that starts inside a word."""


class SimilarityArguments(PartArguments):
    """Arguments of a filter shard."""

    settings: FilterConfig
    """Filter settings with `tau` zeroed. It is applied later, so changing it recomputes nothing."""
    encoder: str
    """Hash of the encoder's files."""
    rewrites: Upstream
    batch_size: Runtime[int]
    threads: Runtime[int]
    check_script: bool = added_setting(False)
    """Whether any answer is not in Latin letters. As part of the key, it prevents the reuse of
    similarities that were saved without the test of `can_read`.
    """


class SentenceEmbedder(Protocol):
    """The interface of a sentence encoder."""

    window: int
    """Maximum number of input tokens, excluding the special tokens that the encoder adds."""

    def offsets(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end offsets of each token in `text`."""

    def encode(self, texts: Sequence[str]) -> Vectors:
        """Return embeddings [N, D], which need not be normalized."""


def has_other_scripts(records: Iterable[Record]) -> bool:
    """Return whether any answer is written in a script other than Latin."""
    return any(main_scripts(record.raw_answer) - {LATIN} for record in records)


def passes(similarity: float, tau: float) -> bool:
    """Return whether `similarity` is at least `tau`, Eq. (3)."""
    return similarity >= tau - ROUNDING


def embed(texts: Sequence[str], encoder: SentenceEmbedder) -> Vectors:
    """Embed texts as unit vectors [N, D].

    A long text is split into chunks, whose unit vectors are averaged and normalized again.
    """
    chunked = [chunks(text, encoder.offsets(text), encoder.window) for text in texts]
    vectors_CD = _unit(encoder.encode([chunk for parts in chunked for chunk in parts]))
    ends = np.cumsum([len(parts) for parts in chunked])
    means = [part.mean(axis=0) for part in np.split(vectors_CD, ends[:-1])]
    return _unit(np.stack(means))


def chunks(text: str, offsets: Sequence[tuple[int, int]], window: int) -> list[str]:
    """Split `text` into chunks of at most `window` tokens, at word boundaries where possible."""
    if len(offsets) <= window:
        return [text]
    pieces: list[str] = []
    start = 0
    while start < len(offsets):
        is_in_word = start > 0 and not text[offsets[start][0] - 1].isspace()
        end = min(start + max(window - is_in_word * SPLIT_WORD_TOKENS, 1), len(offsets))
        if end < len(offsets):
            end = _word_start(text, offsets, start, end)
        pieces.append(text[offsets[start][0] : offsets[end - 1][1]])
        start = end
    return pieces


def _word_start(text: str, offsets: Sequence[tuple[int, int]], start: int, end: int) -> int:
    """Return the last token in (start, end] that follows whitespace, or `end` if there is none."""
    for token in range(end, start, -1):
        begin = offsets[token][0]
        if begin > 0 and text[begin - 1].isspace():
            return token
    return end


def _unit(vectors_ND: Vectors) -> Vectors:
    norms = np.linalg.norm(vectors_ND, axis=1, keepdims=True)
    units: Vectors = vectors_ND / np.maximum(norms, np.finfo(np.float64).tiny)
    return units


def similarities(
    first: Sequence[str], second: Sequence[str], encoder: SentenceEmbedder
) -> list[float]:
    """Compute the cosine similarity of each pair of texts, Eq. (2)."""
    if not first:
        return []
    vectors = embed([*first, *second], encoder)
    cosines = np.einsum("nd,nd->n", vectors[: len(first)], vectors[len(first) :])
    return [float(value) for value in np.clip(cosines, -1.0, 1.0)]


def can_read(first: str, second: str, encoder: SentenceEmbedder) -> bool:
    """Return whether the encoder reads the non-Latin words in which two texts differ.

    An encoder gives all texts in a script that it has not learned nearly the same vector, even if
    it has tokens for their letters. It then cannot tell a text from a scrambled copy.
    """
    parts = [non_latin_text(first), non_latin_text(second)]
    first_words, second_words = ({word.rstrip(".?!") for word in one.split()} for one in parts)
    if first_words == second_words:
        return True
    texts = [ENGLISH, *filter(None, parts)]
    floor, *cosines = similarities(texts, list(map(_scrambled, texts)), encoder)
    return max(cosines) <= floor + MAX_CONFUSION * (1 - floor)


def _scrambled(text: str) -> str:
    """Replace each letter with the next one in Unicode."""
    return "".join(
        chr(ord(c) + 1) if c.isalpha() and chr(ord(c) + 1).isalpha() else c for c in text
    )


class SentenceEncoder:
    """A `SentenceEmbedder` backed by a sentence-transformers model."""

    def __init__(self, config: FilterConfig, *, gpu: bool, threads: int = 1) -> None:
        os.environ["TOKENIZERS_PARALLELISM"] = "false"
        import torch  # noqa: PLC0415 - slow to import
        from sentence_transformers import SentenceTransformer  # noqa: PLC0415

        if not gpu:
            torch.set_num_threads(threads)
        path = str(resolve_model(config.encoder or MULTILINGUAL_ENCODER, key="filter.encoder"))
        self._model = SentenceTransformer(
            path, device="cuda" if gpu else "cpu", model_kwargs={"use_safetensors": True}
        )
        # The tokenizer's class depends on the model.
        self._tokenizer = cast(Any, self._model.tokenizer)
        self._batch_size = config.batch_size
        max_length = self._model.max_seq_length or self._tokenizer.model_max_length
        num_special = self._tokenizer.num_special_tokens_to_add()
        self.window = min(config.window or max_length, max_length) - num_special

    def offsets(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end offsets of each token in `text`."""
        encoded = self._tokenizer(
            text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        offsets: list[tuple[int, int]] = encoded["offset_mapping"]
        return offsets

    def encode(self, texts: Sequence[str]) -> Vectors:
        """Return embeddings [N, D]."""
        vectors = self._model.encode(
            list(texts), batch_size=self._batch_size, show_progress_bar=False
        )
        return np.asarray(vectors, dtype=np.float64)


@shard_function("refine.similarity:measure")
def measure(directory: Path, arguments: SimilarityArguments) -> None:
    """Run a filter shard: compute the similarity of each rewrite to its raw answer."""
    records = arguments.read()
    rewrites = read_blocks(arguments.rewrites.outputs)
    assert [row["index"] for row in rewrites] == [record.index for record in records]
    key_of = RowNamer(arguments)
    labels = [
        {"index": record.index, KEY: key_of(record.raw_answer, row["rewrite"])}
        for record, row in zip(records, rewrites, strict=True)
    ]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    missing = blocks.missing()
    if not missing:
        return
    settings = arguments.settings.model_copy(update={"batch_size": arguments.batch_size})
    encoder = SentenceEncoder(settings, gpu=arguments.gpu, threads=arguments.threads)
    for start in range(missing[0], len(records), blocks.size):
        positions = [p for p in missing if start <= p < start + blocks.size]
        usable = [p for p in positions if rewrites[p]["rewrite"] is not None]
        usable = [
            p for p in usable if can_read(records[p].raw_answer, rewrites[p]["rewrite"], encoder)
        ]
        scores = similarities(
            [records[p].raw_answer for p in usable],
            [rewrites[p]["rewrite"] for p in usable],
            encoder,
        )
        by_position = dict(zip(usable, scores, strict=True))
        for position in positions:
            blocks.add(position, {"similarity": by_position.get(position)})
