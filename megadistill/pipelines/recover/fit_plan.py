"""The plan of a recovery that fits first: the size of every phase, and the run that follows.

docs/reference/pipeline-rules.md gives the reasons for the defaults.
"""

import math
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from megadistill.config.pipelines import RecoverConfig
from megadistill.fitting.calibration import PACKAGED_PROMPTS
from megadistill.pipelines.budget import largest_plan
from megadistill.pipelines.comparison import Comparison, ComparisonSizes
from megadistill.pipelines.fits import Fits, fit_tokens
from megadistill.pipelines.machine import Fit
from megadistill.pipelines.recover.training_plan import (
    BatchSizes,
    choose_batch,
    merge_s,
    recovery_tree,
    step_lengths,
)

RUN = "distill"
"""The name of the run, and of the decision on its length."""
TESTED_MODELS = 4
"""The base model, the specialist, their average and the recovered model."""
ROUNDS = 2
SECOND_ROUND_EFFORT = 0.7
TRAINING_EFFORT = 1.0
"""The least effort at which the plan has a second round of the fit, and a training run."""
TOKEN_STEP = 1.1
FILLED_SHARE = 0.9
"""A plan with one round gets more tokens, in these steps, until it fills this much of a budget."""
STEPS = {False: 24, True: 120}
"""The steps of the run without a budget, by whether the pipeline has GPUs."""
MIN_STEPS = 12
"""The shortest run that is worth its startup and its validation."""
RATE_FACTOR = 0.3
"""The factor on the learning rate, since the run starts close to both of its teachers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FitPlan:
    """Everything about a recovery that is decided before the first fit."""

    sizes: ComparisonSizes
    tokens: int
    """The calibration tokens per model in the first round."""
    batch: BatchSizes
    layout: Fit | None
    """The layout of the run, or None if the method does not train or no layout fits in memory."""
    steps: int
    seconds: dict[str, float]
    """The modeled duration of each phase, in order, or 0 if it is not expected to run."""
    extra_s: float = 0.0
    """The part of the test that is outside the budget: IF-Eval, if the user has set its size."""

    @property
    def budgeted_s(self) -> float:
        return sum(self.seconds.values()) - self.extra_s


def make_plan(config: RecoverConfig, comparison: Comparison, spent_s: float) -> FitPlan:
    """Plan the most work that fits in the budget. The sizes of `comparison` are only a start."""
    machine = comparison.machine

    @cache
    def layout(batch: BatchSizes) -> Fit | None:
        if config.method == "fit":
            return None
        tree = distillation_tree(config, comparison, batch)
        try:
            return machine.fit(tree, step_lengths(comparison, batch), may_adapt=True)
        except ValueError:  # The fit needs far less memory, so it still runs.
            return None

    def plan_for(effort: float) -> FitPlan:
        sizes = comparison.sizes_at(effort)
        batch = choose_batch(config, comparison, effort)
        # Longer responses take their part of the effort.
        default = choose_batch(config, comparison, 1.0)
        length_cost = math.sqrt(batch.response_tokens / default.response_tokens)
        steps = round(STEPS[machine.on_gpu] * effort / length_cost)
        plan = FitPlan(
            sizes=sizes,
            tokens=fit_tokens(machine, effort, comparison.lengths, comparison.abilities),
            batch=batch,
            layout=layout(batch),
            steps=config.steps or (steps if effort >= TRAINING_EFFORT else 0),
            seconds={},
        )
        seconds = _seconds(config, replace(comparison, sizes=sizes), plan, effort)
        return replace(plan, seconds=seconds)

    budget_s = None if config.minutes is None else 60 * config.minutes - spent_s
    plan = largest_plan(plan_for, budget_s)
    if budget_s is not None and not plan.seconds["fit 2"]:
        plan = _with_larger_fit(config, comparison, plan, budget_s)
    if config.ifeval is None:
        return plan
    extra_s = replace(comparison, sizes=plan.sizes).benchmarks_s(TESTED_MODELS)
    seconds = plan.seconds | {"test": plan.seconds["test"] + extra_s}
    return replace(plan, seconds=seconds, extra_s=extra_s)


def revised_plan(
    config: RecoverConfig, comparison: Comparison, old: FitPlan, spent_s: float
) -> FitPlan:
    """Plan the run and the benchmarks for other hardware, and keep the fits' and tests' rows."""
    workspace = comparison.workspace
    new = make_plan(config, comparison, spent_s)
    sizes = old.sizes
    if not workspace.config_file("benchmarks").exists():
        ifeval = {key: getattr(new.sizes, key) for key in ("ifeval_prompts", "ifeval_tokens")}
        sizes = replace(sizes, **ifeval)
    if not workspace.has_finished(RUN):
        workspace.forget(RUN)
    elif new.layout is None:  # Its model remains a candidate.
        new = replace(new, batch=old.batch, layout=old.layout)
    return replace(new, sizes=sizes, tokens=old.tokens)


def fits_of(config: RecoverConfig, comparison: Comparison, plan: FitPlan) -> Fits:
    """Return the maker of the plan's fits."""
    return Fits(
        comparison=comparison, specialist=config.specialist, tokens=plan.tokens, rounds=ROUNDS
    )


def distillation_tree(
    config: RecoverConfig, comparison: Comparison, batch: BatchSizes
) -> dict[str, Any]:
    """Return the config of the run, without its starting point and optimizer."""
    tree = recovery_tree(config, comparison, batch, comparison.general.train.path)
    general = tree["data"]["pools"]["general"]
    own = general["sources"] if comparison.general.train.count else []
    general["sources"] = [*own, {"kind": "file", "path": PACKAGED_PROMPTS, "ignore": ["kind"]}]
    return tree


def _with_larger_fit(
    config: RecoverConfig, comparison: Comparison, plan: FitPlan, budget_s: float
) -> FitPlan:
    """Spend the time that is too short for a second round on more tokens for the first."""
    sized = replace(comparison, sizes=plan.sizes)
    max_tokens = fit_tokens(comparison.machine, math.inf, abilities=comparison.abilities)
    while True:
        larger = replace(plan, tokens=math.ceil(TOKEN_STEP * plan.tokens))
        larger = replace(larger, seconds=_seconds(config, sized, larger, effort=0.0))
        if larger.tokens > max_tokens or larger.budgeted_s > FILLED_SHARE * budget_s:
            return plan
        plan = larger


def _seconds(
    config: RecoverConfig, comparison: Comparison, plan: FitPlan, effort: float
) -> dict[str, float]:
    machine = comparison.machine
    fits = fits_of(config, comparison, plan)
    one_model_s = comparison.measure_s(1, "validation")
    has_second = effort >= SECOND_ROUND_EFFORT
    training_s = 0.0
    if plan.layout is not None and plan.steps:
        training_s = machine.run_start_s + plan.steps * plan.layout.step_s
    benchmarks_s = comparison.benchmarks_s(TESTED_MODELS) if config.ifeval is None else 0.0
    return {
        "prepare": max(comparison.answers_s() + merge_s(machine), fits.answers_s()),
        "fit 1": fits.round_s(1),
        "measure": comparison.measure_s(TESTED_MODELS, "validation", with_base=True),
        "fit 2": has_second * fits.round_s(2),
        "validate fit 2": has_second * one_model_s,
        "refit": 0.0,
        "validate refit": 0.0,
        "train": training_s,
        "validate training": bool(training_s) * one_model_s,
        "blend": 0.0,
        "validate blends": 0.0,
        "test": comparison.measure_s(TESTED_MODELS, "test") + benchmarks_s + comparison.probes_s,
    }
