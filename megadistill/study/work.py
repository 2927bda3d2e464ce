"""A study at work: a campaign whose stages are the shared work, the runs, and the page at the end.

RUNS/NAME/study.yaml       the resolved study, itself a valid input
RUNS/NAME/runs/CELL-sSEED  the run directories
RUNS/NAME/texts/           the held-out answers on which all runs are measured; in FIGURES where that is set
RUNS/NAME/report/          page, tables and pictures
RUNS/NAME/stages...        as of any campaign: `campaign status` and `campaign cancel` take it
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from megadistill.config import CampaignConfig, RunConfig, StudyConfig, dump, load
from megadistill.config.campaign import StageConfig
from megadistill.config.study import METHOD, PAGE, cell_name
from megadistill.config.work import ResourcesConfig
from megadistill.launch.runtime.processes import say
from megadistill.launch.slurm import gone_if_refused
from megadistill.launch.workflow.campaign import Campaign, load_begun
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.staged_work import (
    Stage,
    cancel,
    read_plan,
    run_each,
    submit_stages,
)
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.study import figures
from megadistill.study.page import write_study
from megadistill.support.atomic import write_atomic

FILE = "study.yaml"
ONE_CORE = ResourcesConfig(nodes=1, gpus_per_node=0, cpus_per_node=1, exclusive=False)


def _words(config: StudyConfig, cell: Mapping[str, str]) -> list[str]:
    """The file of a cell's runs, and what is merged over it."""
    file, *changes = config.methods[cell[METHOD]]
    for factor, levels in config.factors.items():
        changes += levels[cell[factor]]
    return [file, *config.args, *changes]


def campaign_of(config: StudyConfig) -> CampaignConfig:
    """The stages of a study. Those of a lane run one after another, however each ends."""
    root = Path(config.runs_dir) / config.name
    texts = Path(config.figures or root) / "texts"
    stages = dict(config.before)
    lanes = [f"lane-{number}" for number in range(config.concurrency)]
    for index, (name, (cell, seed)) in enumerate(config.runs().items()):
        file, *changes = _words(config, cell)
        own = {"name": name, "runs_dir": root / "runs", "evaluate.texts": texts}
        settings = [f"{key}={value}" for key, value in own.items()]
        stages[name] = StageConfig(
            verb="train",
            config=file,
            args=[*changes, *settings, f"seed={seed}"],
            needs=list(config.before),
            lanes=[lanes[index % len(lanes)]],
        )
    little = ONE_CORE.model_copy(update={"memory_gib": config.cluster.small_job_memory_gib})
    stages[PAGE] = StageConfig(
        verb="study", args=["report", str(root)], lanes=lanes, resources=little
    )
    return CampaignConfig(
        name=config.name, runs_dir=config.runs_dir, stages=stages, cluster=config.cluster
    )


def check_trade(config: StudyConfig) -> None:
    """Raise `ValueError` unless every run measures what is traded, without which there is no page."""
    config = config.model_copy(update={"seeds": config.seeds[:1]})
    stages = campaign_of(config).stages
    for name in config.runs():
        try:
            run = load(RunConfig, str(stages[name].config), stages[name].args)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
        for quantity in config.trade:
            if quantity not in run.evaluate.quantities:
                measured = ", ".join(run.evaluate.quantities) or "nothing"
                raise ValueError(
                    f"trade: found {quantity!r}, but by its `evaluate` the run {name} measures "
                    f"{measured}; expected what every run measures"
                )


