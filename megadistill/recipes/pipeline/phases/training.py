"""Runs a pipeline's training: sets the learning rate and deadline, and collects the best steps.

A run ranks its steps by their validation loss, a weighted sum of each part's held-out loss.
"""

import math
from collections.abc import Generator, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megadistill.config import resolve_path
from megadistill.config.loading import apply_overrides
from megadistill.launch.run_result import RunResult, Validation
from megadistill.launch.rundir import step_of
from megadistill.launch.workflow.run_stage import Gang
from megadistill.recipes.pipeline.choosing.candidates import Model
from megadistill.recipes.pipeline.mixture.composition import DOMAIN, HINTED, MIXED
from megadistill.recipes.pipeline.mixture.hinted.amounts import HintedAmounts
from megadistill.recipes.pipeline.mixture.run import CYCLE, MixtureRun
from megadistill.recipes.pipeline.phases.work import Work
from megadistill.recipes.pipeline.report.texts import run_choices
from megadistill.recipes.pipeline.scores.findings import CandidateKind
from megadistill.recipes.pipeline.sizing.budget import planned_minutes
from megadistill.recipes.pipeline.sizing.durations import KEPT_PER_RUN, run_s
from megadistill.recipes.pipeline.sizing.learning_rates import distillation_rate, learning_rate
from megadistill.recipes.pipeline.sizing.plan import MIN_STEPS, RunPlan, train_key
from megadistill.recipes.pipeline.stages.run_configs import (
    drop_checkpoints,
    has_improved,
    inherited_models,
    training_stage,
)
from megadistill.recipes.scheduler.phases import RESUME, Phase

VALIDATIONS = 8
"""The number of validations in a run without a deadline."""
PATIENCE = 5
"""The number of validations without improvement after which a run stops.

It is high because the loss often falls again once the learning rate has decayed.
"""
CHECKPOINT_S = 600.0
"""The modeled time between two checkpoints."""
WAYS = {"fixed": "", "on_policy": " with on-policy mixed use", "camopd": " with CaMOPD's mixed use"}


@dataclass(frozen=True, slots=True)
class Deadline:
    """The minutes that a run was first given, and the pipeline's budget at that time."""

    minutes: float
    budget: float


def train_on_mixture(work: Work, name: str, start: Model) -> Generator[Phase]:
    """Train `start` on the mixture, and add the run's best steps to the candidates."""
    context = work.context
    files = work.mixture.files()
    composition = work.mixture.stage.sizes.recipe
    if name != work.preset.run and MIXED not in files.training:  # It would repeat the first run.
        return
    plan = _as_sampled(work, work.plan.runs[name], start)
    # CaMOPD has the paper's constant learning rate.
    optimizer: dict[str, Any] = {"decay": "constant" if plan.style.is_camopd else "linear"}
    kind: CandidateKind
    if composition.learns_references:
        label = "Specialized"
        kind = "mixed" if MIXED in files.training else "specialized"
        rate = learning_rate(context.machine, plan.layout, on_mixture=True)
    else:
        label = "CaMOPD" if plan.style.is_camopd else "Distilled"
        kind = "checkpoint"
        teaches = bool(files.training.keys() & HINTED)
        is_close = plan.style.is_camopd or start.kind not in ("specialist", "average")
        rate = distillation_rate(context.machine, plan.layout, teaches=teaches, is_close=is_close)
    tree = MixtureRun(context, composition, plan.style).tree(files.training, files.heldout)
    rate = HintedAmounts(context).config.learning_rate or rate
    tree |= {"student": {"path": start.path}, "optimizer": {"lr": rate, **optimizer}}
    comment = f"Training on the mixture. It starts from: {start.label}."
    run = run_stage(work, name, plan, tree, comment)
    label += WAYS[plan.style.way]
    yield from train(work, run, label, kind, start)


def _as_sampled(work: Work, plan: RunPlan, start: Model) -> RunPlan:
    """Take the engines away from a run that samples nothing, as after failed mixed-use rows."""
    if MIXED not in work.mixture.files().training:
        plan = replace(plan, style=replace(plan.style, way="fixed"))
    if plan.style.samples or not plan.layout.has_engines:
        return plan
    run = MixtureRun(work.context, work.mixture.stage.sizes.recipe, plan.style)
    return replace(plan, layout=run.layout(starts_from_teacher=start.kind == "specialist"))


