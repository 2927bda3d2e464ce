"""The plan of a recovery that fits first: the size of every phase.

docs/reference/pipeline-rules.md summarizes the rules for users.
"""

import math
from dataclasses import dataclass, replace
from functools import cache
from itertools import takewhile
from typing import Self

from megadistill.config.pipelines import RecoverConfig
from megadistill.fitting.calibration import MAX_RECORDS, default_tokens
from megadistill.pipelines.budget import TOLERATED_SLOWDOWN, Budget, Step, TimedPlan, largest_plan
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.context import Context
from megadistill.pipelines.final_test import final_step
from megadistill.pipelines.fits import Fits, fit_tokens, size_factor
from megadistill.pipelines.machine import MERGE_S, TrainingLayout
from megadistill.pipelines.mixed.plan import MixedPlan
from megadistill.pipelines.mixture.prompts import general_prompts
from megadistill.pipelines.mixture.sizes import prompt_limit
from megadistill.pipelines.mixture.stage import DECISION
from megadistill.pipelines.recover.conversation_run import ConversationRun
from megadistill.pipelines.recover.distillation import (
    BatchSizes,
    choose_batch,
    distillation_tree,
    step_lengths,
)
from megadistill.pipelines.recover.prompts import sampling_s
from megadistill.pipelines.recover.training_plan import PROMPT_USES
from megadistill.pipelines.steps import (
    BLEND,
    DISTILL,
    FIRST_FIT,
    PREPARE,
    REFIT,
    SAMPLE_FIXED,
    SAMPLE_PROMPTS,
    SECOND_FIT,
    SHORT_RUN,
    SHORT_RUN_AGAIN,
    TEST,
    VALIDATE_BLENDS,
    VALIDATE_DISTILLED,
    VALIDATE_FIRST_FIT,
    VALIDATE_FIRST_RUN,
    VALIDATE_REFIT,
    VALIDATE_SECOND_FIT,
    VALIDATE_SHORT_RUN,
)
from megadistill.pipelines.workspace import Workspace
from megadistill.prepare.contexts import GIVEN_SHARE

RUN = "distill"
SHORT_RUN_NAME = "conversations"
"""The names of the on-policy run and the short run, and of the decisions on their lengths."""
ROUNDS = 2
SECOND_ROUND_EFFORT = 0.7
"""The least effort at which a plan without a short run has a second round of the fit."""
FULL_EFFORT = 1.0
"""The least effort at which the plan has a weight average and an on-policy run."""
PROMPTS_EFFORT = 0.5
"""The least effort at which the base model writes general prompts, which it does only on GPUs."""
TOKEN_STEP = 1.1
"""The factor by which the fit's tokens are raised or lowered until they suit the budget."""
FIT_SHARE = 0.25
MIN_TOKEN_SHARE = 2 / 3
"""Before a short run, the fit gets this much of a budget, or this share of its default tokens."""
MIN_STEPS = 12
"""The shortest on-policy run that is worth its startup and its validation."""
MIN_SHORT_STEPS = 12
WANTED_SHORT_STEPS = 40
SHORT_STEPS = 80
"""The short run's steps: the fewest, those that come before all other work, and the default."""
MIN_SAMPLED_STEPS = 12


@dataclass(frozen=True, kw_only=True)
class FitPlan(TimedPlan):
    """Everything that is decided before the first fit. The defaults are those of version 0.4."""

    sizes: ComparisonSizes
    tokens: int
    """The calibration tokens per model in the first round."""
    batch: BatchSizes
    layout: TrainingLayout | None
    steps: int
    """The on-policy run. It has no layout if the method does not train or none fits in memory."""
    short_layout: TrainingLayout | None = None
    short_steps: int = 0
    """The same for the short run, which distills on fixed answers. With 0 steps, none starts."""
    sampled_steps: int = 0
    """The steps of the short run that get rows of their own. Further ones repeat them."""
    has_average: bool = True
    """Whether the report compares the result with a weight average."""
    prompts: int = 0
    """The general prompts that the base model writes for both runs. The fit does not need them,
    so it is then validated first.
    """

    @property
    def tested_models(self) -> int:
        """The base model, the specialist, the recovered model and any average."""
        return 3 + self.has_average

    @property
    def layouts(self) -> dict[str, TrainingLayout]:
        """The layout of each run that may take place, by its name."""
        layouts = {SHORT_RUN_NAME: self.short_layout, RUN: self.layout}
        return {name: layout for name, layout in layouts.items() if layout is not None}

    def without_unfinished_runs(self, workspace: Workspace) -> Self:
        """Return the plan in which nothing more is trained."""
        return replace(
            self,
            layout=self.layout if workspace.has_finished(RUN) else None,
            short_layout=self.short_layout if workspace.has_finished(SHORT_RUN_NAME) else None,
            short_steps=0,
            prompts=self.prompts if _has_chosen_prompts(workspace) else 0,
        )


