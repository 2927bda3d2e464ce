"""Makes a pipeline's plan. docs/recipes.md summarizes the rules for users.

A budget picks the largest size that fits. The runs then get the time that is left.
"""

import math
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.recipes.pipeline.hardware.defaults import DEFAULT_SIZE, MAX_STRETCH, SIZES
from megadistill.recipes.pipeline.hardware.machine import TrainingLayout
from megadistill.recipes.pipeline.hardware.sites import PLAN, has_moved_since, note_site
from megadistill.recipes.pipeline.mixture.composition import DOMAIN, Composition
from megadistill.recipes.pipeline.mixture.hinted.amounts import HintedAmounts
from megadistill.recipes.pipeline.mixture.run import CYCLE, MixtureRun, RunStyle
from megadistill.recipes.pipeline.mixture.sizes import (
    MixtureSizes,
    composition_for,
    context_tokens,
    contexts_per_step,
)
from megadistill.recipes.pipeline.plain_runs import settings as plain_runs
from megadistill.recipes.pipeline.presets import PlainMethod, Preset, Start
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.budget import DELIVERY_S
from megadistill.recipes.pipeline.sizing.durations import with_durations
from megadistill.recipes.pipeline.sizing.fit_sizes import fit_tokens, with_long_rows
from megadistill.recipes.pipeline.sizing.plan import (
    ASK_SPECIALIST,
    FIT,
    MIN_STEPS,
    REWRITE,
    SAMPLE,
    Plan,
    RunPlan,
    train_key,
)

MIN_DEFAULT_STEPS = 80
"""The fewest steps of the default size, which very long rows would otherwise not reach."""
MAX_CONTEXTS = 16_384
"""The maximum size of a mixture, which one process must hold. A longer run repeats it."""
SAMPLING_STAGES = ("domain-answers", "mixed-rewrites", "mixture")
"""The stages whose work would be lost if the mixture's size changed."""
NAMED_MARGIN = 1.2
"""The margin on the budget that a warning names, which also pays for probes and their prompts."""
BASELINE_SHARE = 0.5
"""The specialist's share of the weight average that the report compares a recovery with."""


def current_plan(context: Context, preset: Preset, spent_s: float) -> Plan:
    """Return the stored plan. Make it if there is none, and lay it out again on new hardware."""
    workspace = context.workspace
    stored = workspace.decision(PLAN, Plan)
    if stored is None:
        plan = make_plan(context, preset, spent_s)
    elif has_moved_since(workspace, PLAN):
        plan = moved_plan(context, preset, stored, spent_s)
    else:
        return stored
    workspace.store(PLAN, plan)
    note_site(workspace, PLAN)
    return plan


def make_plan(context: Context, preset: Preset, spent_s: float = 0.0) -> Plan:
    """Plan the largest size within the budget. Raises `ValueError` if no model can be made."""
    plan = _Planner(context, preset).within_budget(spent_s)
    if not plan.runs and preset.start == "fit" and not preset.needs_fit:
        with suppress(ValueError):  # Adapters on the specialist need no copy of it as a teacher.
            return _Planner(context, replace(preset, start="given")).within_budget(spent_s)
    return plan


