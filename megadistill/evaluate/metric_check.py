"""Finds out whether a metric can tell right answers from wrong ones, without knowing the format.

The sentences go on model cards, so they quote no row.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from statistics import fmean

from megadistill.common.utils.extensions import ExtensionError
from megadistill.config.matching import MatchConfig
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.text import normalize
from megadistill.evaluate.damage import DAMAGES, is_prose, reverse_order
from megadistill.evaluate.matching import WHOLE_KINDS, row_metric, score_answer

MAX_ROWS = 64
MIN_ANSWERS = 4
"""The most rows that are read, and the fewest wrong answers from which a conclusion is drawn."""
HIGH_FOR_OTHERS = 2 / 3
LOW = 0.25
"""Other rows' references score too high from this mean, unless some of them score this low."""
IGNORED = (0.2, 0.999)
HARDLY_WEIGHED = (0.8, 0.9)
"""A damage is missed if it applies to this share of the rows, and they keep this share of their
score: either the metric ignores it, or it hardly weighs something that nearly every answer has.
"""
MAX_TOKENS = 512
"""The length of the start of two different answers on which their similarity is computed."""


@dataclass(frozen=True, slots=True)
class _Row:
    metric: MatchConfig
    reference: str
    prompt: str
    full_score: float

    def score(self, answer: str) -> float:
        """Score an answer as a share of what the reference itself scores."""
        return score_or_zero(self.metric, answer, self.reference, self.prompt) / self.full_score

    @property
    def is_read_whole(self) -> bool:
        """Whether both ends count. A rule that extracts a result rightly ignores the rest."""
        text = self.reference
        words = list(re.finditer(r"\w+", text))
        ends = words[:1] + words[-1:]
        return all(self.score(f"{text[: end.start()]}zq{text[end.end() :]}") < 1 for end in ends)

    @property
    def limits(self) -> tuple[tuple[float, float], ...]:
        """The limits that apply. One field of many, or one word of a translation, weighs little."""
        kind = self.metric.kind
        has_parts = kind in WHOLE_KINDS or (kind == "chrf" and is_prose(self.reference))
        return (IGNORED,) if has_parts else (IGNORED, HARDLY_WEIGHED)


def score_or_zero(metric: MatchConfig, answer: str, reference: str, prompt: str) -> float:
    """Score texts that the user's own function need not expect, such as a malformed reference."""
    try:
        return score_answer(metric, answer, reference, prompt)
    except ExtensionError:
        return 0.0


def blind_spot(metric: MatchConfig, examples: Sequence[tuple[str, str]]) -> str | None:
    """Say which wrong answers get a high score, or return None.

    `examples` are pairs of a reference and its prompt, in a random order.
    """
    rows = []
    for reference, prompt in examples[:MAX_ROWS]:
        text = split_thought(reference).answer
        # A pattern or a function may expect answers in another form than the references have.
        if (full_score := score_or_zero(metric, text, text, prompt)) > 0:
            rows.append(_Row(row_metric(metric, text, prompt), text, prompt, full_score))
    for answers, scores in _high_scores(rows):
        if len(scores) >= MIN_ANSWERS:
            return f"{answers} score {fmean(scores):.0%} of what the right answers do"
    return None


def _high_scores(rows: Sequence[_Row]) -> Iterator[tuple[str, list[float]]]:
    scores = [
        row.score(other.reference)
        for row, other in zip(rows, [*rows[1:], *rows[:1]], strict=True)
        if normalize(row.reference) != normalize(other.reference)
    ]
    # Where most rows rightly have the same result, a good rule still fails the few others.
    if scores and fmean(scores) >= HIGH_FOR_OTHERS and sorted(scores)[len(scores) // 30] > LOW:
        yield "other rows' references", scores
    whole = [row for row in rows if row.is_read_whole]
    wrong_answers = {
        f"references with {name}": [
            (row, damage(row.reference, row.prompt))
            for row in whole
            if not (damage is reverse_order and row.metric.kind in ("label_set", "entities"))
        ]
        for name, damage in DAMAGES.items()
    }
    wrong_answers["copies of the prompts"] = [(row, row.prompt) for row in whole]
    for name, answers in wrong_answers.items():
        # In a mixed file, a rule that sees the damage must not hide one that does not.
        by_rule = defaultdict(list)
        for row, text in answers:
            if text.split() != row.reference.split():
                by_rule[row.metric.kind, row.limits].append(row.score(text))
        for (_, limits), scores in by_rule.items():
            share = len(scores) / len(rows)
            if any(share >= needed and fmean(scores) >= kept for needed, kept in limits):
                yield name, scores


def text_agreement(first: str, second: str) -> float:
    """Return 1 for the same answer, and otherwise half of the share of tokens that line up.

    Symbols, case and order all count, and any difference costs half, since it may be the decisive
    one. Thoughts and whitespace are ignored.
    """
    parts = [split_thought(text) for text in (first, second)]
    own, other = (re.findall(r"[A-Za-z0-9]+|\S", one.answer or one.thought or "") for one in parts)
    if own == other:
        return 1.0
    return SequenceMatcher(None, own[:MAX_TOKENS], other[:MAX_TOKENS], autojunk=False).ratio() / 2
