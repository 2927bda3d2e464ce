"""Execution of a study as a campaign: the shared stages, the runs, and finally the report.

RUNS/NAME/study.yaml       the resolved config, which is itself a valid input
RUNS/NAME/runs/CELL-sSEED  the run directories
RUNS/NAME/texts/           held-out texts shared by all runs (in `results_dir` if that is set)
RUNS/NAME/evaluations/     an evaluation directory for each model that is scored on benchmarks
RUNS/NAME/scores/          their scores by item, which the report reads
RUNS/NAME/report/          the HTML page, tables and plots
RUNS/NAME/stages...        as in any campaign, so `status` and `cancel` work on a study
"""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.config import CampaignConfig, RunConfig, StudyConfig, dump, load
from megadistill.config.campaign import StageConfig
from megadistill.config.study import METHOD, PAGE, cell_name
from megadistill.config.work import ResourcesConfig
from megadistill.evaluate.study import evaluations, figures
from megadistill.evaluate.study.page import write_study
from megadistill.launch.runtime.processes import say
from megadistill.launch.slurm import delete_if_rejected
from megadistill.launch.workflow.campaign import Campaign, load_file_or_directory
from megadistill.launch.workflow.records import Stage, read_plan
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage, StageRecord
from megadistill.launch.workflow.submit import cancel, submit_stages

FILE = "study.yaml"
ONE_CORE = ResourcesConfig(nodes=1, gpus_per_node=0, cpus_per_node=1, exclusive=False)


def _run_arguments(config: StudyConfig, cell: Mapping[str, str]) -> list[str]:
    """Return the config file of a cell's runs, followed by its overrides."""
    file, *changes = config.methods[cell[METHOD]]
    for factor, levels in config.factors.items():
        changes += levels[cell[factor]]
    return [file, *config.args, *changes]


def campaign_of(config: StudyConfig) -> CampaignConfig:
    """Build a study's campaign. Stages in one lane run in sequence, even if one of them fails."""
    root = Path(config.runs_dir) / config.name
    texts = Path(config.results_dir or root) / "texts"
    stages = dict(config.before)
    lanes = [f"lane-{number}" for number in range(config.concurrency)]
    for index, (name, (cell, seed)) in enumerate(config.runs().items()):
        file, *changes = _run_arguments(config, cell)
        overrides = {"name": name, "runs_dir": root / "runs", "evaluate.texts": texts}
        settings = [f"{key}={value}" for key, value in overrides.items()]
        settings += evaluations.export_settings(config, cell, seed)
        stages[name] = StageConfig(
            command="train",
            config=file,
            args=[*changes, *settings, f"seed={seed}"],
            needs=list(config.before),
            lanes=[lanes[index % len(lanes)]],
        )
    scoring = evaluations.stages_of(config, root)
    stages |= scoring
    lanes += dict.fromkeys(lane for stage in scoring.values() for lane in stage.lanes)
    report_resources = ONE_CORE.model_copy(
        update={"memory_gib": config.cluster.small_job_memory_gib}
    )
    stages[PAGE] = StageConfig(
        command="study", args=["report", str(root)], lanes=lanes, resources=report_resources
    )
    return CampaignConfig(
        name=config.name, runs_dir=config.runs_dir, stages=stages, cluster=config.cluster
    )


def check_trade(config: StudyConfig) -> None:
    """Raise `ValueError` unless the runs and evaluations measure what the report needs."""
    config = config.model_copy(update={"seeds": config.seeds[:1]})
    stages = campaign_of(config).stages
    evaluations.check_benchmarks(config, stages)
    for name in config.runs():
        try:
            run = load(RunConfig, str(stages[name].config), stages[name].args)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
        evaluations.check_steps(config, name, run)
        for quantity in config.trade:
            if quantity not in run.evaluate.quantities:
                measured = ", ".join(run.evaluate.quantities) or "nothing"
                raise ValueError(
                    f"trade: found {quantity!r}, but the run {name} measures {measured}. Add it "
                    "to the run's `evaluate` section, or choose a metric that every run measures."
                )