def make_plan(config: RecoverConfig, context: Context, spent_s: float) -> FitPlan:
    """Plan the most work that fits in the budget. The sizes of `context` are only a start."""
    machine = context.machine
    budget = Budget.of(config, spent_s)
    has_short_run = config.method != "fit" and not context.is_legacy
    short_run = ConversationRun(context, config.specialist, SHORT_STEPS)
    short_layout = short_run.layout() if has_short_run else None

    packaged = len(general_prompts(context)) if _may_generate(config, context) else None

    @cache
    def layout(batch: BatchSizes) -> TrainingLayout | None:
        return _on_policy_layout(config, context, batch, has_contexts=short_layout is not None)

    def plan_for(effort: float) -> FitPlan:
        batch = choose_batch(config, context, effort)
        # Longer responses take their part of the effort.
        default = choose_batch(config, context, 1.0)
        length_cost = math.sqrt(batch.response_tokens / default.response_tokens)
        steps = round(machine.defaults.steps_after_fit * effort / length_cost)
        short_steps = max(WANTED_SHORT_STEPS, round(SHORT_STEPS * math.sqrt(effort)))
        fit_effort = FULL_EFFORT if short_layout else 0.0
        plan = FitPlan(
            sizes=context.sizes_at(effort),
            tokens=fit_tokens(machine, effort, context.lengths, context.abilities, fit_effort),
            batch=batch,
            layout=layout(batch),
            steps=config.steps or (steps if effort >= FULL_EFFORT else 0),
            short_layout=short_layout,
            short_steps=(config.steps or short_steps) if short_layout else 0,
            sampled_steps=config.steps or short_steps,
            has_average=context.is_legacy or effort >= FULL_EFFORT,
        )
        if packaged is not None and effort >= PROMPTS_EFFORT:
            # Spare time pays for about this many on-policy steps even if none are planned.
            plan = _with_prompts(plan, config.steps or steps, short_run.batch["general"], packaged)
        if short_layout is None:
            return _timed(config, context, plan, has_second=effort >= SECOND_ROUND_EFFORT)
        if budget is not None:
            plan = _with_smaller_fit(config, context, plan, budget)
        return _timed(config, context, plan)

    plan = largest_plan(plan_for, budget)
    if budget is not None and short_layout is not None:
        plan = _with_shorter_run(config, context, plan, budget)
    elif budget is not None and not plan.seconds[SECOND_FIT.key]:
        plan = _with_larger_fit(config, context, plan, budget)
    return plan if config.ifeval is None else _with_extra_benchmarks(context, plan)


def revised_plan(config: RecoverConfig, context: Context, old: FitPlan, spent_s: float) -> FitPlan:
    """Plan the runs and the benchmarks for other hardware, and keep the fits' and tests' rows."""
    workspace = context.workspace
    new = make_plan(config, context, spent_s)
    sizes = old.sizes
    if not workspace.config_file("benchmarks").exists():
        ifeval = {key: getattr(new.sizes, key) for key in ("ifeval_prompts", "ifeval_tokens")}
        sizes = replace(sizes, **ifeval)
    if not workspace.has_finished(RUN):
        workspace.forget(RUN)
    elif new.layout is None:  # Its model remains a candidate.
        new = replace(new, batch=old.batch, layout=old.layout)
    if not workspace.has_finished(SHORT_RUN_NAME):
        workspace.forget(SHORT_RUN_NAME)
    elif new.short_layout is None:  # The same, but no other fit can get such a run.
        new = replace(new, short_layout=old.short_layout, short_steps=0)
    if old.prompts and _has_chosen_prompts(workspace):
        # The first steps keep their order, and get new durations if the new plan has them.
        first = dict(takewhile(lambda item: item[0] != SECOND_FIT.key, old.seconds.items()))
        new = replace(new, prompts=old.prompts, seconds=first | new.seconds)
    return replace(new, sizes=sizes, tokens=old.tokens, has_average=old.has_average)