@dataclass(frozen=True, kw_only=True)
class Study:
    """A study and the campaign that does it."""

    config: StudyConfig
    campaign: Campaign

    @classmethod
    def load(cls, source: str | Path, overrides: Sequence[str] = ()) -> "Study":
        """From a configuration file, or from a study's directory."""
        config = load_begun(StudyConfig, source, overrides, FILE)
        return cls(config=config, campaign=Campaign.of(campaign_of(config)))

    @property
    def root(self) -> Path:
        return self.campaign.root

    @property
    def runs(self) -> list[Gang]:
        """The stages of the grid, in order."""
        stages = self.campaign.stages
        return [run for name in self.config.runs() if isinstance(run := stages[name], Gang)]

    def ready(self) -> list[StageConfig]:
        """Of each cell a run that is still to do, once the shared work is done that may make its inputs."""
        stages, kept = self.campaign.stages, self.config.kept
        if not all(stages[name].is_done for name in self.config.before):
            return []
        left = {
            run.name.rpartition("-s")[0]: self.campaign.config.stages[run.name]
            for run in self.runs
            if not (run.is_done or (kept and figures.are_kept(run.record, kept)))
        }
        return list(left.values())

    def begin(self, *, keeps_plan: bool = False) -> list[Stage]:
        """Make the directory with what is known of finished runs, and return the stages, the page last.

        The shared work is left out where no run is left that needs it. `keeps_plan`: a directory that has a
        plan stays with it, for jobs may be at work by it.
        """
        check_trade(self.config)
        begun = {file.parent.name for file in self.root.glob("runs/*/metrics.jsonl")}
        cells = {name.rpartition("-s")[0] for name in begun}
        if begun and cells.isdisjoint(map(cell_name, self.config.cells())):
            raise ValueError(
                f"{self.root}: holds another study, with runs such as {min(begun)}; change `name`, or delete "
                "that directory"
            )
        runs = self.runs
        for run in runs:
            run.check_inputs()
        if not (keeps_plan and (self.root / FILE).exists()):
            self.campaign.begin()
            write_atomic(self.root / FILE, dump(self.config))
        stages = self.campaign.stages
        page = stages.pop(PAGE)
        if self.config.kept is not None:
            for run in runs:
                figures.restore(run.record, self.config.kept)
        if all(run.is_done for run in runs):
            return [*runs, page]
        return [*stages.values(), page]

    def submit(self) -> dict[str, list[str]]:
        """Submit what is neither done nor in the queue, and the page behind all of it."""
        with gone_if_refused(self.root, is_new=not self.root.exists()):
            *others, page = self.begin()
            assert isinstance(page, ShardedStage)
            if page.record.state(None).status == "submitted":
                cancel([page.root])  # it waits for fewer runs than there are now
            for folder in page.folders.values():
                folder.done_file.unlink(missing_ok=True)
            return submit_stages([*others, page])

    def run_here(self, minutes: float | None = None) -> bool:
        """The stages one after the other on this machine, then the page; whether all are done.

        After a part of so many `minutes` the next call goes on: a stage begins only where the longest
        so far would still end in time.
        """
        *stages, _ = self.begin()
        begun = last = time.monotonic()
        longest, num_done = 0.0, 0
        for number, (stage, is_done) in enumerate(run_each(stages), start=1):
            num_done += is_done
            if self.config.kept is not None and stage.name in self.config.runs():
                figures.keep(stage.record, self.config.kept)
            now = time.monotonic()
            longest, last = max(longest, now - last), now
            is_late = minutes is not None and now + longest > begun + 60 * minutes
            if is_late and number < len(stages):
                say(f"{num_done} of {len(stages)} stages are done; the same command goes on")
                break
        say(write_study(self.root, self.config))
        return num_done == len(stages)


def write_report(source: str | Path, overrides: Sequence[str] = ()) -> str:
    """What `write_study` makes of a study's directory, and the figures of what has finished since.

    The directory may be a copy on a machine that has nothing else of the study. Of a configuration file the
    page shows the runs whose figures are kept.
    """
    root = Path(source).absolute()
    if root.is_file():
        study = Study.load(source, overrides)
        study.begin(keeps_plan=True)
        return write_study(study.root, study.config)
    if not (root / FILE).exists():
        raise ValueError(
            f"{source}: found no study, expected its configuration file, or a directory with its {FILE}"
        )
    begun, config = (load(StudyConfig, root / FILE, changes) for changes in ((), overrides))
    made = {cell_name(cell): _words(begun, cell) for cell in begun.cells()}
    for cell in config.cells():
        name, asked = cell_name(cell), _words(config, cell)
        if made.get(name, asked) != asked:
            raise ValueError(
                f"{root}: found that `{' '.join(overrides)}` changes the runs of {name}, expected only "
                "changes of what is shown, such as `seeds`; other runs are a study of another `name`"
            )
    if config.kept is not None:
        plan = read_plan(root)
        for stage in plan.stages:
            if stage.name in config.runs():
                figures.keep(stage, plan.directory / config.kept)
    return write_study(root, config)
