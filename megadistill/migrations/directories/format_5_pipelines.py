"""Moves the pipelines of versions 0.3 to 0.5 (formats 3 to 5) to today's path.

Those versions searched among many fits and runs. The ones that they began are finished as they were
set up, their models become candidates, and today's run starts from the most advanced of them.
"""

from collections.abc import Generator, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.user_files import move, unused_path
from megadistill.config import RunConfig, load
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.launch.rundir import RunDir, step_of
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phase_records import PipelineRecord
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import (
    KnownFile,
    Runtime,
    ShardArguments,
    ShardFolder,
    Upstream,
    shard_function,
)
from megadistill.launch.workflow.stages import BEGUN, ShardedStage, StageRecord
from megadistill.recipes.fit.answers import with_answers
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.fit.summary import read_summary
from megadistill.recipes.pipeline.choosing.candidates import Model
from megadistill.recipes.pipeline.hardware.sites import has_moved_since
from megadistill.recipes.pipeline.head_start import HeadStart
from megadistill.recipes.pipeline.inputs.record import HEAD_START
from megadistill.recipes.pipeline.phases.fits import run_round, solver_stage
from megadistill.recipes.pipeline.phases.work import Work
from megadistill.recipes.pipeline.presets import RUN, START_SHARE, Preset
from megadistill.recipes.pipeline.scores.findings import CandidateKind
from megadistill.recipes.pipeline.stages.run_configs import drop_checkpoints
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Phase

SEARCH_PLANS = ("fit-plan", "plan")
"""The names under which those versions stored their plan."""
KINDS: dict[str, CandidateKind] = {
    "averages": "average",
    "trial": "trial",
    "blends": "blend",
    "fit": "fit",
    "sft": "sft",
    "raft": "raft",
    "conversations": "checkpoint",
    "distill": "checkpoint",
    "round": "checkpoint",
    "mixed": "checkpoint",
}
"""The first word of a stage's name -> the kind of its models."""
BYPRODUCTS = ("average", "trial", "blend")
"""The kinds whose stages are not worth finishing, and do not count as progress."""
REUSED_NAMES = (RUN, "sft", "raft")
"""The names that today's runs share with earlier ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierStage:
    """A stage that makes models, as an earlier version left it."""

    record: StageRecord
    kind: CandidateKind
    was_done: bool
    seconds: float
    """That version's estimate of its duration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Inventory:
    """The contents of a directory at the time of its migration."""

    stages: tuple[EarlierStage, ...]
    """The most advanced is the last."""
    is_tested: bool
    """Whether the search had ended."""
    run: str
    """A free name for the run on the mixture."""


@dataclass
class EarlierWork(HeadStart):
    """The models and runs that an earlier version has left."""

    workspace: Workspace
    inventory: Inventory

    def remaining(self, preset: Preset) -> Preset:
        """Return the work that is left. Call it after `current_machine`."""
        inventory = self.inventory = _for_this_hardware(self.workspace, self.inventory)
        kinds = {stage.kind for stage in inventory.stages}
        has_progress = bool(kinds.difference(BYPRODUCTS))
        if inventory.is_tested and has_progress:
            return Preset(start="earlier", run=None, has_earlier_models=True)
        preset = replace(preset, run=preset.run and inventory.run, has_earlier_models=bool(kinds))
        if kinds.intersection(preset.plain):
            preset = replace(preset, plain=(), rewriter=None)
        has_start = "fit" in kinds if preset.needs_fit else has_progress or preset.start in kinds
        return replace(preset, start="earlier", start_share=None) if has_start else preset

    def add_models(self, work: Work) -> Generator[Phase]:
        """Finish the fits and runs that were begun, and add all models to the candidates."""
        notice = _notice(work)
        say(notice)
        work.caveats.append(notice)
        config = self.workspace.config
        only_fits = isinstance(config, RecoverConfig) and config.method == "fit"
        for stage in self.inventory.stages:
            is_given_up = only_fits and stage.record.run is not None
            if not (stage.was_done or is_given_up):
                yield from _finish(work, stage)
            models = _models(self.workspace, stage)
            if stage.kind == "average" and not self.inventory.is_tested:
                assert isinstance(config, RecoverConfig)
                models = _nearest(models, config.start or START_SHARE)
            work.models |= models

    def fit_rows(self) -> Upstream | None:
        """Return the last finished fit, whose output has the rows for an adapter."""
        for stage in reversed(self.inventory.stages):
            if stage.kind == "fit" and _is_done(stage.record):
                return Upstream(root=stage.record.root, keys=stage.record.keys)
        return None