def fits_of(config: RecoverConfig, context: Context, plan: FitPlan) -> Fits:
    """Return the maker of the plan's fits."""
    return Fits(context=context, specialist=config.specialist, tokens=plan.tokens, rounds=ROUNDS)


def _on_policy_layout(
    config: RecoverConfig, context: Context, batch: BatchSizes, *, has_contexts: bool
) -> TrainingLayout | None:
    if config.method == "fit":
        return None
    tree = distillation_tree(config, context, batch)
    if has_contexts:
        tree["data"]["max_prompt_tokens"] = prompt_limit(context)
    try:
        return context.machine.training_layout(tree, step_lengths(context, batch), may_adapt=True)
    except ValueError:  # The fit needs far less memory, so it still runs.
        return None


def _has_chosen_prompts(workspace: Workspace) -> bool:
    """Return whether a run's rows depend on which general prompts there are."""
    decisions = (DECISION, "conversation-rows")  # The second is that of version 0.5.
    return any(map(workspace.has_decided, decisions)) or workspace.has_finished(RUN)


def _may_generate(config: RecoverConfig, context: Context) -> bool:
    is_wanted = context.machine.on_gpu and config.general is None and config.method != "fit"
    return is_wanted and not (context.is_legacy or _has_chosen_prompts(context.workspace))


def _with_prompts(plan: FitPlan, steps: int, short_rows: int, packaged: int) -> FitPlan:
    """Plan enough prompts for one pass of the longer run, unless the packaged ones nearly do."""
    wanted = steps * plan.batch.ordinary if plan.layout else 0
    if plan.short_layout is not None:  # Both runs then have rows in conversations.
        wanted = math.ceil(GIVEN_SHARE * max(wanted, plan.sampled_steps * short_rows))
    if wanted <= PROMPT_USES * packaged:
        return plan
    return replace(plan, prompts=min(wanted - packaged, MAX_RECORDS))


def _with_smaller_fit(
    config: RecoverConfig, context: Context, plan: FitPlan, budget: Budget
) -> FitPlan:
    """Cut the fit to its share of the budget. Up to there, its tokens help more than steps do."""
    fewest = MIN_TOKEN_SHARE * default_tokens(context.machine.student)
    fewest /= size_factor(context.abilities)
    while fits_of(config, context, plan).round_s(1) > FIT_SHARE * budget.total_s:
        if (tokens := int(plan.tokens / TOKEN_STEP)) < fewest:
            break
        plan = replace(plan, tokens=tokens)
    return plan


def _with_larger_fit(
    config: RecoverConfig, context: Context, plan: FitPlan, budget: Budget
) -> FitPlan:
    """Spend the time that is too short for a second round on more tokens for the first."""
    max_tokens = fit_tokens(context.machine, math.inf, abilities=context.abilities)
    while True:
        larger = _timed(config, context, replace(plan, tokens=math.ceil(TOKEN_STEP * plan.tokens)))
        if larger.tokens > max_tokens or not budget.allows(larger):
            return plan
        plan = larger


def _with_shorter_run(
    config: RecoverConfig, context: Context, plan: FitPlan, budget: Budget
) -> FitPlan:
    """Sample fewer rows for the short run, and then shorten it, until the plan fits."""
    while plan.sampled_steps > MIN_SAMPLED_STEPS:
        if budget.free_s(plan) >= 0 and budget.tolerance(plan.untested_s) >= TOLERATED_SLOWDOWN:
            break
        fewer = max(MIN_SAMPLED_STEPS, int(0.8 * plan.sampled_steps))
        plan = _timed(config, context, replace(plan, sampled_steps=fewer))
    while config.steps is None and budget.free_s(plan) < 0 and plan.short_steps > MIN_SHORT_STEPS:
        plan = _timed(config, context, replace(plan, short_steps=plan.short_steps - 4))
    return plan


