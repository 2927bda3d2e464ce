"""The plan of a recovery by training: the size of every phase.

docs/reference/pipeline-rules.md summarizes the rules for users.
"""

import math
from dataclasses import dataclass, replace
from functools import cache
from itertools import filterfalse

from megadistill.config.pipelines import RecoverConfig
from megadistill.pipelines.budget import Budget, Step, TimedPlan, largest_plan
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.context import Context
from megadistill.pipelines.defaults import ADAPTER_RATE_FACTOR, BLEND_SHARES
from megadistill.pipelines.final_test import final_step
from megadistill.pipelines.machine import Machine, TrainingLayout
from megadistill.pipelines.recover.distillation import (
    CYCLE,
    BatchSizes,
    central_rate,
    choose_batch,
    recovery_tree,
    step_lengths,
)
from megadistill.pipelines.recover.prompts import sampling_s
from megadistill.pipelines.steps import (
    AVERAGE,
    BLEND,
    MEASURE_LOSS,
    SAMPLE_PROMPTS,
    TRIALS,
    VALIDATE_BLENDS,
    VALIDATE_TRIALS,
    steps_of_round,
)

MIN_STEPS = 4
TRIAL_STEPS = 10
REPAIR_SCALE = 2.0
REPAIR_RATE = 0.5
REPAIR_STEPS = 0.7
"""The factors on the domain loss, the learning rate and the steps of a round that
must win back part of the domain score.
"""
PROMPT_USES = 1.5
"""How often training draws each sampled prompt. It gets a new response every time."""


@dataclass(frozen=True, kw_only=True)
class TrainingPlan(TimedPlan):
    """Everything about a recovery that is decided before the first measurement."""

    sizes: ComparisonSizes
    shares: tuple[float, ...]
    """The specialist's share of each weight average."""
    prompts: int
    """The number of general prompts to sample, or 0 if the user has some."""
    batch: BatchSizes
    rates: tuple[float, ...]
    """The learning rates to try. With only one, there are no trials."""
    trial_steps: int
    trials_at_once: int
    trial_fit: TrainingLayout
    round_steps: tuple[int, ...]
    """The steps of each round of training. Every round is validated before the next."""
    fit: TrainingLayout
    repair_fit: TrainingLayout
    """The three layouts have their stored names. Read them through the properties below."""
    rate_scale: float = 1.0
    """The factor on the chosen rate, if `rates` were planned before LoRA was turned on or off."""

    @property
    def layout(self) -> TrainingLayout:
        return self.fit

    @property
    def trial_layout(self) -> TrainingLayout:
        return self.trial_fit

    @property
    def repair_layout(self) -> TrainingLayout:
        return self.repair_fit


def make_plan(config: RecoverConfig, context: Context, spent_s: float) -> TrainingPlan:
    """Plan the most work that fits in the budget. The sizes of `context` are only a start."""
    machine = context.machine

    @cache
    def layout(batch: BatchSizes, beside: int) -> TrainingLayout:
        tree = recovery_tree(config, context, batch, context.general.train.path)
        may_adapt = config.method != "camopd" and beside == 1
        return machine.training_layout(
            tree, step_lengths(context, batch), beside=beside, may_adapt=may_adapt
        )

    def plan_for(effort: float) -> TrainingPlan:
        sizes = context.sizes_at(effort)
        batch = choose_batch(config, context, effort)
        rates = _rates(config, machine, layout(batch, 1), effort)
        trials_at_once = 1
        if not config.slurm and len(rates) <= machine.hardware.cores:
            try:
                layout(batch, len(rates))
                trials_at_once = len(rates)
            except ValueError:  # There is memory for only one run.
                pass
        # Longer responses take their part of the effort.
        default = choose_batch(config, context, 1.0)
        length_cost = math.sqrt(batch.response_tokens / default.response_tokens)
        steps = config.steps or round(machine.defaults.steps_without_fit * effort / length_cost)
        trial_steps = round(TRIAL_STEPS * math.sqrt(effort))
        general_draws = batch.ordinary * (steps + trial_steps)
        plan = TrainingPlan(
            sizes=sizes,
            shares=_shares(config, effort),
            prompts=0
            if config.general
            else max(4 * batch.general, round(general_draws / PROMPT_USES)),
            batch=batch,
            rates=rates,
            trial_steps=whole_steps(config, trial_steps),
            trials_at_once=trials_at_once,
            trial_fit=layout(batch, trials_at_once),
            round_steps=_round_steps(config, steps),
            fit=layout(batch, 1),
            repair_fit=layout(batch.for_repair() if config.method != "camopd" else batch, 1),
        )
        return plan.timed(_steps(config, replace(context, sizes=sizes), plan))

    return largest_plan(plan_for, Budget.of(config, spent_s))


