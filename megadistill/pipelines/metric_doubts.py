"""The two checks that the domain metric must pass before a pipeline trusts it."""

import logging

from megadistill.config.matching import MatchConfig
from megadistill.diagnosis.significance import ALPHA, SignFlipTest
from megadistill.evaluate.conversations.items import read_rows, reference_of
from megadistill.evaluate.matching import metric_title
from megadistill.evaluate.metric_check import MAX_ROWS, blind_spot
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.preparation.domain import Domain

log = logging.getLogger(__name__)

ADVICE = "To score the skill itself, pass --metric with another rule or with your own function."


def blindness(domain: Domain, base: Measurement | None = None) -> str | None:
    """Say so if wrong answers score high. Sampled references are taken from `base`."""
    if domain.metric is None:
        return None
    if domain.has_answers:
        rows = read_rows(domain.validation.path, MAX_ROWS)
        examples = [(reference_of(row), row.text) for row in rows]
    else:
        examples = [(one.reference or "", one.prompt) for one in base.domain] if base else []
    spot = blind_spot(domain.metric, examples)
    return spot and f"{_subject(domain.metric)} may not see the skill: {spot}."


def warn_if_blind(domain: Domain) -> None:
    """Warn before any work, while the metric can still be changed at no cost."""
    if problem := blindness(domain):
        log.warning("%s %s", problem, ADVICE)


def lack_of_gain(metric: MatchConfig, base: Measurement, specialist: Measurement) -> str | None:
    """Say so unless the specialist scores significantly above the base model."""
    pairs = zip(base.domain_scores, specialist.domain_scores, strict=True)
    is_higher = specialist.domain_score > base.domain_score
    if is_higher and SignFlipTest([before - after for before, after in pairs]).p_value <= ALPHA:
        return None
    return (
        f"{_subject(metric)} does not separate the specialist from the base model: on "
        f"{len(base.domain):,} held-out rows, its {specialist.domain_score:.1%} is not clearly "
        f"above the base model's {base.domain_score:.1%}."
    )


def _subject(metric: MatchConfig) -> str:
    return f"The domain metric ({metric_title(metric)})"
