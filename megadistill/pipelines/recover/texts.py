"""The sentences in which `recover` explains its choices and its result."""

import logging
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence

from megadistill.config import RunConfig
from megadistill.config.matching import MatchConfig
from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.evaluate.matching import metric_title
from megadistill.inference.thoughts import split_thought
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.machine import Fit
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.recover.training_plan import DOMAIN_SCALE, TrainingPlan
from megadistill.pipelines.report.findings import Candidate, Choice
from megadistill.pipelines.selection import START_GAIN, START_KEPT, Criteria

log = logging.getLogger(__name__)

CUT_SHARE = 0.1
"""The share of unfinished thoughts above which the report mentions them."""


def plan_caveats(comparison: Comparison, seconds: float) -> list[str]:
    """Return the limits of the rows, and warn if the plan, which takes `seconds`, is too long."""
    caveats = comparison.caveats
    if too_short := overrun(comparison.workspace.config, seconds):
        log.warning("%s", too_short)
        caveats.append(too_short)
    return caveats


def overrun(config: PipelineConfig, seconds: float) -> str | None:
    """Return a warning if even the smallest plan, which takes `seconds`, exceeds the budget."""
    if config.minutes is None or seconds <= 60 * config.minutes:
        return None
    return (
        f"--minutes {config.minutes:g} is too short. The smallest plan is used, and is "
        f"estimated to take {math.ceil(seconds / 60)} minutes."
    )


def validation_lines(
    candidates: Sequence[Candidate], metric: MatchConfig, *, has_answers: bool = True
) -> str:
    """Describe each candidate's validation results in one line."""
    width = max(len(one.label) for one in candidates)
    title = metric_title(metric).lower() if has_answers else "agreement with the specialist"
    return "\n".join(
        f"  {one.label:<{width}}  {title} {one.domain_score:6.1%}  "
        f"general KL {one.general_kl:.3f}  full general answers {one.full_fraction:4.0%}"
        for one in candidates
    )


def input_caveats(criteria: Criteria) -> list[str]:
    """Return the limits that the first measurement reveals."""
    specialist = criteria.specialist
    if not 0 < specialist.domain_score <= criteria.base.domain_score:
        return []
    return [
        f"The specialist scores {specialist.domain_score:.1%} on the validation rows, and the base "
        f"model {criteria.base.domain_score:.1%}. These rows or this metric do not show what the "
        "specialist learned, so they cannot show that it was kept."
    ]


def limit_caveats(criteria: Criteria, returned: Candidate, comparison: Comparison) -> list[str]:
    """Say so if the validation rows cannot show whether the returned model meets the limit."""
    if returned.kept_interval is None or not criteria.is_unresolved(returned):
        return []
    low, high = returned.kept_interval
    rows = comparison.sizes.domain_rows["validation"]
    text = (
        f"The {rows:,} validation rows cannot resolve the limit on the domain score. The returned "
        f"model keeps {criteria.kept(returned):.1%} of it, with a paired 95% interval from "
        f"{low:.1%} to {high:.1%}, and the limit is {1 - criteria.max_domain_drop:.1%}."
    )
    if not criteria.keeps_domain(returned):
        text += " It is returned because no model that recovered enough reached the limit."
    return [text]


def thought_caveats(
    results: Mapping[str, Measurement], models: Mapping[str, Candidate], comparison: Comparison
) -> Iterator[str]:
    """Name the tested models that lose much of their domain score to the limit on thoughts."""
    for key, measurement in results.items():
        answers = measurement.domain
        count = sum(not one.ended and split_thought(one.text).is_unfinished for one in answers)
        if count > CUT_SHARE * len(answers):
            yield (
                f"{models[key].label}: {count:,} of its {len(answers):,} test answers score 0, "
                f"because it was still thinking after {comparison.sizes.answer_tokens:,} tokens. "
                "The setting thought_tokens gives more room."
            )


def prompts_choice(kept: int, candidates: int) -> Choice:
    """Describe the sampled general prompts."""
    return Choice(
        setting="General prompts",
        value=f"{kept:,}, written by the base model",
        reason=(
            f"Of {candidates:,} samples, those on which the two models differ most, after removing "
            "duplicates and overlaps with IF-Eval and with the held-out prompts."
        ),
    )


