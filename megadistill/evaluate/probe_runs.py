"""`megadistill gradients`: measures a run's checkpoints, and draws the CaMOPD paper's plots.

Each checkpoint is one shard, which runs locally or in a Slurm job array. The shard function, its
module, the files and the metrics are stored under the name `probe`.

    RUN/report/probe-step-000010.json    the metrics of one checkpoint
    RUN/report/probe.png                 coherence gain, selected fraction and dot products by step
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from rich.table import Table

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.atomic import link_or_copy
from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.terminal import plain_console
from megadistill.config import RunConfig, load
from megadistill.config.algorithm import DistillationConfig
from megadistill.config.work import LimitsConfig
from megadistill.evaluate.report.curves import run_curves
from megadistill.evaluate.report.plots import Curves, Series, save_png
from megadistill.launch.run_inputs import trainer_model_paths
from megadistill.launch.rundir import WHOLE, RunDir
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.ranks import num_ranks, run_ranks
from megadistill.launch.workflow.shards import (
    KnownFile,
    Runtime,
    Shard,
    ShardArguments,
    shard_function,
)
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.parallel_checks import parallel_problems
from megadistill.models.resolve import resolve_model

FOUND = "probe.json"
"""Name of a shard's output file."""
IN_PICTURE = (
    "probe/*/gain_percent",
    "probe/*/size_matched_gain_percent",
    "probe/*/selected_fraction",
    "probe/*_dot",
)
"""Patterns of the metrics to plot."""


class ProbeArguments(ShardArguments):
    """Arguments of the shard that measures one checkpoint."""

    run: Runtime[Path]
    step: int
    whole: KnownFile
    """The checkpoint's completion marker, which holds the checksums of its files."""
    samples: int
    """Maximum number of samples per branch."""
    exact: bool
    """Whether to keep full gradients, which takes samples x parameters x 4 bytes per rank."""
    changes: tuple[str, ...] = ()
    """Overrides of the run's config, such as a different parallel layout."""

    def config(self) -> RunConfig:
        """Load the run's config, with a single model replica unless `changes` sets `dp`."""
        run = RunDir(self.run)
        parallel = load(RunConfig, run.config_file, self.changes).parallel
        return load(RunConfig, run.config_file, [f"parallel.dp={parallel.ep}", *self.changes])


@shard_function("evaluate.probe_runs:probe_checkpoint")
def probe_checkpoint(directory: Path, arguments: ProbeArguments) -> None:
    """Measure one checkpoint, running all ranks on this machine."""
    argv = [arguments.model_dump_json(), str(directory / FOUND)]
    command = [sys.executable, "-m", "megadistill.trainer.gradients", *argv]
    run_ranks(arguments.config(), command, directory)


def measure_run(
    run: RunDir,
    changes: Sequence[str] = (),
    *,
    samples: int = 32,
    exact: bool = False,
    every: bool = False,
    jobs: bool = False,
) -> None:
    """Measure the latest complete checkpoint, or all of them with `every`.

    With `jobs`, submit a Slurm job array. Raises `ValueError` if the run does not use MOPD or
    CaMOPD, or has no checkpoint yet.
    """
    config = run.load_config()
    if not isinstance(config.algorithm, DistillationConfig):
        raise ValueError(f"algorithm.kind: found {config.algorithm.kind}, expected mopd or camopd")
    checkpoints = run.whole_checkpoints()
    if not checkpoints:
        raise ValueError(
            f"{run.path}: found no complete checkpoint to measure. Note that a study with "
            "`results_dir` does not keep checkpoints."
        )
    options = {"--exact": exact, "--every": every, "--jobs": jobs}
    flags = [f"--samples={samples}", *(flag for flag, enabled in options.items() if enabled)]
    root = run.report / "probe"
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    work = StagedWork(
        name=f"{config.name}-probe",
        root=root,
        command=["gradients", str(run.path), *changes, *flags],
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
    work.stage("probe", [_shard(checkpoint) for checkpoint in arguments])
    say(work.run(partial(finish, run, work)))


def _shard(arguments: ProbeArguments) -> Shard[ProbeArguments]:
    config = arguments.config()
    gpus = num_ranks(config) if gpus_per_node(config) else 0
    if gpus > gpus_per_node(config):
        raise ValueError(
            f"parallel: the layout needs {gpus} GPUs, but a checkpoint is measured on one node, "
            f"which has {gpus_per_node(config)}. That needs no optimizer, so try a smaller layout "
            "such as parallel.pp=1, or set evaluate.gradients.every to measure on all nodes "
            "during training."
        )
    if config.teacher_servers or config.algorithm.rewarded_pools:
        raise ValueError(
            "A checkpoint cannot be measured if its run has rewards, or teachers that the job "
            "serves. With served teachers, set evaluate.gradients.every to measure during training."
        )
    for key, path in trainer_model_paths(config).items():
        spec = read_spec(resolve_model(path, key=f"{key}.path"))
        for problem in parallel_problems(spec, config.parallel, gpu=config.on_gpu):
            raise ValueError(f"{problem} ({key})")
    label = f"step {arguments.step}"
    return Shard(function=probe_checkpoint, arguments=arguments, label=label, gpus=gpus)


def finish(run: RunDir, work: StagedWork) -> str:
    """Save and print the shards' metrics, then plot all measurements of the run."""
    (stage,) = work.stages
    stage.check()
    for output in stage.outputs:
        report = read_json(output / FOUND) or {}
        link_or_copy(output / FOUND, run.report / f"probe-step-{report['step']:06d}.json")
        plain_console().print(table(report))
    return f"plot: {draw(run)}"


def draw(run: RunDir) -> Path:
    """Plot the measurements as in the CaMOPD paper, including those made during training."""
    return save_png(run.report / "probe.png", list(gradient_curves(run)), run.path.name)


def gradient_curves(run: RunDir) -> Iterator[Curves]:
    """Yield the curves to plot.

    Checkpoints get separate series because they use different samples, which the model has
    already been trained on.
    """
    reports = [read_json(file) or {} for file in sorted(run.report.glob("probe-step-*.json"))]
    during = run_curves(read_metrics(run.metrics_file))
    after = run_curves(reports)
    for name in IN_PICTURE:
        series = [*during[name].series]
        series += [
            Series(f"{curve.name}, checkpoints", curve.points, len(series) + curve.colour)
            for curve in after[name].series
        ]
        yield Curves(title=during[name].title, series=series)


def table(report: Mapping[str, float]) -> Table:
    """Format the metrics as a table with a row per branch, and pairwise metrics in the caption."""
    branches: dict[str, dict[str, str]] = {}
    lines = []
    for key, value in report.items():
        branch, _, quantity = key.removeprefix("probe/").rpartition("/")
        if branch:
            branches.setdefault(branch, {})[quantity.replace("_", " ")] = f"{value:.4g}"
        elif key != "step":
            lines.append(f"{quantity}: {value:+.4g}")
    headings = dict.fromkeys(quantity for values in branches.values() for quantity in values)
    title = f"Gradients after step {report['step']}"
    result = Table("branch", *headings, title=title, caption="\n".join(lines))
    for branch, values in branches.items():
        result.add_row(branch, *(values.get(quantity, "-") for quantity in headings))
    return result
