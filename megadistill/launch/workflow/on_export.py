"""Submits `checkpoint.on_export` for every exported student, and deletes old exports.

When the node process sees a new export, it starts
`python -m megadistill.launch.workflow.on_export RUN EXPORT`, which submits the work. The run does
not wait for it. Any failure is logged to RUN/logs/on_export.log and does not affect the run.
"""

import shutil
import subprocess
import sys
import time
import traceback
from dataclasses import dataclass, field
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.user_files import is_real_directory, rescue
from megadistill.config import resolve_path
from megadistill.config.core_yaml import write_yaml
from megadistill.config.work import WorkConfig
from megadistill.launch.rundir import RunDir, is_own_step
from megadistill.launch.slurm import JOBS, live_jobs
from megadistill.launch.workflow.commands import fill, with_resources, work_shards
from megadistill.launch.workflow.shards import ShardFolder
from megadistill.launch.workflow.stages import ShardedStage, StageRecord

LOOK_EVERY_S = 5.0


@dataclass(slots=True, kw_only=True)
class ExportWatch:
    """Starts the work for new exports and deletes old ones. Its failures never stop the run."""

    run: RunDir
    work: WorkConfig | None
    final: Path
    """The directory of the final export."""
    keep: int
    """The number of intermediate exports to keep."""
    _next: float = 0.0
    _children: dict[Path, subprocess.Popen[bytes]] = field(default_factory=dict)
    """Export -> the process that submits its work."""

    def look(self, at_once: bool = False) -> None:
        """Handle new and old exports, at most every `LOOK_EVERY_S` seconds unless `at_once`."""
        if time.monotonic() < self._next and not at_once:
            return
        self._next = time.monotonic() + LOOK_EVERY_S
        try:
            for export in self.new_exports() if self.work is not None else []:
                self._children[export] = self.start(export)
            self.delete_old()
        except OSError as error:  # Training continues even if its evaluation fails.
            note(self.run, f"could not process the exports: {error}")

    def new_exports(self) -> list[Path]:
        """List the complete exports whose work has not been started or submitted yet."""
        return [
            export
            for export in [*self.run.step_exports(), self.final]
            if export.is_dir()
            and export not in self._children
            and not (evaluation(self.run, export) / JOBS).exists()
        ]

    def delete_old(self) -> None:
        """Delete all but `keep` exports, starting with the oldest ones whose work is done."""
        exports = filter(is_own_step, self.run.step_exports())
        working = {export: self.is_at_work(export) for export in exports}
        for export in sorted(working, key=lambda export: (working[export], export))[: -self.keep]:
            if working[export]:
                note(self.run, f"{export}: deleted before its work was done (keep_exports)")
            rescue(export, self.run.exported_files(export))
            delete(export)

    def is_at_work(self, export: Path) -> bool:
        """Return whether an export's work is yet to be submitted, queued or running."""
        if self.work is None:
            return False
        root = evaluation(self.run, export)
        if not (root / JOBS).exists():
            child = self._children.get(export)
            return child is None or child.poll() is None
        tries = self.work.tries
        return any(ShardFolder(path).has_work(tries) for path in (root / "shards").iterdir())

    def start(self, export: Path) -> subprocess.Popen[bytes]:
        command = [
            sys.executable,
            "-m",
            "megadistill.launch.workflow.on_export",
            str(self.run.path),
        ]
        with log_file(self.run).open("ab") as log:
            return subprocess.Popen(
                [*command, str(export)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def finish(self, timeout_s: float) -> None:
        """Start the work for the final export, and wait for the submissions to reach Slurm."""
        self.look(at_once=True)
        deadline = time.monotonic() + timeout_s
        for export, child in self._children.items():
            try:
                child.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                note(self.run, f"{export}: its submission was still in progress when the run ended")


def export_watch(run: RunDir) -> ExportWatch:
    """Create the `ExportWatch` that the run's config describes."""
    checkpoint = run.load_config().checkpoint
    final = run.export
    if checkpoint.export_dir is not None:
        final = Path(resolve_path(checkpoint.export_dir)).absolute()
    return ExportWatch(
        run=run, work=checkpoint.on_export, final=final, keep=checkpoint.keep_exports
    )


def delete(export: Path) -> None:
    """Delete an export, renaming it first so that a partial one never looks complete."""
    trash = export.with_name(f".{export.name}.deleted")
    if trash.exists():  # An earlier attempt was interrupted here, and the step was exported again.
        shutil.rmtree(trash)
    export.rename(trash)
    for directory in filter(is_real_directory, export.parent.glob(".step-*.deleted")):
        shutil.rmtree(directory)


def evaluation(run: RunDir, export: Path) -> Path:
    """Return the stage directory of an export's work.

    It is named by step even for the final export, because a finished run can be extended.
    """
    return run.path / "evaluations" / run.step_export(step_of(run, export)).name


def read_evaluations(run: RunDir) -> list[str]:
    """Return one line of progress for each export's work, in step order."""
    roots = sorted((run.path / "evaluations").glob("*"))
    work = run.look_at_config().checkpoint.on_export if roots else None
    lines = []
    for root in roots:
        keys = tuple(path.name for path in (root / "shards").glob("*"))
        record = StageRecord(name=root.name, root=root, tries=work.tries if work else 1, keys=keys)
        lines.append(f"{root.name}: shards done: {record.state({}).progress}")
    return lines


def log_file(run: RunDir) -> Path:
    """Return the log that records what happened to each export."""
    return run.path / "logs" / "on_export.log"


def note(run: RunDir, text: str) -> None:
    """Append a line to the log, or write it to stderr if that fails, as on a full disk."""
    try:
        with log_file(run).open("a") as log:
            log.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {text}\n")
    except OSError as error:
        sys.stderr.write(f"{text} ({error})\n")


def submit_work(run: RunDir, export: Path) -> list[str]:
    """Submit the run's `checkpoint.on_export` for one export, and return the job IDs."""
    config = run.load_config()
    work = config.checkpoint.on_export
    assert work is not None
    step = str(step_of(run, export))
    placeholders = {"{export}": str(export), "{step}": step}
    filled = work.model_copy(update={"args": [fill(word, placeholders) for word in work.args]})
    root = evaluation(run, export)
    stored_config = root / "config.yaml"
    if work.config is not None:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(stored_config, write_yaml(work.read_config()))
    shards = work_shards(filled, label=f"step-{step}", config=stored_config, depends=str(export))
    one_node = config.cluster.model_copy(update={"rollout_gpus_per_node": None})
    stage = ShardedStage(
        name=f"step-{step}",
        root=root,
        shards=shards,
        limits=work,
        cluster=with_resources(one_node, work),
        job_name=f"{config.name}-{step}",
    )
    return stage.submit(live_jobs())


def step_of(run: RunDir, export: Path) -> int:
    """Return the number of optimizer steps after which an export was written."""
    if export.parent == run.exports:
        return int(export.name.removeprefix("step-"))
    return run.exported_step(run.load_config().steps)


def main() -> int:
    """Submit the work for one export. The node process passes RUN and EXPORT as arguments."""
    run = RunDir(Path(sys.argv[1]))
    export = Path(sys.argv[2])
    if shutil.which("sbatch") is None:
        note(run, f"{export}: not submitted, found no sbatch here")
        return 0
    try:
        jobs = submit_work(run, export)
    except ValueError as error:
        note(run, f"{export}: could not be submitted: {error}")
        return 1
    except Exception:  # noqa: BLE001 - users look for the traceback in this log
        note(run, f"{export}: could not be submitted\n{traceback.format_exc()}")
        return 1
    note(run, f"{export}: job {', '.join(jobs)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
