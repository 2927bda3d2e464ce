"""Makes a pipeline's plan. docs/reference/pipeline-rules.md summarizes the rules for users.

A budget scales the measurements and the fit by its ratio to the default plan's duration. The runs
get the time that is left.
"""

import math
from bisect import bisect_left
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

from megadistill.config.mixed_use import Way
from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.pipelines.mixed_use.plan import MixedPlan
from megadistill.pipelines.mixture.recipe import DOMAIN, NOT_FITTED, Recipe
from megadistill.pipelines.mixture.run import CYCLE, FIXED_WARMUP, MixtureRun, RunStyle
from megadistill.pipelines.mixture.sizes import (
    MixtureSizes,
    batch_share,
    contexts_per_step,
    recipe_for,
    row_lengths,
)
from megadistill.pipelines.plan.budget import DELIVERY_S
from megadistill.pipelines.plan.defaults import MAX_STRETCH
from megadistill.pipelines.plan.durations import with_durations
from megadistill.pipelines.plan.fit_sizes import fit_tokens, with_long_rows
from megadistill.pipelines.plan.machine import TrainingLayout
from megadistill.pipelines.plan.plan import (
    ASK_SPECIALIST,
    FIT,
    MIN_STEPS,
    REWRITE,
    SAMPLE,
    Plan,
    RunPlan,
    train_key,
)
from megadistill.pipelines.plan.replanning import PLAN, has_moved_since, note_site
from megadistill.pipelines.presets import Preset, Start
from megadistill.pipelines.specialize import runs as plain_runs
from megadistill.pipelines.workspace.context import Context
from megadistill.pipelines.workspace.directory import Workspace

SCALES = (1 / 8, 32.0)
"""The range of the factor by which a budget scales the default amount of work."""
SCALE_STEP = 0.8
"""The factor by which the scale is lowered until the shortest runs end on time."""
VALIDATION_SCALE = 0.75
"""Below this scale, only the run's best step is measured, and only on the test rows."""
MEASURED_SHARE = 0.5
"""If a run has a deadline, the measurements' scale is at most this share of max(scale, 1)."""
MAX_CONTEXTS = 16_384
"""The maximum size of a mixture, which one process must hold. A longer run repeats it."""
SAMPLING_STAGES = ("domain-answers", "mixed-rewrites", "mixture")
"""The stages whose work would be lost if the mixture's size changed."""
TASKS_SHARE = 0.6
"""The specialist's share of the weight average from which mixed use is learned without a fit."""
BASELINE_SHARE = 0.5
"""The specialist's share of the weight average that the report compares a recovery with."""


def current_plan(context: Context, preset: Preset, spent_s: float) -> Plan:
    """Return the stored plan. Make it if there is none, and revise it if the hardware changed."""
    workspace = context.workspace
    stored = workspace.decision(PLAN, Plan)
    if stored is None:
        plan = make_plan(context, preset, spent_s)
    elif has_moved_since(workspace, PLAN):
        plan = revised_plan(context, preset, stored, spent_s)
    else:
        return stored
    workspace.store(PLAN, plan)
    note_site(workspace, PLAN)
    return plan


def make_plan(context: Context, preset: Preset, spent_s: float = 0.0) -> Plan:
    """Plan the most work that fits in the budget. Raises `ValueError` if no model can be made."""
    plan = _Planner(context, preset).plan(spent_s)
    if not plan.runs and preset.start == "fit" and not preset.needs_fit:
        with suppress(ValueError):  # Adapters on the specialist need no copy of it as a teacher.
            return _Planner(context, replace(preset, start="given")).plan(spent_s)
    return plan


def revised_plan(context: Context, preset: Preset, old: Plan, spent_s: float) -> Plan:
    """Plan the unfinished runs for other hardware, and keep what finished work depends on."""
    workspace = context.workspace
    context = _at_speed(context, old.sizes.relative_speed or context.machine.relative_speed)
    if begun := [name for name in preset.runs(workspace.config) if workspace.has_begun(name)]:
        # A run can resume only with the same batch. With other adapters, it starts again anyway.
        plan = _revised(context, preset, old, spent_s)
        if any(workspace.has_finished(name) or _may_resume(name, old, plan) for name in begun):
            return plan
    return _revised(_at_speed(context, _usable_speed(context, preset, old)), preset, old, spent_s)


def _at_speed(context: Context, speed: float | None) -> Context:
    return replace(context, sizes=replace(context.sizes, relative_speed=speed))