def moved_plan(context: Context, preset: Preset, old: Plan, spent_s: float) -> Plan:
    """Adapt a plan to other hardware. Its measurements stay the same, to remain comparable.

    Once rows have been sampled for a run, only its layout changes.
    """
    workspace = context.workspace
    finished = {name: run for name, run in old.runs.items() if workspace.has_finished(name)}
    has_rows = any(map(workspace.has_output, SAMPLING_STAGES)) and not old.is_only_fit
    if has_rows or any(map(workspace.has_begun, old.runs)):
        try:
            new = _Planner(replace(context, sizes=old.sizes), preset, old).of_size(old.size)
        except ValueError:
            if len(finished) < len(old.runs):
                raise
            new = old
        runs = finished | new.runs  # A plain run samples nothing, so its batch follows the GPUs.
        for name in new.runs.keys() & old.runs.keys() - set(preset.plain):
            runs[name] = replace(old.runs[name], layout=new.runs[name].layout)
        plan = replace(
            old,
            mixture=old.mixture or new.mixture,
            runs=runs,
            start=old.start if runs else new.start,
            left_out=tuple(name for name in new.left_out if name not in finished),
            memory_problem=new.memory_problem,
        )
    else:
        new = make_plan(context, preset, spent_s)
        sizes = replace(old.sizes, relative_speed=new.sizes.relative_speed)
        keeps_rows = old.is_only_fit and new.is_only_fit
        plan = old if keeps_rows else replace(new, sizes=sizes, split=old.split)
    done = [train_key(name) for name in finished]
    done += [ASK_SPECIALIST, REWRITE, SAMPLE] if workspace.has_output("measure") else []
    if workspace.has_output("fit"):
        done.append(FIT)
    else:
        plan = replace(plan, fit_tokens=min(plan.fit_tokens, new.fit_tokens))
    plan = with_durations(plan, context, preset)
    # The timeline compares these with the time that they took on the old hardware.
    return replace(plan, seconds=plan.seconds | {key: old.seconds[key] for key in done})


