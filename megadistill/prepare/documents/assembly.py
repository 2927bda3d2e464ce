"""Removes unsupported, repeated and ambiguous questions, and writes the rest as training rows."""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.json_files import read_as, write_json_lines
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.split import SPLIT_KEY
from megadistill.inference.blocks import Row
from megadistill.prepare.documents.checking import SENTENCE, SUPPORT
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.grounding import added_terms

QUESTIONS = "questions.jsonl"
REJECTED = "rejected.jsonl"
SUMMARY = "summary.json"
UNSUPPORTED = "answer is not in the passage"
NO_OVERLAP = "answer has a number or words that its sentence lacks"
REPEATED = "repeats another question"
AMBIGUOUS = "same question has a different answer"


@dataclass(frozen=True, slots=True, kw_only=True)
class QuestionSummary:
    """The contents of `summary.json`."""

    documents: int
    passages: int
    covered_passages: int
    sentences: int
    covered_sentences: int
    """Number of sentences that support a kept answer."""
    written: int
    kept: int
    dropped: dict[str, int]
    """Number of questions by the first filter that dropped them."""
    content: str
    """Hash of the kept rows."""

    def describe(self) -> str:
        """Say how much of the documents the rows cover."""
        return (
            f"{self.kept:,} of {self.written:,} model-written questions passed the filters. They "
            f"cover {self.covered_passages:,} of {self.passages:,} passages and "
            f"{self.covered_sentences:,} of {self.sentences:,} sentences."
        )


def assemble(
    corpus: Corpus, written: Sequence[Row], root: Path, min_support: float
) -> QuestionSummary:
    """Write the result of all tasks to `root`. If it is already there, a user's edits are kept."""
    kept = []
    rejected = []
    covered = set()
    reasons = _reasons(written, min_support)
    for task, one, reason in zip(corpus.tasks, written, reasons, strict=True):
        passage = corpus.passages[task.passage]
        row = {
            "id": f"{passage.document}:{content_hash(one['question'])}",
            "prompt": one["question"],
            "answer": one["answer"],
            PASSAGE: passage.text,
        }
        if reason:
            rejected.append({"reason": reason, SUPPORT: one.get(SUPPORT), **row})
        else:
            sentence = one.get(SENTENCE, one["evidence"])
            # Questions about one sentence give each other away, so they are held out together.
            kept.append(row | {SPLIT_KEY: f"fact-{content_hash([passage.text, sentence])}"})
            covered.add((task.passage, sentence))
    summary = QuestionSummary(
        documents=corpus.num_documents,
        passages=len(corpus.passages),
        covered_passages=len({index for index, _ in covered}),
        sentences=corpus.num_sentences,
        covered_sentences=len(covered),
        written=len(written),
        kept=len(kept),
        dropped=dict(Counter(row["reason"] for row in rejected).most_common()),
        content=content_hash(kept),
    )
    if read_as(QuestionSummary, root / SUMMARY) != summary or not (root / QUESTIONS).exists():
        if (root / QUESTIONS).exists():  # The user may have reviewed it.
            (root / QUESTIONS).replace(root / f"{QUESTIONS}.bak")
        write_json_lines(root / QUESTIONS, kept)
        write_json_lines(root / REJECTED, rejected)
        write_atomic(root / SUMMARY, json.dumps(asdict(summary), indent=1))
    return summary


def _verdict(support: float | None, min_support: float) -> str | None:
    if support is None:
        return NO_OVERLAP
    return None if support >= min_support else UNSUPPORTED


def _reasons(rows: Sequence[Row], min_support: float) -> list[str | None]:
    """Return why each row is dropped. "How long is the warranty?" may fit several products."""
    reasons = [row["reason"] or _verdict(row.get(SUPPORT, 1.0), min_support) for row in rows]
    groups: dict[str, list[int]] = {}
    for index, row in enumerate(rows):
        if reasons[index] is None:
            groups.setdefault(" ".join(row["question"].casefold().split()), []).append(index)
    for question, indices in groups.items():
        first, *others = (added_terms(question, rows[index]["answer"]) for index in indices)
        do_agree = all(first <= terms or terms <= first for terms in others)
        for index in indices[1:] if do_agree else indices:
            reasons[index] = REPEATED if do_agree else AMBIGUOUS
    return reasons