def run_stage(work: Work, name: str, plan: RunPlan, tree: dict[str, Any], comment: str) -> Gang:
    """Add the planned length to a run's config, and return its stage."""
    config = work.workspace.config
    is_given = config.steps or HintedAmounts(work.context).config.steps
    warmup = 0 if plan.style.is_camopd else max(2, plan.steps // 20)
    settings = {
        "name": name,
        "steps": plan.max_steps,
        "optimizer.warmup_steps": min(warmup, plan.max_steps - 1),
        # A run that alternates its branches is validated after a domain step.
        "evaluate.every": CYCLE * math.ceil(plan.steps / VALIDATIONS / CYCLE),
        "evaluate.best.patience": None if is_given else PATIENCE,
        "checkpoint.every": max(10, round(CHECKPOINT_S / plan.layout.step_s)),
    }
    if plan.is_timed:
        settings |= _time_limits(work, name)
    return training_stage(work.workspace, apply_overrides(tree, settings), plan.layout, comment)


def train(work: Work, run: Gang, label: str, kind: CandidateKind, start: Model) -> Generator[Phase]:
    """Run the training, and add its best steps to the candidates, with the best one last.

    If the run fails, the steps that it has kept still count. Raises `ValueError` if there is no
    model at all.
    """
    title = "Training" if run.name == work.preset.run else f"Training ({run.name})"
    with work.continuing_after_failure():
        yield from work.timeline.phase(train_key(run.name), title, [run], may_fail=True)
    result = run.run.read_result() or RunResult()
    if run.is_done:
        student = run.config.student.path
        origin = start.label if student == start.path else student
        work.choices += run_choices(run.config, result, origin)
        if run.config.minutes is None:  # Otherwise, a larger budget continues from the last one.
            drop_checkpoints(run)
    for path in run.run.step_exports():
        step = step_of(path)
        earlier = Model(f"{label}, as exported at step {step}", kind, str(path))
        work.fallbacks[f"{run.name}-export-{step}"] = earlier
    start = _add_inherited(work, run.name, label, kind) or start
    if not (paths := _exports(run, result)):
        is_asked = work.preset.start == "average"  # Otherwise, an average alone is no result.
        if not any(is_asked or model.kind != "average" for model in work.models.values()):
            raise ValueError(f"{work.failures[-1]}\n{RESUME}")
        return
    models = work.models
    if not has_improved(result):
        work.warn(f"No step of the run `{run.name}` had a lower validation loss than its start.")
        models = work.fallbacks if start in work.models.values() else models
    for step, path in reversed(paths.items()):
        models[f"{run.name}-step-{step}"] = Model(f"{label}, step {step}", kind, str(path))


def _add_inherited(work: Work, name: str, label: str, kind: CandidateKind) -> Model | None:
    """Add the run's results on earlier hardware, and return the one from which it has continued."""
    model = None
    for number, path in enumerate(inherited_models(work.workspace, name), start=1):
        model = Model(f"{label}, before move {number}", kind, str(path))
        work.models[f"{name}-earlier-{number}"] = model
        if work.plan.split == "test":  # Only the last model is measured at first.
            work.fallbacks[f"{name}-before-move-{number}"] = model
    return model


def _exports(run: Gang, result: RunResult) -> dict[int, Path]:
    """Return the models of a run that are worth measuring, by step and starting with the best."""
    best = run.config.evaluate.best
    steps = best_steps(result, best.metrics if best else ())
    paths = {one.step: path for one in steps if (path := run.run.path / str(one.path)).exists()}
    if paths or not run.is_done:
        return paths
    # The user has removed `evaluate.best`, or no validation loss was finite.
    export = run.config.checkpoint.export_dir
    last = result.export_step or run.config.steps
    return {last: Path(resolve_path(export)) if export else run.run.export}


def best_steps(result: RunResult, metrics: Iterable[str]) -> list[Validation]:
    """Return the best step overall, and the one with the lowest domain loss among the rest."""
    losses = [key for key in metrics if key.startswith(f"{DOMAIN}/")]
    kept = result.kept
    others = sorted(kept[1:], key=lambda one: sum(one.metrics.get(key, 0) for key in losses))
    return [*kept[:1], *others][:KEPT_PER_RUN]


def _time_limits(work: Work, name: str) -> dict[str, Any]:
    """Return a run's `minutes` and `steps`.

    It gets the time that the other phases do not need. If a rerun raises the budget, the added
    minutes go to the last run.
    """
    timeline = work.timeline
    plan = work.plan.runs[name]
    budget = work.workspace.config.minutes
    assert budget is not None
    shortest_s = timeline.slowdown * run_s(work.context.machine, plan, min(MIN_STEPS, plan.steps))
    work.warn_if_late(shortest_s + timeline.untimed_s(train_key(name)))
    deadline = Deadline(round(max(shortest_s, timeline.time_for(name)) / 60, 2), budget)
    first = work.workspace.decided(f"{name}-deadline", Deadline, lambda: deadline)
    added = budget - first.budget if name == list(work.plan.runs)[-1] else 0.0
    # The budget may have grown both before and after the run began.
    growth = first.budget / planned_minutes(work.workspace) * (1 + added / first.minutes)
    steps = math.ceil(growth * plan.max_steps)
    return {"minutes": round(first.minutes + added, 2), "steps": steps}