@dataclass(frozen=True)
class _Planner:
    """Plans each size, with the layouts that fit in memory."""

    context: Context
    preset: Preset
    old: Plan | None = None
    """The plan whose start and composition are kept."""
    _layouts: dict[RunStyle | tuple[str, int], TrainingLayout] = field(default_factory=dict)
    """A cache of layouts, keyed by `RunStyle`, or for SFT and RAFT by method and batch size."""
    _problems: dict[RunStyle, str] = field(default_factory=dict)
    """For each `RunStyle` without a layout, the reason why none fits."""

    def within_budget(self, spent_s: float) -> Plan:
        """Plan the largest size that ends on time, or else the smallest."""
        if self._config.minutes is None:
            return self.of_size(DEFAULT_SIZE)
        reliable_s = 0.0
        for size in reversed(SIZES):
            plan = replace(self.of_size(size), reliable_s=reliable_s)
            needed_s = spent_s + plan.budgeted_s + DELIVERY_S
            if needed_s <= 60 * self._config.minutes:
                break
            if size == DEFAULT_SIZE and any(run.is_timed for run in plan.runs.values()):
                reliable_s = NAMED_MARGIN * needed_s
        return plan

    def of_size(self, size: str) -> Plan:
        context = self.context
        preset = self.preset
        scale = SIZES[size]
        runs = self._runs(scale)
        start = self._start(is_trained=preset.run in runs)
        tokens = fit_tokens(context.machine, scale, context.lengths)
        is_recovery = isinstance(self._config, RecoverConfig)
        share = preset.start_share
        wants_baseline = is_recovery and scale >= 1 and not preset.has_earlier_models
        if share is None and wants_baseline and (preset.run or preset.needs_fit):
            share = BASELINE_SHARE
        has_choice = (
            preset.has_earlier_models or share is not None or len(runs) + preset.needs_fit > 1
        )
        sizes_at = Context.sizes_at if is_recovery else plain_runs.sizes_at
        refined = runs["raft"].steps * runs["raft"].batch_size if preset.rewriter else 0
        plan = Plan(
            size=size,
            sizes=sizes_at(context, min(scale, math.sqrt(scale))),
            split="validation" if has_choice or scale >= 1 else "test",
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
        return "given" if self._composition.thinking_rows else "fit"

    def _mixture(self, run: RunPlan | None, tokens: int) -> MixtureSizes | None:
        """Plan enough rows for one pass of the run, and for a fit of this many tokens per model."""
        if run is None and not tokens:
            return None
        context = self.context
        composition = self._composition if run else composition_for(context, is_trained=False)
        own = context_tokens(context, composition)
        domain_size = tokens / own.pop(DOMAIN)
        size = tokens / sum(own.values())
        if run is not None:
            per_step = contexts_per_step(context)
            size = max(size, min(run.steps * per_step, MAX_CONTEXTS))
            most = math.inf if composition.learns_references else MAX_CONTEXTS
            domain_size = max(domain_size, min(run.max_steps * per_step, most))
        return MixtureSizes.planned(context, composition, math.ceil(size), math.ceil(domain_size))

    def _runs(self, scale: float) -> dict[str, RunPlan]:
        preset = self.preset
        runs: dict[str, RunPlan] = {
            method: self._plain_run(method, scale) for method in preset.plain
        }
        for name, way in preset.runs(self._config).items():
            try:
                runs[name] = self._mixture_run(RunStyle(is_camopd=preset.is_camopd, way=way), scale)
            except ValueError:  # The fit needs far less memory, so it still runs.
                if not (runs or preset.start in ("fit", "earlier")):
                    raise
                if name == preset.run:
                    break
        return runs

    def _plain_run(self, method: PlainMethod, scale: float) -> RunPlan:
        batch_size, steps = plain_runs.size_of(method, self.context, max(scale, 1))
        if (key := (method, batch_size)) not in self._layouts:
            self._layouts[key] = plain_runs.layout(method, self.context, batch_size)
        given = self._config.steps
        return RunPlan(
            layout=self._layouts[key],
            steps=given or min(steps, max(MIN_STEPS, math.ceil(scale * steps))),
            max_steps=given or min(steps, max(MIN_STEPS, math.ceil(MAX_STRETCH * scale * steps))),
            is_timed=given is None and self._config.minutes is not None,
            batch_size=batch_size,
        )

    def _mixture_run(self, style: RunStyle, scale: float) -> RunPlan:
        given = self._config.steps
        if for_tasks := HintedAmounts(self.context).config.steps:
            # These steps must not cut short the learning of the domain.
            learns_domain = self._composition.learns_references and not self.preset.plain
            for_domain = learns_domain * self._mixture_steps(max(scale, 1))
            given = max(for_tasks, (0 if self.preset.plain else given) or for_domain)
        is_timed = given is None and self._config.minutes is not None
        cycle = CYCLE if style.alternates else 1  # Its last step is the domain's.
        steps, max_steps = (
            cycle * math.ceil((given or self._mixture_steps(stretch * scale)) / cycle)
            for stretch in (1, MAX_STRETCH if is_timed else 1)
        )
        layout = self._layout(style)
        return RunPlan(
            layout=layout, steps=steps, max_steps=max_steps, is_timed=is_timed, style=style
        )

    def _mixture_steps(self, scale: float) -> int:
        context = self.context
        composition = self._composition
        defaults = context.machine.defaults
        step_tokens = sum(context_tokens(context, composition).values())
        steps = scale * max(defaults.training_tokens / step_tokens, MIN_DEFAULT_STEPS)
        if self.preset.is_camopd:
            steps = scale * defaults.camopd_steps
        if composition.learns_references:
            batch = composition.domain_rows * contexts_per_step(context)
            wanted = min(scale, 1) * plain_runs.mixture_steps(context, batch, max(scale, 1))
            # After a plain run, only mixed use is left to learn.
            steps = min(wanted, steps) if self.preset.plain else wanted
        return max(MIN_STEPS, round(steps))

    def _layout(self, style: RunStyle) -> TrainingLayout:
        if style in self._problems:
            raise ValueError(self._problems[style])
        if style not in self._layouts:
            start = self.old.start if self.old else self._start(is_trained=True)
            is_teacher = start == "given" and not self.preset.plain
            run = MixtureRun(self.context, self._composition, style)
            try:
                self._layouts[style] = run.layout(starts_from_teacher=is_teacher)
            except ValueError as error:
                self._problems[style] = str(error)
                raise
        return self._layouts[style]

    @cached_property
    def _composition(self) -> Composition:
        return (
            self.old.mixture.recipe
            if self.old and self.old.mixture
            else composition_for(self.context)
        )

    @property
    def _config(self) -> PipelineConfig:
        return self.context.workspace.config