class RoundArguments(ShardArguments):
    """Arguments of `fit_round`, as versions 0.4 and 0.5 stored them."""

    calibration: KnownFile
    models: tuple[str, str]
    """The hashes of the specialist and the base model."""
    answers: Upstream | None = None
    previous: Upstream | None = None
    """The round whose rows this one starts from."""
    adds_mistakes: bool = False
    """Whether to add the rows that the model of `previous` gets wrong."""
    general_weight: float = 1.0
    gpus: Runtime[int]
    target: Runtime[Path]


@shard_function("pipelines.fits:fit_round")
def fit_round(directory: Path, arguments: RoundArguments) -> None:
    """Write the model of one round of a search to `target`, and its summary to `directory`."""
    from megadistill.recipes.fit.rounds import Round, RoundStart  # noqa: PLC0415 - it imports torch

    if arguments.previous is None:
        answers = arguments.answers.outputs if arguments.answers else ()
        start = RoundStart(with_answers(Calibration.read(arguments.calibration.path), answers))
    else:
        previous = arguments.previous.outputs[0]
        model = read_summary(previous).model if arguments.adds_mistakes else None
        start = RoundStart.after(previous, model)
    work = Round(
        start=start,
        general_weight=arguments.general_weight,
        target=arguments.target,
        work=directory,
    )
    run_round(work, arguments.gpus)


def survey(workspace: Workspace) -> Inventory:
    """List the stages that are worth keeping, and free the names of the runs that never began."""
    phases = PipelineRecord.read(workspace.root).phases
    records = [(record, phase.seconds) for phase in phases for record in phase.stages]
    has_results = (workspace.root / "results.json").exists()  # It may have had no time for a test.
    is_tested = has_results or any(record.name == "test" for record, _ in records)
    stages = []
    for record, seconds in records:
        kind = _kind(workspace, record)
        if kind is None or not _has_begun(record) or (kind == "trial" and not is_tested):
            continue
        was_done = _is_done(record)
        if was_done or kind not in BYPRODUCTS:
            stages.append(
                EarlierStage(record=record, kind=kind, was_done=was_done, seconds=seconds)
            )
    stages.sort(key=lambda stage: stage.kind not in BYPRODUCTS)
    names = {stage.record.name for stage in stages}
    for name in REUSED_NAMES:
        if name not in names:
            _set_aside(workspace, name)
    run = f"{RUN}-2" if RUN in names else RUN
    return Inventory(stages=tuple(stages), is_tested=is_tested, run=run)


def _kind(workspace: Workspace, record: StageRecord) -> CandidateKind | None:
    kind = KINDS.get(record.name.partition("-")[0])
    if kind != "checkpoint":
        return kind
    if record.run is None:  # It sampled the answers for a run.
        return None
    return "mixed" if isinstance(workspace.config, SpecializeConfig) else kind


def _folders(record: StageRecord) -> list[ShardFolder]:
    return [ShardFolder(record.root / "shards" / key) for key in record.keys]


def _has_begun(record: StageRecord) -> bool:
    if record.run is not None:
        return (record.root / BEGUN).exists() or _is_done(record)
    return all((folder.path / "shard.json").exists() for folder in _folders(record))


def _is_done(record: StageRecord) -> bool:
    return record.state({}).status == "done"


def _for_this_hardware(workspace: Workspace, inventory: Inventory) -> Inventory:
    """Give up the unfinished runs whose configs are for other hardware."""
    kept = []
    for stage in inventory.stages:
        record = stage.record
        has_moved = record.run is not None and has_moved_since(workspace, record.name)
        if has_moved and not _is_done(record) and not _may_be_queued(workspace, record):
            say(f"The unfinished run `{record.name}` cannot continue on this hardware.")
            _set_aside(workspace, record.name)
        else:
            kept.append(stage)
    if len(kept) < len(inventory.stages):
        inventory = replace(inventory, stages=tuple(kept))
        workspace.store(HEAD_START, inventory)
    return inventory


def _may_be_queued(workspace: Workspace, record: StageRecord) -> bool:
    return workspace.config_file(record.name).exists() and _run(workspace, record).may_be_queued()


