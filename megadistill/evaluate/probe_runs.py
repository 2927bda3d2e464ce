"""Probes of a run's kept checkpoints: a shard for each, here or as a Slurm array, and CaMOPD's figures of them.

RUN/report/probe-step-000010.json    the metrics of one
RUN/report/probe.png                 gain of coherence, selected fraction and dot products by step
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from megadistill.config import RunConfig, load
from megadistill.config.algorithm import DistillationConfig
from megadistill.config.work import LimitsConfig
from megadistill.convert.families import parallel_problems, read_spec
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.ranks import num_ranks, run_ranks
from megadistill.launch.workflow.shards import KnownFile, Runtime, Shard, ShardArguments
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.metrics import read_metrics
from megadistill.preflight import model_paths
from megadistill.report.curves import run_curves
from megadistill.report.plots import Curves, Series, save_png
from megadistill.resolve import resolve
from megadistill.rundir import WHOLE, RunDir
from megadistill.support.atomic import link_or_copy
from megadistill.support.json_files import read_json

FOUND = "probe.json"
"""Output of a shard."""
IN_PICTURE = (
    "probe/*/gain_percent",
    "probe/*/size_matched_gain_percent",
    "probe/*/selected_fraction",
    "probe/*_dot",
)
"""Of the curves."""


class ProbeArguments(ShardArguments):
    """The probe of one checkpoint."""

    run: Runtime[Path]
    step: int
    whole: KnownFile
    """The marker of the checkpoint, which has the sums of its files."""
    samples: int
    """Most of a branch."""
    exact: bool
    """Whether whole gradients are kept: samples x parameters x 4 bytes on every rank."""
    changes: tuple[str, ...] = ()
    """Of the run's settings, such as its layout."""

    def config(self) -> RunConfig:
        """The run's, with one replica of the model unless `changes` say how many."""
        run = RunDir(self.run)
        own = load(RunConfig, run.config_file, self.changes).parallel
        return load(RunConfig, run.config_file, [f"parallel.dp={own.ep}", *self.changes])


def probe_checkpoint(directory: Path, arguments: ProbeArguments) -> None:
    """The shard: all ranks of the layout on this machine."""
    words = [arguments.model_dump_json(), str(directory / FOUND)]
    command = [sys.executable, "-m", "megadistill.trainer.probe", *words]
    run_ranks(arguments.config(), command, directory)


def probe_run(
    run: RunDir,
    changes: Sequence[str] = (),
    *,
    samples: int = 32,
    exact: bool = False,
    every: bool = False,
    jobs: bool = False,
) -> None:
    """Probe the newest whole checkpoint, or `every` one that is kept; with `jobs` as a Slurm array.

    Raises `ValueError` for a run without branches of MOPD's, or without a checkpoint yet.
    """
    config = run.load_config()
    if not isinstance(config.algorithm, DistillationConfig):
        raise ValueError(f"algorithm.kind: found {config.algorithm.kind}, expected mopd or camopd")
    checkpoints = run.whole_checkpoints()
    if not checkpoints:
        raise ValueError(
            f"{run.path}: found no whole checkpoint, expected one; a study with `figures` keeps none"
        )
    options = {"--exact": exact, "--every": every, "--jobs": jobs}
    words = [f"--samples={samples}", *(word for word, wanted in options.items() if wanted)]
    root = run.report / "probe"
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    work = StagedWork(
        name=f"{config.name}-probe",
        root=root,
        command=["probe", str(run.path), *changes, *words],
        limits=LimitsConfig(concurrency=len(checkpoints) if jobs else 1, tries=1),
        cluster=config.cluster if jobs else None,
    )
    arguments = [
        ProbeArguments(
            run=run.path,
            step=step,
            whole=KnownFile.of(directory / WHOLE),
            samples=samples,
            exact=exact,
            changes=tuple(changes),
        )
        for step, directory in (checkpoints if every else checkpoints[-1:])
    ]
    work.stage("probe", [_shard(one) for one in arguments])
    say(work.carry_out(partial(finish, run, work)))


def _shard(arguments: ProbeArguments) -> Shard[ProbeArguments]:
    config = arguments.config()
    gpus = num_ranks(config) if gpus_per_node(config) else 0
    if gpus > gpus_per_node(config):
        raise ValueError(
            f"parallel: found a layout of {gpus} GPUs, expected at most the {gpus_per_node(config)} of one node; a "
            "probe has no optimizer and may fit a smaller one, e.g. parallel.pp=1, and evaluate.probe.every "
            "probes on all nodes while a run trains"
        )
    for key, path in model_paths(config).items():
        spec = read_spec(resolve("model", path, key=f"{key}.path"))
        for problem in parallel_problems(spec, config.parallel, gpu=config.on_gpu):
            raise ValueError(f"{problem} ({key})")
    label = f"step {arguments.step}"
    return Shard(function=probe_checkpoint, arguments=arguments, label=label, gpus=gpus)


def finish(run: RunDir, work: StagedWork) -> str:
    """Keep and show what the shards have found, and draw all that is known of the run."""
    (stage,) = work.stages
    stage.check()
    for output in stage.outputs:
        report = read_json(output / FOUND) or {}
        link_or_copy(output / FOUND, run.report / f"probe-step-{report['step']:06d}.json")
        Console().print(table(report))
    return f"picture: {draw(run)}"


def draw(run: RunDir) -> Path:
    """CaMOPD's figures of the run's probes, those that were made while it trained among them."""
    return save_png(run.report / "probe.png", list(probe_curves(run)), run.path.name)


def probe_curves(run: RunDir) -> Iterator[Curves]:
    """Probes of checkpoints have curves of their own: their samples are others, which were trained on."""
    reports = [read_json(file) or {} for file in sorted(run.report.glob("probe-step-*.json"))]
    during, after = run_curves(read_metrics(run.metrics_file)), run_curves(reports)
    for name in IN_PICTURE:
        series = [*during[name].series]
        series += [
            Series(f"{one.name}, checkpoints", one.points, len(series) + one.colour)
            for one in after[name].series
        ]
        yield Curves(title=during[name].title, series=series)


def table(report: Mapping[str, float]) -> Table:
    """The metrics for people: a row for each branch, and below a line for each quantity of a pair."""
    branches: dict[str, dict[str, str]] = {}
    lines = []
    for key, value in report.items():
        branch, _, quantity = key.removeprefix("probe/").rpartition("/")
        if branch:
            branches.setdefault(branch, {})[quantity.replace("_", " ")] = f"{value:.4g}"
        elif key != "step":
            lines.append(f"{quantity}: {value:+.4g}")
    headings = dict.fromkeys(quantity for own in branches.values() for quantity in own)
    title = f"Gradients after step {report['step']}"
    shown = Table("branch", *headings, title=title, caption="\n".join(lines))
    for branch, own in branches.items():
        shown.add_row(branch, *(own.get(quantity, "-") for quantity in headings))
    return shown
