"""The steps that `recover` and `specialize` share: sample, fit, train, validate and test.

Each choice is made from stored results, so running the program again repeats the choices and skips
the finished phases.
"""

from collections.abc import Generator
from dataclasses import replace

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.runtime.processes import say
from megadistill.recipes.pipeline.choosing.candidates import Candidates, Model, input_models
from megadistill.recipes.pipeline.choosing.comparison import Comparison
from megadistill.recipes.pipeline.choosing.ranking import Ranking
from megadistill.recipes.pipeline.mixture.hinted.texts import NOT_TRAINED
from megadistill.recipes.pipeline.phases import merges
from megadistill.recipes.pipeline.phases.final_test import final_test
from megadistill.recipes.pipeline.phases.plain_run import train_plain
from megadistill.recipes.pipeline.phases.training import train_on_mixture
from megadistill.recipes.pipeline.phases.work import Work
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.sizing.durations import input_comparison
from megadistill.recipes.pipeline.sizing.plan import ASK_SPECIALIST, REWRITE, SAMPLE, VALIDATE
from megadistill.recipes.scheduler.phases import RESUME, Phase, StageFailedError

FALLING_BACK = (
    "The models that were measured first are all rejected on the {} rows, so the other saved ones "
    "are measured on the validation rows."
)


def follow_path(work: Work, rule: type[Ranking]) -> Generator[Phase, None, Findings]:
    """Yield the phases of a planned pipeline, and return its findings."""
    # 1. Sample the training mixture, and measure the inputs. Their scores set the limits that a
    # new model must meet, and may show that there is nothing to recover.
    candidates = yield from _sample_and_measure_inputs(work, rule)

    if candidates.ranking.obstacle() is None:
        # 2. Fit and train. The fit and the best steps of each run become candidates.
        yield from _make_models(work)

        # 3. Validate. Measure the candidates on the same held-out rows as the inputs.
        candidates = yield from _measure_models(work, candidates)

    # 4. Choose the best candidate that meets the limits, and measure it on the test rows.
    return (yield from final_test(work, candidates))


def _sample_and_measure_inputs(
    work: Work, rule: type[Ranking]
) -> Generator[Phase, None, Candidates]:
    """Sample the mixture's answers, and measure the base model and any specialist."""
    context = work.context
    timeline = work.timeline
    comparison = input_comparison(context, work.plan)
    answers = comparison.answers_stage()
    at_once = min(2, context.machine.workers)
    stages = []
    if work.plan.mixture is not None:
        mixture = work.mixture.stage
        if mixture.asks_specialist:
            title = "Sampling the specialist's answers"
            yield from timeline.phase(ASK_SPECIALIST, title, [mixture.specialist_stage()])
        if mixture.rewriter is not None:
            title = "Rewriting questions as tasks"
            yield from timeline.phase(REWRITE, title, [mixture.rewriter_stage()])
        stages.append(mixture.base_stage())
    inputs = input_models(work.workspace.config)
    paths = {name: model.path for name, model in inputs.items()}
    measure = comparison.measure_stage("measure", paths, work.plan.split)
    stages += [answers, replace(measure, needs=[answers.name]), *merges.merge_stages(work)]
    title = "Sampling answers and measuring the inputs"
    yield from timeline.phase(SAMPLE, title, stages, side_by_side=at_once)
    return Candidates.of_inputs(context, rule, work.plan.split, measure)


def _make_models(work: Work) -> Generator[Phase]:
    """Run any SFT or RAFT, then the fit or weight average, then training on the mixture."""
    config = work.workspace.config
    preset = work.preset
    if work.plan.mixture is not None:
        files = work.mixture.files()
        work.choices += files.choices
        for choice in files.choices:
            say(f"  {choice.setting}: {choice.value}.")
        for caveat in files.caveats:
            work.warn(caveat)
    for method in preset.plain[:1]:
        yield from train_plain(work, method)
    given = input_models(config)["specialist" if isinstance(config, RecoverConfig) else "base"]
    start = (work.latest if given.kind == "base" or preset.start == "earlier" else None) or given
    for method in preset.plain[1:]:  # No later work starts from these.
        yield from train_plain(work, method)
    # If the fit fails, skip training too. A rerun could not restart that run from the new fit.
    with work.continuing_after_failure():
        start = yield from merges.make_start(work, start)
        yield from _train_runs(work, start)
    if config.asks_for_mixed_use and preset.needs_fit and preset.run is None:
        work.caveats.append(NOT_TRAINED)


def _train_runs(work: Work, start: Model) -> Generator[Phase]:
    for name in work.preset.runs(work.workspace.config):
        if name in work.plan.runs:
            yield from train_on_mixture(work, name, start)


def _measure_models(work: Work, candidates: Candidates) -> Generator[Phase, None, Candidates]:
    """Measure the new models. If all of them are rejected, measure the fallbacks too."""
    if not (models := work.models):
        raise ValueError(f"{work.workspace.root}: its models are gone. Choose another --output.")
    title = "Validating the candidates"
    if work.plan.split == "test":  # Measure one model, since test rows must not choose.
        models = {name: model for name, model in models.items() if model is work.latest}
        title = "Testing the result"
    yield from _measure(work, candidates, models, "measure-models", title)
    earlier = {name: model for name, model in work.fallbacks.items() if name not in models}
    if earlier and all(one.rejection for one in candidates.measured if one.name in models):
        work.warn(FALLING_BACK.format(work.plan.split))
        if work.plan.split == "test":
            candidates = yield from _start_validation(work, type(candidates.ranking))
        title = "Measuring the other saved models"
        yield from _measure(work, candidates, earlier, "measure-earlier", title)
    return candidates


def _start_validation(work: Work, rule: type[Ranking]) -> Generator[Phase, None, Candidates]:
    """Measure the inputs on the validation rows, which the plan had skipped to save time."""
    work.plan = replace(work.plan, split="validation")
    paths = {name: model.path for name, model in input_models(work.workspace.config).items()}
    stage = Comparison(work.context).measure_stage("validate-inputs", paths, "validation")
    yield from work.timeline.phase(VALIDATE, "Validating the inputs", [stage])
    return Candidates.of_inputs(work.context, rule, "validation", stage)


def _measure(
    work: Work, candidates: Candidates, models: dict[str, Model], stage_name: str, title: str
) -> Generator[Phase]:
    """Measure `models` in one stage, and add those that succeed to the candidates."""
    paths = {name: model.path for name, model in models.items()}
    stage = Comparison(work.context).measure_stage(stage_name, paths, work.plan.split)
    try:
        yield from work.timeline.phase(VALIDATE, title, [stage], may_fail=len(models) > 1)
    except StageFailedError as error:  # Continue with the models that were measured.
        unfinished = (one for one in stage.shards if not stage.folders[one.key].done_file.exists())
        failed = {shard.arguments.model.name for shard in unfinished}
        if not (models := {name: one for name, one in models.items() if name not in failed}):
            raise ValueError(f"{error}\n{RESUME}") from None
        work.failures.append(str(error))
        stage = replace(stage, shards=[s for s in stage.shards if s.arguments.model.name in models])
    candidates.add(models, stage)