def _may_resume(name: str, *plans: Plan) -> bool:
    """Return whether all plans that have this run give it the same adapters, or none."""
    layouts = [plan.runs[name].layout for plan in plans if name in plan.runs]
    adapters = [layout.overrides.get("student.lora") for layout in layouts]
    return all(one == adapters[0] for one in adapters)


def _usable_speed(context: Context, preset: Preset, old: Plan) -> float | None:
    """Return the new GPUs' speed, or less if the sampled rows would then last for fewer steps."""
    before, speed = context.sizes.relative_speed, context.machine.relative_speed
    if not (before and speed and old.mixture and _has_sampled(context.workspace)):
        return speed or before
    run = old.runs.get(preset.run or "")
    most = MAX_STRETCH * old.mixture.size / (run or context.machine.defaults).steps
    while speed > before and contexts_per_step(_at_speed(context, speed)) > most:
        speed /= 2
    return speed


def _has_sampled(workspace: Workspace) -> bool:
    return any(workspace.has_output(stage) for stage in SAMPLING_STAGES)


def _revised(context: Context, preset: Preset, old: Plan, spent_s: float) -> Plan:
    """Revise a plan for the batch that the context's sizes determine."""
    workspace = context.workspace
    speed = context.sizes.relative_speed
    finished = {name: run for name, run in old.runs.items() if workspace.has_finished(name)}
    try:
        new = _Planner(context, preset, old).plan(spent_s)
    except ValueError:
        if len(finished) < len(old.runs):
            raise
        new = old
    sizes = replace(old.sizes, relative_speed=speed)
    if not workspace.config_file("benchmarks").exists():
        ifeval = {key: getattr(new.sizes, key) for key in ("ifeval_prompts", "ifeval_tokens")}
        sizes = replace(sizes, **ifeval)
    is_resized = speed != old.sizes.relative_speed and not _has_sampled(workspace)
    lacks_parts = not old.runs and _lacks_parts(old.mixture, context)
    if preset.run in new.runs and not finished and (is_resized or lacks_parts):
        fresh = make_plan(context, preset, spent_s)
        share = (fresh if fresh.start == "average" else old).average_share
        plan = replace(fresh, sizes=sizes, split=old.split, average_share=share)
        return with_durations(plan, context, preset)
    runs = finished | new.runs
    done = [train_key(name) for name in finished]
    done += [ASK_SPECIALIST, REWRITE, SAMPLE] if workspace.has_output("measure") else []
    done += [FIT] if workspace.has_output("fit") else []
    most_tokens = max(new.fit_tokens, fit_tokens(context.machine, SCALES[1], context.lengths))
    plan = replace(
        old,
        sizes=sizes,
        mixture=old.mixture or new.mixture,
        start=old.start if runs else new.start,
        fit_tokens=old.fit_tokens if FIT in done else min(old.fit_tokens, most_tokens),
        runs=runs,
        left_out=tuple(name for name in new.left_out if name not in finished),
        memory_problem=new.memory_problem,
    )
    plan = with_durations(plan, context, preset)
    # The timeline compares these with the time that they took on the old hardware.
    return replace(plan, seconds=plan.seconds | {key: old.seconds[key] for key in done})


def _lacks_parts(mixture: MixtureSizes | None, context: Context) -> bool:
    """Return whether a mixture was sampled only for a fit, and a run needs more kinds of rows."""
    return mixture is not None and mixture.recipe.rows.keys() < recipe_for(context).rows.keys()


