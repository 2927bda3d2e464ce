"""The figures of finished runs, small enough to be committed: a run that has them is not run again.

FIGURES/RUN/config.yaml, metrics.jsonl, progress.json, heldout-step-*.json
FIGURES/RUN/submitted.json    for what they were made
"""

import json
import shutil
from pathlib import Path

from megadistill.launch.workflow.stages import BEGUN, StageRecord
from megadistill.rundir import RunDir
from megadistill.study.results import read_heldout
from megadistill.support.atomic import write_atomic
from megadistill.support.json_files import read_json

HEAVY = ("weights", "export", "exports", "rollouts", "checkpoints")
"""What a finished run leaves that can be made again."""


def are_kept(stage: StageRecord, folder: Path) -> bool:
    """Whether `folder` has a run's figures. Raises `ValueError` where they were made from other inputs."""
    kept = folder / stage.name
    found = read_json(kept / BEGUN)
    if found not in (None, {"digest": stage.digest}):
        raise ValueError(
            f"{kept}: holds the figures of a run that was made from other inputs; change the study's "
            "`figures`, or delete that directory"
        )
    return found is not None


def keep(stage: StageRecord, folder: Path) -> None:
    """Copy a finished run's figures to `folder`, and delete its weights and rollouts."""
    assert stage.run is not None
    run, kept = RunDir(stage.run), folder / stage.name
    if stage.state({}).status != "done":
        return
    if not are_kept(stage, folder):
        kept.mkdir(parents=True, exist_ok=True)
        measured = run.report.glob("heldout-step-*.json")
        for file in (run.config_file, run.metrics_file, run.progress_file, *measured):
            shutil.copyfile(file, kept / file.name)
        write_atomic(kept / BEGUN, json.dumps({"digest": stage.digest}))
    for name in HEAVY:
        shutil.rmtree(run.path / name, ignore_errors=True)


def restore(stage: StageRecord, folder: Path) -> None:
    """Put a run's figures where they came from, unless it was trained there.

    Raises `ValueError` as `are_kept` does, and for held-out values that are damaged.
    """
    assert stage.run is not None
    run, kept = RunDir(stage.run), folder / stage.name
    if not are_kept(stage, folder) or run.num_attempts:
        return
    measured = [run.report / file.name for file in sorted(kept.glob("heldout-step-*.json"))]
    for file in measured:
        read_heldout(kept / file.name, kept / run.heldout_file(0).name)
    run.make_directories()
    stage.root.mkdir(mode=0o700, exist_ok=True)
    # Its progress last, by which it is done; only what differs, or its page would be made again.
    for file in (
        *measured,
        stage.root / BEGUN,
        run.metrics_file,
        run.config_file,
        run.progress_file,
    ):
        text = (kept / file.name).read_text(encoding="utf-8")
        if not file.exists() or file.read_text(encoding="utf-8") != text:
            write_atomic(file, text)
