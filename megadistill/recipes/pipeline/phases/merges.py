"""The models that a pipeline makes without training: the weight average and the fit."""

from collections.abc import Generator
from contextlib import nullcontext
from pathlib import Path

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.fit.summary import read_summary
from megadistill.recipes.pipeline.choosing.candidates import Model
from megadistill.recipes.pipeline.hardware.machine import shard_maker
from megadistill.recipes.pipeline.phases.fits import fit_stage
from megadistill.recipes.pipeline.phases.work import Work, errors_as_stage_failure
from megadistill.recipes.pipeline.presets import cannot_fit
from megadistill.recipes.pipeline.report.texts import NOT_MERGED, fit_caveats, fit_choice
from megadistill.recipes.pipeline.scores.findings import Choice
from megadistill.recipes.pipeline.sizing.plan import FIT
from megadistill.recipes.pipeline.stages import averages
from megadistill.recipes.scheduler.phases import Phase


def merge_stages(work: Work) -> list[ShardedStage]:
    """Create the stage that writes the average, or that checks whether a fit is possible."""
    config = work.workspace.config
    plan = work.plan
    if not isinstance(config, RecoverConfig):
        return []
    make = shard_maker(work.context.machine)
    if plan.average_share is not None:
        target = Path(_average(work, plan.average_share).path)
        arguments = averages.AverageArguments(
            first=config.specialist, second=config.base, share=plan.average_share, target=target
        )
        shard = make(target.name, averages.average, arguments)
        return [work.workspace.stage("averages", [shard], concurrency=1)]
    if plan.start != "fit":
        return []
    pair = averages.PairArguments(first=config.specialist, second=config.base)
    shard = make("check", averages.check_pair, pair)
    return [work.workspace.stage("check-weights", [shard], concurrency=1)]


def make_start(work: Work, given: Model) -> Generator[Phase, None, Model]:
    """Add the planned merges of `given` and the base model, and return the run's start."""
    plan = work.plan
    for stage in merge_stages(work):
        if problem := averages.problem_of(stage.outputs[0]):
            if not (plan.runs or work.models):
                raise cannot_fit(problem) if work.preset.needs_fit else _no_model(problem)
            work.warn(f"{NOT_MERGED} {problem}")
            return given
    if work.preset.start == "fit" and plan.start != "fit":
        work.choices.append(_no_fit(work))
    has_model = bool(work.models)
    if plan.average_share is not None:
        average = _average(work, plan.average_share)
        work.models = {Path(average.path).name: average} | work.models
        if plan.start == "average":
            return average
    if plan.start != "fit":
        return given
    with errors_as_stage_failure(FIT) if has_model else nullcontext():
        stage = fit_stage(work.mixture, given.path, plan.fit_tokens)
    yield from work.timeline.phase(FIT, "Fitting the two models", [stage], may_fail=has_model)
    summary = read_summary(stage.outputs[0])
    say(f"  The fit is in {summary.model}.")
    work.choices.append(fit_choice(summary, given.label))
    work.caveats += fit_caveats(summary)
    label = "Fit" if given.kind == "specialist" else "SFT + fit"
    fit = work.models["fit"] = Model(label, "fit", str(summary.model))
    if plan.split == "test":  # Only the last model is measured at first.
        work.fallbacks["fit"] = fit
    return fit


def _no_fit(work: Work) -> Choice:
    reason = "There was too little memory for it beside the run."
    if work.mixture.stage.sizes.recipe.thinking_rows:
        reason = "Training restores thoughts better if it starts from the specialist."
    return Choice(setting="Fit", value="None", reason=reason)


def _no_model(problem: str) -> ValueError:
    return ValueError(
        f"Training does not fit in memory, and the two models cannot be fitted. {problem} Check "
        "--base, or run the command again on hardware with more memory."
    )


def _average(work: Work, share: float) -> Model:
    path = work.workspace.models / f"average-{100 * share:g}"
    return Model(f"Weight average, {100 * share:g}% specialist", "average", str(path), share)