@dataclass(frozen=True)
class _Planner:
    """Finds the largest plan that fits in the budget and in memory."""

    context: Context
    preset: Preset
    old: Plan | None = None
    _layouts: dict[RunStyle | tuple[str, int], TrainingLayout] = field(default_factory=dict)
    """A cache of layouts, keyed by `RunStyle`, or for SFT and RAFT by method and batch size."""
    _problems: dict[RunStyle, str] = field(default_factory=dict)
    """For each `RunStyle` without a layout, the reason why none fits."""

    def plan(self, spent_s: float) -> Plan:
        runs = self._runs(1.0)
        start = self._start(is_trained=self.preset.run in runs)
        default = self._with_runs(runs, 1.0, start)
        if self._config.minutes is None:
            return default
        free_s = 60 * self._config.minutes - spent_s - DELIVERY_S
        # Without a run, only the fit and the measurements can use the time.
        scale = min(max(free_s / default.budgeted_s, SCALES[0]), SCALES[1]) if runs else SCALES[1]
        if start == "fit" and not self.preset.needs_fit and self._recipe.mixed_rows and scale < 1:
            start = "average"  # Skip the fit, because mixed use needs the time to train.
        plan = self._within(free_s, scale, start)
        while plan.budgeted_s > free_s and scale > SCALES[0]:  # Not all costs follow the scale.
            scale = max(SCALE_STEP * scale, SCALES[0])
            plan = self._within(free_s, scale, start)
        return plan

    def _within(self, free_s: float, scale: float, start: Start) -> Plan:
        """Give the timed runs as many steps as end within `free_s`."""
        runs = self._runs(scale)
        timed = {name: run for name, run in runs.items() if run.is_timed}

        def with_steps(steps: int) -> Plan:
            cut = {name: replace(run, steps=min(steps, run.steps)) for name, run in timed.items()}
            return self._with_runs(runs | cut, scale, start)

        options = range(MIN_STEPS + 1, max((run.steps for run in timed.values()), default=0) + 1)
        affordable = bisect_left(options, True, key=lambda n: with_steps(n).budgeted_s > free_s)
        return with_steps(MIN_STEPS + affordable)

    def _with_runs(self, runs: dict[str, RunPlan], scale: float, start: Start) -> Plan:
        """Build a whole plan around these runs, with the other phases sized by `scale`."""
        context = self.context
        preset = self.preset
        is_recovery = isinstance(self._config, RecoverConfig)
        # Under a budget, a plain run needs the time more than the fit after it does.
        is_shared = any(runs[method].is_timed for method in preset.plain)
        tokens = fit_tokens(context.machine, scale / 2 if is_shared else scale, context.lengths)
        affords_validation = scale >= VALIDATION_SCALE
        if any(run.is_timed for run in runs.values()):
            scale = min(scale, MEASURED_SHARE * max(scale, 1))
        share = preset.start_share
        wants_baseline = is_recovery and scale >= 1 and not preset.has_earlier_models
        if share is None and wants_baseline and (preset.run or preset.needs_fit):
            share = BASELINE_SHARE
        has_choice = (
            preset.has_earlier_models or share is not None or len(runs) + preset.needs_fit > 1
        )
        if start == "average" and preset.start == "fit":  # It replaces the fit.
            share = TASKS_SHARE
        refined = runs["raft"].steps * runs["raft"].batch_size if preset.rewriter else 0
        plan = Plan(
            sizes=context.sizes_at(scale) if is_recovery else plain_runs.sizes_at(context, scale),
            split="validation" if has_choice or affords_validation else "test",
            mixture=self._mixture(runs.get(preset.run or ""), tokens * (start == "fit")),
            start=start,
            fit_tokens=with_long_rows(context, tokens, scale),
            average_share=share,
            refined_rows=min(refined, plain_runs.answered_count(context)),
            runs=runs,
            left_out=tuple(name for name in preset.runs(self._config) if name not in runs),
            memory_problem=next(reversed(self._problems.values()), ""),
        )
        return with_durations(plan, context, preset)

    def _start(self, *, is_trained: bool) -> Start:
        """Choose the run's start. Thinking is restored better from the specialist than a fit."""
        if self.preset.start != "fit" or self.preset.needs_fit or not is_trained:
            return self.preset.start
        return "given" if self._recipe.thinking_rows else "fit"

    def _mixture(self, run: RunPlan | None, tokens: int) -> MixtureSizes | None:
        """Plan enough rows for one pass of the run, and for a fit of this many tokens per model."""
        if run is None and not tokens:
            return None
        context = self.context
        recipe = self._recipe if run else recipe_for(context, is_trained=False)
        lengths = row_lengths(context, recipe)
        own = {
            part: rows
            * max(1, lengths[part].prompt - lengths[part].prefix + lengths[part].response)
            for part, rows in recipe.rows.items()
            if part not in NOT_FITTED
        }
        domain_size = tokens / own.pop(DOMAIN)
        size = tokens / sum(own.values())
        if run is not None:
            defaults = context.machine.defaults
            per_step = contexts_per_step(context)
            # In a specialization, general rows only prevent forgetting, so they may repeat.
            most = defaults.steps * defaults.contexts_per_step if recipe.learns_references else None
            size = max(size, min(run.steps * per_step, most or MAX_CONTEXTS))
            drawn = min(run.max_steps * per_step, math.inf if most else MAX_CONTEXTS)
            domain_size = max(domain_size, drawn)
        return MixtureSizes.planned(context, recipe, math.ceil(size), math.ceil(domain_size))

    def _runs(self, scale: float) -> dict[str, RunPlan]:
        """Plan each run at its full length, before the budget shortens it."""
        preset = self.preset
        runs: dict[str, RunPlan] = {}
        for method in preset.plain:
            batch_size, steps = plain_runs.size_of(method, self.context, max(scale, 1))
            if (key := (method, batch_size)) not in self._layouts:
                self._layouts[key] = plain_runs.layout(method, self.context, batch_size)
            run = self._run(self._layouts[key], self._config.steps, steps)
            runs[method] = replace(run, batch_size=batch_size)
        for name, way in preset.runs(self._config).items():
            try:
                runs[name] = self._mixture_run(name, way, scale)
            except ValueError:  # The fit needs far less memory, so it still runs.
                if not (runs or preset.start in ("fit", "earlier")):
                    raise
                if name == preset.run:
                    break
        return runs

    def _mixture_run(self, name: str, way: Way, scale: float) -> RunPlan:
        style = RunStyle(is_camopd=self.preset.is_camopd, way=way)
        layout = self._layout(style)
        is_wanted = scale >= 1 and not (
            style.is_camopd or way == "camopd" or self._recipe.learns_references
        )
        if self.old and name in self.old.runs:
            is_wanted = self.old.runs[name].style.turns_on_policy
        if is_wanted:
            with suppress(ValueError):  # Engines need memory too.
                sampling = replace(style, turns_on_policy=True)
                if (late := self._layout(sampling)).has_adapters == layout.has_adapters:
                    step_s = FIXED_WARMUP * layout.step_s + (1 - FIXED_WARMUP) * late.step_s
                    style = sampling
                    layout = replace(late, step_s=step_s)
        given = self._config.steps
        wanted = self._mixture_steps(scale)
        if for_tasks := MixedPlan(self.context).config.steps:
            # These steps must not cut short the learning of the domain.
            learns_domain = self._recipe.learns_references and not self.preset.plain
            given = max(for_tasks, (0 if self.preset.plain else given) or learns_domain * wanted)
        run = self._run(layout, given, wanted)
        cycle = CYCLE if style.is_camopd or way == "camopd" else 1  # Its last step is the domain's.
        steps = cycle * math.ceil(run.steps / cycle)
        return replace(run, steps=steps, max_steps=steps, style=style)

    def _mixture_steps(self, scale: float) -> int:
        context = self.context
        recipe = self._recipe
        defaults = context.machine.defaults
        if recipe.learns_references:
            batch = recipe.domain_rows * contexts_per_step(context)
            wanted = plain_runs.mixture_steps(context, batch, max(scale, 1))
            # After a plain run, only mixed use is left to learn.
            return min(wanted, defaults.steps) if self.preset.plain else wanted
        steps: float = defaults.camopd_steps if self.preset.is_camopd else defaults.steps
        # Thoughts give each step many more tokens to learn from.
        steps /= math.sqrt(1 + context.lengths.usual_thought / defaults.response_tokens)
        if scale != 1:  # The deadline ends the run earlier.
            steps *= MAX_STRETCH * scale / batch_share(context)
        if self.old and self.old.mixture:  # It may have been sampled for much smaller batches.
            steps = min(steps, MAX_STRETCH * self.old.mixture.size // contexts_per_step(context))
        return max(MIN_STEPS, round(steps))

    def _run(self, layout: TrainingLayout, given: int | None, steps: int) -> RunPlan:
        """Plan a run. A budget does not shorten one whose steps are `given`."""
        is_timed = given is None and self._config.minutes is not None
        steps = given or steps
        return RunPlan(layout=layout, steps=steps, max_steps=steps, is_timed=is_timed)

    def _layout(self, style: RunStyle) -> TrainingLayout:
        if style in self._problems:
            raise ValueError(self._problems[style])
        if style not in self._layouts:
            start = self.old.start if self.old else self._start(is_trained=True)
            is_teacher = start == "given" and not self.preset.plain
            run = MixtureRun(self.context, self._recipe, style)
            try:
                self._layouts[style] = run.layout(starts_from_teacher=is_teacher)
            except ValueError as error:
                self._problems[style] = str(error)
                raise
        return self._layouts[style]

    @cached_property
    def _recipe(self) -> Recipe:
        return (
            self.old.mixture.recipe if self.old and self.old.mixture else recipe_for(self.context)
        )

    @property
    def _config(self) -> PipelineConfig:
        return self.context.workspace.config