def method_choices(
    config: RecoverConfig, plan: TrainingPlan, criteria: Criteria, start: Candidate
) -> list[Choice]:
    """Describe the method, the starting point, the response length and the layout."""
    batch = plan.batch
    if config.method == "camopd":
        method = f"CaMOPD, with {batch.alternating} prompts per step"
        why = "It was requested, and is as in the paper (arXiv:2605.27115)."
        start_reason = "CaMOPD starts from the specialist."
    else:
        method = (
            f"On-policy distillation with the Jensen-Shannon divergence, on {batch.general} "
            f"general and {batch.domain} domain prompts per step"
        )
        why = "The base model teaches on general prompts, and the specialist on domain prompts."
        start_reason = (
            f"It is the closest to the base model that has at least {START_KEPT:.0%} of the "
            f"specialist's domain score and {START_GAIN:.0%} of its gain. It keeps "
            f"{criteria.kept(start):.0%} of the score and regains {criteria.regained(start):.0%} "
            "of the general ability."
        )
        if config.start is not None:
            start_reason = "It was set with `start`."
    length_reason = "It follows from the domain's answers and the amount of work."
    return [
        Choice(setting="Method", value=method, reason=why),
        Choice(setting="Starting point", value=start.label, reason=start_reason),
        Choice(
            setting="Response length",
            value=f"Up to {batch.response_tokens} tokens",
            reason="It was set with `max_tokens`." if config.max_tokens else length_reason,
        ),
        layout_choice(plan.fit),
    ]


def layout_choice(layout: Fit) -> Choice:
    """Describe how a run is divided among the devices."""
    sizes = {"tp": 1, "pp": 1, "cp": 1} | layout.overrides["parallel"]
    parallel = ", ".join(f"{key} {sizes[key]}" for key in ("tp", "pp", "cp", "dp") if key in sizes)
    return Choice(
        setting="Layout",
        value=f"Trainers: {parallel}. Engines: {layout.overrides['rollout.engines']}",
        reason="It has the shortest modeled step among the layouts that fit in memory."
        + (" It trains LoRA adapters, since no other fits." if layout.has_adapters else ""),
    )


def rate_choice(config: RecoverConfig, plan: TrainingPlan, rate: float) -> Choice:
    """Describe the choice of the learning rate."""
    tried = " and ".join(f"{one:.1e}" for one in plan.rates)
    if config.learning_rate is not None:
        reason = "It was set with `learning_rate`."
    elif len(plan.rates) == 1:
        reason = "It follows from the model's size. The budget left no time for trials."
    elif rate < min(plan.rates):
        reason = f"The trials at {tried} all made the model worse, so it is half the lowest."
    else:
        reason = f"It did best on the validation rows in {plan.trial_steps}-step trials at {tried}."
    return Choice(setting="Learning rate", value=f"{rate:.1e}", reason=reason)


def round_choice(number: int, run: RunConfig, student: Candidate) -> Choice:
    """Describe a round of training."""
    reason = f"It starts from: {student.label}."
    if run.algorithm.kind == "mopd" and run.algorithm.all_branches()["domain"].scale > DOMAIN_SCALE:
        reason += (
            " That model was near or below the limit on the domain score, so the domain has more "
            "prompts and more weight, and the learning rate is lower."
        )
    decay = "" if run.optimizer.decay == "constant" else f", {run.optimizer.decay} decay"
    return Choice(setting=f"Round {number}", value=f"{run.steps} steps{decay}", reason=reason)


def table_label(key: str, candidate: Candidate) -> str:
    """Name a tested model."""
    if key == "recovered":
        return "Recovered model" if candidate.rejection is None else "Closest model"
    return candidate.label


def verdict(
    criteria: Criteria,
    tested: Mapping[str, Candidate],
    returned: str | None,
    candidates: Iterable[Candidate],
) -> str:
    """Say which model is returned, and why."""
    if (obstacle := criteria.obstacle()) is not None:
        return f"No model is returned. {obstacle}"
    trained = tested["recovered"]
    if returned is None:
        advice = "To work for longer, choose another --output and raise --minutes."
        if any(map(criteria.would_qualify_without_limit, candidates)):
            advice += (
                " To accept a larger loss of domain score, rerun the command with "
                "--max-domain-drop, which trains nothing again."
            )
        return (
            "No model is returned, because none qualified on the validation rows. The closest "
            f"model was rejected for this reason: {trained.rejection} {advice}"
        )
    winner = tested[returned]
    figures = (
        f"On the validation rows, it keeps {criteria.kept(winner):.1%} of the specialist's domain "
        f"score and removes {criteria.regained(winner):.0%} of its divergence from the base model "
        "on general prompts."
    )
    if returned == "recovered":
        return f"The recovered model is returned. {figures}"
    why = trained.rejection or (
        f"It keeps {criteria.kept(trained):.1%} and removes {criteria.regained(trained):.0%}, and "
        f"gives a full answer to {trained.full_fraction:.0%} of the general prompts."
    )
    return (
        f"A weight average with {winner.share:.0%} of the specialist is returned, because it did "
        f"better than the other models. {figures} The best of those fell short: {why}"
    )