def _set_aside(workspace: Workspace, run: str) -> None:
    """Rename a run's files, so that they are not mistaken for those of a new run."""
    for path in (workspace.runs / run, workspace.config_file(run)):
        if path.exists():
            target = unused_path(path.with_name(f"{path.name}.earlier"))
            move(path, target)
            say(f"An earlier version's {path} is moved to {target}.")
    (workspace.root / "stages" / run / BEGUN).unlink(missing_ok=True)
    workspace.forget(f"{run}-config")


def _notice(work: Work) -> str:
    rest = "they are judged by this version's rules, without a new run"
    if work.plan.runs or work.plan.start == "fit":
        rest = "the rest follows this version's method"
        if work.workspace.config.minutes is not None:
            rest += ", for which the time budget restarts"
    return (
        "An earlier version of megadistill began this work: its split and models are kept, and "
        f"{rest}."
    )


def _finish(work: Work, earlier: EarlierStage) -> Generator[Phase]:
    """Finish a fit or a run. It may fail if there is a model without it."""
    record = earlier.record
    stage = _fit(work, record) if record.run is None else _run(work.workspace, record)
    has_model = any(model.kind != "average" for model in work.models.values())
    title = f"Finishing the earlier version's {record.name}"
    later_s = sum(work.plan.seconds.values())
    with work.continuing_after_failure() if has_model else nullcontext():
        yield Phase(title, [stage], earlier.seconds, later_s, may_fail=has_model)
        if isinstance(stage, Gang):
            drop_checkpoints(stage)


def _run(workspace: Workspace, record: StageRecord) -> Gang:
    """Create a run's stage from its own config, with the hash under which it began."""
    config = load(RunConfig, workspace.config_file(record.name))
    return Gang(
        name=record.name,
        root=record.root,
        needs=(),
        config=config,
        run=RunDir.of(config),
        digest=record.digest,
        job_name=f"{workspace.root.name}-{record.name}",
    )


def _fit(work: Work, record: StageRecord) -> ShardedStage:
    """Create a fit's stage from its stored call. Unlike a run, it continues on any hardware."""
    (folder,) = _folders(record)
    gpus = work.workspace.config.cluster.gpus_per_node
    arguments = RoundArguments.model_validate(folder.read()["arguments"] | {"gpus": gpus})
    return solver_stage(work.context, record.name, fit_round, arguments)


def _models(workspace: Workspace, stage: EarlierStage) -> dict[str, Model]:
    """Return a stage's models, except for those whose weights the search has deleted."""
    noted = (read_json(workspace.root / "decisions" / "models.json") or {}).get("models", {})

    def has_weights(path: str) -> bool:
        names = noted.get(path, {}).get("weights", ())  # A kill may have left some of them.
        present = {file.name for file in Path(path).glob("*.safetensors")}
        return bool(present) and not present < set(names)

    models = _merges(stage) if stage.record.run is None else _exports(stage)
    return {name: model for name, model in models if has_weights(model.path)}


def _merges(stage: EarlierStage) -> Iterator[tuple[str, Model]]:
    for folder in _folders(stage.record):
        arguments = folder.read()["arguments"]
        path, name = arguments.get("target"), stage.record.name
        if path is None or not folder.done_file.exists():
            continue
        if stage.kind == "fit":
            yield name, Model(f"Fit ({name})", "fit", path)
            continue
        percent = Path(path).name.split("-")[1]
        if stage.kind == "blend":
            yield f"blend-{percent}", Model(f"Blend with {percent}% specialist", "blend", path)
        else:
            label = f"Weight average, {percent}% specialist"
            yield f"average-{percent}", Model(label, "average", path, arguments["share"])


def _exports(stage: EarlierStage) -> Iterator[tuple[str, Model]]:
    record = stage.record
    assert record.run is not None
    run = RunDir(record.run)
    label = record.name.upper() if stage.kind in ("sft", "raft") else f"Distilled ({record.name})"
    paths = {step_of(path): path for path in run.step_exports()}
    paths[run.read_progress().steps or record.steps] = run.export
    for step, path in sorted(paths.items()):
        yield f"{record.name}-step-{step}", Model(f"{label}, step {step}", stage.kind, str(path))


def _nearest(averages: dict[str, Model], share: float) -> dict[str, Model]:
    """Keep only the weight average that is closest to this share of the specialist."""
    return dict(sorted(averages.items(), key=lambda item: abs((item[1].share or 0) - share))[:1])