@dataclass(frozen=True, kw_only=True)
class Study:
    """A study and the campaign that executes it."""

    config: StudyConfig
    campaign: Campaign

    @classmethod
    def load(cls, source: str | Path, overrides: Sequence[str] = ()) -> Study:
        """Load a study from a config file or from its directory."""
        config = load_file_or_directory(StudyConfig, source, overrides, FILE)
        return cls(config=config, campaign=Campaign.of(campaign_of(config), None, config.kept))

    @property
    def root(self) -> Path:
        return self.campaign.root

    @property
    def runs(self) -> list[Gang]:
        """The training stages of the grid, in order."""
        stages = self.campaign.stages
        return [run for name in self.config.runs() if isinstance(run := stages[name], Gang)]

    def ready(self) -> list[StageConfig]:
        """Return one pending run per cell, to be checked before training.

        The list is empty until the shared stages are done, since they may create the runs' inputs.
        """
        stages = self.campaign.stages
        results_dir = self.config.kept
        if not all(stages[name].is_done for name in self.config.before):
            return []
        pending = {
            run.name.rpartition("-s")[0]: self.campaign.config.stages[run.name]
            for run in self.runs
            if not (
                run.is_done or (results_dir and figures.has_saved_results(run.record, results_dir))
            )
        }
        return list(pending.values())

    def begin(self, *, keeps_plan: bool = False) -> list[Stage]:
        """Create the study directory, restore saved results, and return the stages, report last.

        The shared stages are skipped if all others are done. With `keeps_plan`, an existing plan is
        not overwritten, because running jobs may depend on it.
        """
        check_trade(self.config)
        started = {file.parent.name for file in self.root.glob("runs/*/metrics.jsonl")}
        cells = {name.rpartition("-s")[0] for name in started}
        if started and cells.isdisjoint(map(cell_name, self.config.cells())):
            raise ValueError(
                f"{self.root}: holds another study, with runs such as {min(started)}; change "
                "`name`, or delete that directory"
            )
        runs = self.runs
        for run in runs:
            run.check_inputs()
        has_plan = keeps_plan and (self.root / FILE).exists()
        with nullcontext() if has_plan else self.campaign.writing():
            if not has_plan:
                self.campaign.begin()
                write_atomic(self.root / FILE, dump(self.config))
            if self.config.kept is not None:
                for run in runs:
                    figures.restore(run.record, self.config.kept)
            evaluations.restore(self.config, self.campaign)
        stages = self.campaign.stages
        page = stages.pop(PAGE)
        # Each run is followed by its evaluations, so that its results are saved early.
        names = [subject.stage for subject in self.config.subjects() if not subject.is_run]
        for run in runs:
            names += [run.name, *evaluations.stages_of_run(self.config, run.name)]
        own = [stages.pop(name) for name in names]
        if all(stage.is_done for stage in own):
            return [*own, page]
        return [*stages.values(), *own, page]

    def submit(self) -> dict[str, list[str]]:
        """Submit the stages that are neither done nor queued, and the report after them."""
        check_trade(self.config)  # Before the lock creates the directory.
        with delete_if_rejected(self.root, is_new=not self.root.exists()), self.campaign.writing():
            *others, page = self.begin()
            assert isinstance(page, ShardedStage)
            if page.record.state(None).status == "submitted":
                cancel([page.root])  # The queued report job would not wait for the new runs.
            for folder in page.folders.values():
                folder.done_file.unlink(missing_ok=True)
            return submit_stages([*others, page])

    def run_here(self, minutes: float | None = None) -> bool:
        """Run the stages locally, write the report, and return whether all stages are done.

        With a time budget of `minutes`, a stage starts only if the longest one so far would still
        fit. A run and its evaluations count as one stage. Calling this again resumes the study.
        """
        check_trade(self.config)  # Before the lock creates the directory.
        with self.campaign.writing():
            return self._run_stages(minutes)

    def _run_stages(self, minutes: float | None) -> bool:
        *stages, page = self.begin()
        start = last = time.monotonic()
        longest = 0.0
        records = {stage.name: stage.record for stage in stages}
        before_evaluation: set[str] = set()
        for run in self.config.runs():
            before_evaluation.update([run, *evaluations.stages_of_run(self.config, run)][:-1])

        def after(stage: Stage) -> bool:
            nonlocal last, longest
            save_results(self.config, self.root, records, self.config.kept)
            if stage.name in before_evaluation:
                return True
            now = time.monotonic()
            longest = max(longest, now - last)
            last = now
            is_late = minutes is not None and now + longest > start + 60 * minutes
            if is_late and stage is not stages[-1]:
                num_done = sum(one.is_done for one in stages)
                say(f"{num_done} of {len(stages)} stages are done; rerun this command to resume")
            return not is_late

        driver = self.campaign.driver
        with driver.driving():
            is_done = driver.run_here(stages, after)
            say(write_study(self.root, self.config))
            assert isinstance(page, ShardedStage)
            if is_done:  # Let `status` show that the report's stage has nothing left to do.
                evaluations.mark_done(page)
        return is_done


def save_results(
    config: StudyConfig, root: Path, stages: Mapping[str, StageRecord], results_dir: Path | None
) -> None:
    """Collect the new benchmark scores, and save the runs whose weights are no longer needed."""
    scored = evaluations.collect(config, root, stages, results_dir)
    if results_dir is None:
        return
    for run in config.runs():
        if run in stages and scored.issuperset(evaluations.stages_of_run(config, run)):
            figures.keep(stages[run], results_dir)


def write_report(
    source: str | Path,
    overrides: Sequence[str] = (),
    load_study: Callable[[str | Path, Sequence[str]], Study] = Study.load,
) -> str:
    """Write a study's report, and save the results of runs that have finished since the last one.

    `source` is a study directory, which may be a copy from another machine, or a config file. For a
    config file, which `load_study` opens, the report shows the runs that have saved results.
    """
    root = Path(source).absolute()
    if root.is_file():
        study = load_study(source, overrides)
        study.begin(keeps_plan=True)
        return write_study(study.root, study.config)
    if not (root / FILE).exists():
        raise ValueError(
            f"{source}: found no study, expected a config file or a directory that contains {FILE}"
        )
    table = root / "report" / "table.md"
    if not overrides and table.exists() and not os.access(table.parent, os.W_OK):
        return f"{root} is read-only, so this is its last report.\n\n{table.read_text('utf-8')}"
    original = load(StudyConfig, root / FILE, ())
    config = load(StudyConfig, root / FILE, overrides)
    trained = {cell_name(cell): _run_arguments(original, cell) for cell in original.cells()}
    for cell in config.cells():
        name = cell_name(cell)
        requested = _run_arguments(config, cell)
        if trained.get(name, requested) != requested:
            raise ValueError(
                f"{root}: `{' '.join(overrides)}` changes the runs of {name}. A report can only "
                "change what is shown, such as `seeds`; use another `name` to train different runs."
            )
    if config.kept is not None or original.evaluation is not None:
        plan = read_plan(root)
        stages = {stage.name: stage for stage in plan.stages}
        results_dir = None if config.kept is None else plan.directory / config.kept
        # An override must not hide an evaluation that still needs a run's weights.
        planned = config if original.evaluation is None else original
        save_results(planned, root, stages, results_dir)
    return write_study(root, config)
