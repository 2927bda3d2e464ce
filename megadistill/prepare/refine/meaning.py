"""The shard in which an entailment model checks that a rewrite and its answer say the same.

The model overlooks one wrong sentence among many right ones, and reads only 512 tokens. So each
sentence of either text is checked by itself, against the sentences of the other that resemble it.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np

from megadistill.common.locate import locate
from megadistill.config import RefineConfig
from megadistill.config.documents import DEFAULT_CHECKER
from megadistill.inference.blocks import KEY, Blocks, RowNamer, read_blocks
from megadistill.launch.workflow.shards import Runtime, Upstream, shard_function
from megadistill.migrations.files.stored_reading import source_as_begun
from megadistill.prepare.documents.entailment import Claim, EntailmentModel, fetch_checker
from megadistill.prepare.documents.pieces import fitting
from megadistill.prepare.documents.sentences import sentences_of
from megadistill.prepare.refine.literals import parts_of
from megadistill.prepare.refine.reasoning import without_reasoning
from megadistill.prepare.refine.records import PartArguments
from megadistill.prepare.refine.similarity import passes

COLUMNS = {"entailment": "float64", "weakest_sentence": "string"}
"""The lowest probability of entailment among the sentences of both texts, and that sentence. Both
are null if no rewrite passed the filter.
"""
SENTENCE_BYTES = 500
"""A longer sentence is read in parts."""
PREMISE_BYTES = 1000
MIN_SHARED = 3
"""The number of further trigrams that a sentence must share with a hypothesis to join its premise.
"""


class MeaningArguments(PartArguments):
    """Arguments of a shard that checks the rewrites of one filter shard."""

    checker: Runtime[str]
    checker_hash: str
    rewrites: Upstream
    similarities: Upstream
    tau: float


def checker_of(config: RefineConfig, *, download: bool = True) -> str | None:
    """Fetch and name the checker, if the refinement has one. Raises `ValueError` if it is missing.

    Work that began without a checker gets none by default, which would change its results.
    """
    checker = config.filter.checker
    is_lenient = source_as_begun(config.input, config.root).is_lenient
    if config.fusion or checker is None or (is_lenient and checker == DEFAULT_CHECKER):
        return None
    advice = (
        "Without this model or the judges of `fusion`, a rewrite could reverse an answer, so "
        "nothing was refined."
    )
    fetch_checker(checker, "filter.checker", download=download, advice=advice)
    return checker


@shard_function("refine.meaning:check")
def check(directory: Path, arguments: MeaningArguments) -> None:
    """Run a shard, skipping the rows that are already saved."""
    rewrites = read_blocks(arguments.rewrites.outputs)
    similarities = [row["similarity"] for row in read_blocks(arguments.similarities.outputs)]
    texts = [
        (row["rewrite"], without_reasoning(record).raw_answer, record.question)
        if similarity is not None and passes(similarity, arguments.tau)
        else ()
        for record, row, similarity in zip(arguments.read(), rewrites, similarities, strict=True)
    ]
    key_of = RowNamer(arguments)
    labels = [{KEY: key_of(*row)} for row in texts]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    model = None
    with blocks:
        for position in blocks.missing():
            if not (row := texts[position]):
                blocks.add(position, dict.fromkeys(COLUMNS))
                continue
            if model is None:  # The command that planned this shard has downloaded it.
                path = locate("model", arguments.checker, key="filter.checker", download=False)
                model = EntailmentModel(path, gpu=arguments.gpu)
            blocks.add(position, dict(zip(COLUMNS, weakest(model, *row), strict=True)))


def weakest(model: EntailmentModel, text: str, answer: str, question: str) -> tuple[float, str]:
    """Return the lowest probability that one text entails a sentence of the other, and that one."""
    new, old = _sentences(text), _sentences(answer)
    if not (new and old):  # Code alone supports no sentence.
        return (0.0, (new or old)[0]) if new or old else (1.0, "")
    # A rewrite may repeat the question, but the question must not make up for what it drops.
    asked = _sentences(question)[-1:]
    claims = [Claim(" ".join([*asked, premise]), one) for premise, one in _claims(new, old)]
    claims += _claims(old, new)
    scores = np.nan_to_num(model.probabilities(claims)).tolist()
    return min(zip(scores, (claim.hypothesis for claim in claims), strict=True), default=(1.0, ""))


def _sentences(text: str) -> list[str]:
    return [
        " ".join(part.split())
        for paragraph in parts_of(text).paragraphs
        for sentence in sentences_of(paragraph)
        for part in fitting(sentence, SENTENCE_BYTES)
        if part.strip()
    ]


def _claims(sentences: Sequence[str], others: Sequence[str]) -> Iterator[Claim]:
    """Yield the claims for each sentence, unless `others` have it after the same sentence.

    A sentence is read again with the one before it, which may name its subject.
    """
    unchanged = set(pairwise(["", *others]))
    trigrams = list(map(_trigrams, others))
    for previous, sentence in pairwise(["", *sentences]):
        if (previous, sentence) not in unchanged:
            for hypothesis in dict.fromkeys([sentence, f"{previous} {sentence}".lstrip()]):
                yield Claim(_premise(hypothesis, others, trigrams), hypothesis)


def _premise(hypothesis: str, sentences: Sequence[str], trigrams: Sequence[set[str]]) -> str:
    """Join the sentences that have the most of a hypothesis's wording, and any between that fit."""
    wanted = _trigrams(hypothesis)
    chosen: set[int] = set()
    size = 0
    while True:
        best = max(range(len(sentences)), key=lambda index: len(wanted & trigrams[index]))
        size += len(sentences[best].encode())
        if chosen and (len(wanted & trigrams[best]) < MIN_SHARED or size > PREMISE_BYTES):
            break
        chosen.add(best)
        wanted -= trigrams[best]
    span = " ".join(sentences[min(chosen) : max(chosen) + 1])
    if len(span.encode()) <= PREMISE_BYTES:
        return span
    return " ".join(sentences[index] for index in sorted(chosen))


def _trigrams(text: str) -> set[str]:
    """Return the runs of three characters, which need no word boundaries."""
    text = text.casefold()
    return {text[start : start + 3] for start in range(len(text) - 2)}
