"""Checks that the domain metric really measures the specialist's skill.

It must give low scores to wrong answers, and the specialist must beat the base model. Otherwise,
`recover` measures the skill by text agreement with the specialist, and `max_domain_drop` still
applies to the metric.
"""

import logging
from collections.abc import Sequence
from statistics import fmean

from megadistill.config.matching import MatchConfig
from megadistill.evaluate.matching import metric_title, score_answer
from megadistill.evaluate.metric_check import MAX_ROWS, blind_spot
from megadistill.recipes.checks.conversations.items import read_rows, reference_of
from megadistill.recipes.diagnose.significance import ALPHA, SignFlipTest
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.scores.measurement import Measurement

log = logging.getLogger(__name__)

ADVICE = "To score the skill itself, pass --metric with another rule or with your own function."
MIN_ANSWERS = 8
"""The minimum number of training answers, and of held-out answers, to compare."""
RECALL_GAP = 0.5
"""The gap between the scores on training and held-out rows that indicates memorization."""


def warn_if_blind(domain: Domain) -> None:
    """Warn before any work, while the metric can still be changed at no cost."""
    if domain.metric is not None and domain.has_answers:
        rows = read_rows(domain.validation.path, MAX_ROWS)
        if problem := _blind_spot(domain.metric, [(reference_of(row), row.text) for row in rows]):
            log.warning("%s %s", problem, ADVICE)


def metric_doubt(
    metric: MatchConfig, base: Measurement, specialist: Measurement | None
) -> str | None:
    """Return why the metric may not measure the skill, or None."""
    examples = [(one.reference or "", one.prompt) for one in base.domain[:MAX_ROWS]]
    no_gain = _no_gain(metric, base, specialist) if specialist else None
    return " ".join(filter(None, (_blind_spot(metric, examples), no_gain))) or None


def _blind_spot(metric: MatchConfig, examples: Sequence[tuple[str, str]]) -> str | None:
    spot = blind_spot(metric, examples)
    return spot and f"{_subject(metric)} may not see the skill: {spot}."


def _no_gain(metric: MatchConfig, base: Measurement, specialist: Measurement) -> str | None:
    pairs = zip(base.domain_scores, specialist.domain_scores, strict=True)
    is_higher = specialist.domain_score > base.domain_score
    if is_higher and SignFlipTest([before - after for before, after in pairs]).p_value <= ALPHA:
        return None
    return (
        f"{_subject(metric)} does not separate the specialist from the base model: on "
        f"{len(base.domain):,} held-out rows, its {specialist.domain_score:.1%} is not clearly "
        f"above the base model's {base.domain_score:.1%}."
    )


def reject_memorization(domain: Domain, trained: Sequence[str], held_out: Sequence[str]) -> None:
    """Raise `ValueError` if a specialist scores far higher on training than on held-out rows."""
    metric = domain.metric
    scores = [
        [
            score_answer(metric, answer, row.reference, row.text)
            for row, answer in zip(read_rows(rows.path, len(answers)), answers, strict=False)
            if metric is not None and row.reference
        ]
        for rows, answers in ((domain.train, trained), (domain.validation, held_out))
    ]
    if min(map(len, scores)) < MIN_ANSWERS:
        return
    seen, unseen = map(fmean, scores)
    if seen - unseen >= RECALL_GAP:
        raise ValueError(
            f"The specialist scores {seen:.0%} on {len(scores[0])} training rows, but {unseen:.0%} "
            f"on {len(scores[1])} held-out ones. It has learned facts, whose loss held-out rows "
            "cannot show. Add domain.knowledge=true to the command, with no test file of other "
            "facts. If the rows teach a skill, add domain.knowledge=false."
        )


def _subject(metric: MatchConfig) -> str:
    return f"The domain metric ({metric_title(metric)})"