def revised_plan(
    config: RecoverConfig, context: Context, old: TrainingPlan, spent_s: float
) -> TrainingPlan:
    """Plan the unfinished runs for other hardware, and keep what finished work depends on."""
    workspace = context.workspace
    rounds = [f"round-{number}" for number in range(1, len(old.round_steps) + 1)]
    for name in filterfalse(workspace.has_finished, rounds):
        workspace.forget(name)
    try:
        new = make_plan(config, context, spent_s)
    except ValueError:
        if not workspace.has_finished(rounds[-1]):
            raise
        return old
    steps = sum(new.round_steps)
    if len(new.round_steps) != len(rounds):
        new = replace(new, round_steps=(max(MIN_STEPS, steps // len(rounds)),) * len(rounds))
    new = replace(new, sizes=old.sizes, shares=old.shares)
    if workspace.config_file("general_prompts").exists():
        new = replace(new, prompts=old.prompts)
    if workspace.config_file(rounds[0]).exists():  # The trials, if any, are finished.
        new = replace(new, rates=old.rates, trial_steps=old.trial_steps)
        if config.learning_rate is None:
            scale = old.rate_scale * _adapter_scale(new) / _adapter_scale(old)
            new = replace(new, rate_scale=scale)
    return new.timed(_steps(config, replace(context, sizes=new.sizes), new))


def whole_steps(config: RecoverConfig, steps: float) -> int:
    """Round a number of steps down to the length of a run, which has at least `MIN_STEPS`."""
    unit = CYCLE if config.method == "camopd" else 1
    return max(MIN_STEPS, int(steps // unit) * unit)


def _adapter_scale(plan: TrainingPlan) -> float:
    return ADAPTER_RATE_FACTOR if plan.layout.has_adapters else 1


def _rates(
    config: RecoverConfig, machine: Machine, layout: TrainingLayout, effort: float
) -> tuple[float, ...]:
    if config.learning_rate is not None:
        return (config.learning_rate,)
    center = central_rate(machine, layout)
    if config.method == "camopd":  # Its sampled gradient is noisier.
        center /= 3
    factors = (1.0,) if effort < 0.4 else (0.7, 1.4) if effort < 2 else (0.4, 0.8, 1.6)
    return tuple(float(f"{center * factor:.1e}") for factor in factors)


def _shares(config: RecoverConfig, effort: float) -> tuple[float, ...]:
    shares = {0.5, 0.75} if effort < 0.4 else {0.25, 0.5, 0.75, 0.9}
    return tuple(sorted(shares | ({config.start or 1} - {1})))


def _round_steps(config: RecoverConfig, steps: int) -> tuple[int, ...]:
    """Divide the steps into rounds. CaMOPD is one run, because a new round resets the optimizer."""
    if config.method == "camopd" or steps < 4 * MIN_STEPS:
        return (config.steps or whole_steps(config, steps),)
    return (steps // 2, steps - steps // 2)


def _steps(config: RecoverConfig, context: Context, plan: TrainingPlan) -> list[Step]:
    machine = context.machine
    comparison = Comparison(context)
    averages_s = machine.merge_s * math.ceil(len(plan.shares) / machine.workers)
    prefix_tokens = context.general.prefix_tokens
    prompts_s = sampling_s(machine, plan.prompts, prefix_tokens, context.lengths.general.usual)
    steps = [
        AVERAGE.taking(comparison.answers_s() + averages_s),
        MEASURE_LOSS.taking(
            comparison.measure_s(2 + len(plan.shares), "validation", with_base=True)
        ),
        SAMPLE_PROMPTS.taking(prompts_s),
    ]
    if len(plan.rates) > 1:
        is_parallel = config.slurm and config.cluster.separate_jobs
        turns = 1 if is_parallel else math.ceil(len(plan.rates) / plan.trials_at_once)
        steps += [
            TRIALS.taking(
                turns * (machine.run_start_s + plan.trial_steps * plan.trial_layout.step_s)
            ),
            VALIDATE_TRIALS.taking(comparison.measure_s(len(plan.rates), "validation")),
        ]
    exports = 3 if config.method == "camopd" else 1
    for number, length in enumerate(plan.round_steps, 1):
        least_s = machine.run_start_s + (config.steps or MIN_STEPS) * plan.layout.step_s
        training, validation = steps_of_round(number, len(plan.round_steps))
        steps += [
            training.taking(machine.run_start_s + length * plan.layout.step_s, least_s=least_s),
            validation.taking(comparison.measure_s(exports, "validation")),
        ]
    if config.method != "camopd":  # Blends may not be needed, but the budget must allow for them.
        steps += [
            BLEND.taking(
                machine.merge_s * math.ceil(len(BLEND_SHARES) / machine.workers), least_s=0
            ),
            VALIDATE_BLENDS.taking(
                comparison.measure_s(len(BLEND_SHARES), "validation"), least_s=0
            ),
        ]
    return [*steps, final_step(context, 4)]
