"""The sentences that `recover` and `specialize` share."""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence

from megadistill.config.pipelines import PipelineConfig
from megadistill.fitting.summary import FitSummary
from megadistill.inference.thoughts import split_thought
from megadistill.pipelines.budget import DELIVERY_S, Budget, TimedPlan
from megadistill.pipelines.context import Context
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.ranking import Scorer
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.scorers import CheckScore

log = logging.getLogger(__name__)
CUT_SHARE = 0.1
"""The share of unfinished thoughts above which the report mentions them."""


def warn_if_too_short(config: PipelineConfig, plan: TimedPlan) -> None:
    """Warn before any work if a plan for short answers already exceeds the budget."""
    if overrun(config, plan, 0.0):
        log.warning(
            "--minutes %g is too short. The work needs about %d minutes on this hardware.",
            config.minutes,
            math.ceil((plan.budgeted_s + DELIVERY_S) / 60),
        )


def overrun(config: PipelineConfig, plan: TimedPlan, spent_s: float) -> str | None:
    """Return a warning if the plan cannot keep the promise, however far its steps are cut."""
    budget = Budget.of(config, spent_s)
    if budget is None or budget.tolerance(plan.least_s) >= 1:
        return None
    seconds = spent_s + plan.budgeted_s + DELIVERY_S
    return (
        f"--minutes {config.minutes:g} is too short. The smallest plan is used, and is "
        f"estimated to take {math.ceil(seconds / 60)} minutes."
    )


def thought_caveats(
    results: Mapping[str, Measurement], models: Mapping[str, Candidate], context: Context
) -> Iterator[str]:
    """Name the tested models that lose much of their domain score to the limit on thoughts."""
    for key, measurement in results.items():
        answers = measurement.domain
        count = sum(not one.ended and split_thought(one.text).is_unfinished for one in answers)
        if count > CUT_SHARE * len(answers):
            yield (
                f"{models[key].label}: {count:,} of its {len(answers):,} domain answers score 0, "
                f"because it was still thinking after {context.sizes.answer_tokens:,} tokens. "
                "The setting thought_tokens gives more room."
            )


def validation_lines(
    candidates: Sequence[Candidate], scorers: Sequence[Scorer], context: Context
) -> Iterator[str]:
    """Describe each candidate's validation results, with the checks on a second line."""
    width = max(len(one.label) for one in candidates)
    for one in candidates:
        for label, is_check in ((one.label, False), ("", True)):
            shown = (scorer for scorer in scorers if isinstance(scorer, CheckScore) == is_check)
            scores = ((scorer, one.score(scorer.name)) for scorer in shown)
            texts = (scorer.text(value, context) for scorer, value in scores if value is not None)
            if line := "  ".join(filter(None, texts)):
                yield f"  {label:<{width}}  {line}"


def fit_caveats(summary: FitSummary) -> list[str]:
    """Return the warnings of a fit."""
    return [f"In the fit, {warning}" for warning in summary.warnings]