def _with_extra_benchmarks(context: Context, plan: FitPlan) -> FitPlan:
    """Add the time of the IF-Eval prompts that the user asked for, which is outside the budget."""
    extra_s = Comparison(replace(context, sizes=plan.sizes)).benchmarks_s(plan.tested_models)
    seconds = plan.seconds | {TEST.key: plan.seconds[TEST.key] + extra_s}
    return replace(plan, seconds=seconds, extra_s=extra_s)


def _mixed_steps(config: RecoverConfig, context: Context, plan: FitPlan) -> list[Step]:
    """Model the phases of mixed use. Those that nobody asked for give way to a short budget."""
    steps = MixedPlan(context).steps() if plan.short_layout else []
    if config.asks_for_teaching:
        return steps
    return [step.taking(step.seconds if plan.has_average else 0.0, least_s=0) for step in steps]


def _timed(
    config: RecoverConfig, context: Context, plan: FitPlan, *, has_second: bool = False
) -> FitPlan:
    """Model the duration of each step."""
    context = replace(context, sizes=plan.sizes)
    machine = context.machine
    comparison = Comparison(context)
    fits = fits_of(config, context, plan)
    one_model_s = comparison.measure_s(1, "validation")
    training_s = machine.run_s(plan.layout, plan.steps) if plan.layout and plan.steps else 0.0
    least_s = math.inf if config.steps else 0.0
    short_run = SHORT_RUN
    fixed_s = 0.0
    if (layout := plan.short_layout) is not None:
        shortest_s = machine.run_s(layout, config.steps or MIN_SHORT_STEPS)
        short_run = SHORT_RUN.taking(machine.run_s(layout, plan.short_steps), least_s=shortest_s)
        fixed_s = ConversationRun(context, config.specialist, plan.sampled_steps).answers_s()
    single_s = [comparison.answers_s(), machine.merge_s if plan.has_average else MERGE_S]
    single_s.append(0.0 if plan.prompts else fixed_s)
    # The fit's answers take every engine. The others run in pairs, except on local GPUs.
    at_once = 1 if machine.on_gpu and not config.slurm else min(2, machine.workers)
    validated = plan.tested_models + (layout is not None and not plan.prompts)
    validation = VALIDATE_FIRST_FIT.taking(
        comparison.measure_s(validated, "validation", with_base=True)
    )
    first_models = [short_run, validation]
    if plan.prompts:
        thought_tokens = context.lengths.general.usual
        prompts_s = sampling_s(machine, plan.prompts, context.general.prefix_tokens, thought_tokens)
        first_models = [
            validation,
            SAMPLE_PROMPTS.taking(prompts_s),
            SAMPLE_FIXED.taking(fixed_s),
            short_run,
            VALIDATE_FIRST_RUN.taking((layout is not None) * one_model_s),
        ]
    steps = [
        PREPARE.taking(max(*single_s, fits.answers_s() + sum(single_s) / at_once)),
        FIRST_FIT.taking(fits.round_s(1)),
        *first_models,
        SECOND_FIT.taking(has_second * fits.round_s(2), least_s=0),
        VALIDATE_SECOND_FIT.taking(has_second * one_model_s, least_s=0),
        REFIT,
        VALIDATE_REFIT,
        SHORT_RUN_AGAIN,
        VALIDATE_SHORT_RUN,
        DISTILL.taking(training_s, least_s=least_s),
        VALIDATE_DISTILLED.taking(bool(training_s) * one_model_s, least_s=least_s),
        *_mixed_steps(config, context, plan),
        BLEND,
        VALIDATE_BLENDS,
        final_step(context, plan.tested_models, with_benchmarks=config.ifeval is None),
    ]
    return plan.timed(steps)
