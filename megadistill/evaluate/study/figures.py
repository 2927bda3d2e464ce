"""Saved results of a study's finished runs, small enough to commit to version control.

A run whose results are in the study's `results_dir` is not trained again.

    RESULTS_DIR/RUN/config.yaml, metrics.jsonl, progress.json, heldout-step-*.json
    RESULTS_DIR/RUN/submitted.json    hash of the run's inputs
"""

import json
import re
from contextlib import suppress
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.user_files import discard, is_real_directory, set_aside
from megadistill.config.core_yaml import read_yaml, write_yaml
from megadistill.config.credentials import shareable
from megadistill.evaluate.study.results import read_heldout
from megadistill.launch.rundir import RunDir, drop_checkpoint, is_own_step, step_entries
from megadistill.launch.workflow.stages import BEGUN, StageRecord
from megadistill.migrations.settings.formats import FORMAT_FILE
from megadistill.migrations.settings.kept_defaults import KEPT_DEFAULTS

HEAVY = ("best", "weights", "export", "exports", "rollouts", "checkpoints")
"""Large directories of a finished run that can be recreated, and are therefore deleted."""
STEP_FILE = re.compile(r"\.?(version-\d+(\.\w+\.tmp)?/.+|step-\d+\.parquet(\.\w+\.tmp)?)")
"""Matches the files that a run writes to `weights` and `rollouts`, complete or not."""


def has_saved_results(stage: StageRecord, folder: Path) -> bool:
    """Check whether `folder` holds a run's results.

    Raises `ValueError` if the saved results were produced from different inputs.
    """
    saved = folder / stage.name
    record = read_json(saved / BEGUN)
    if record not in (None, {"digest": stage.digest}):
        raise ValueError(
            f"{saved}: holds the results of a run with different inputs; change the study's "
            "`results_dir`, or delete that directory"
        )
    return record is not None


def keep(stage: StageRecord, folder: Path) -> None:
    """Copy a finished run's results to `folder`, and delete its weights and rollouts."""
    assert stage.run is not None
    run = RunDir(stage.run)
    saved = folder / stage.name
    if stage.state({}).status != "done":
        return
    if not has_saved_results(stage, folder):
        saved.mkdir(parents=True, exist_ok=True)
        results = [*run.report.glob("heldout-step-*.json"), *filter(Path.exists, _optional(run))]
        for file in (run.config_file, run.metrics_file, run.progress_file, *results):
            text = file.read_text(encoding="utf-8")
            if file == run.config_file:
                text = write_yaml(shareable(read_yaml(text)))
            copy = saved / file.name
            if copy.is_symlink() or (copy.exists() and copy.read_bytes() != text.encode()):
                set_aside(copy)
            write_atomic(copy, text)
        write_atomic(saved / BEGUN, json.dumps({"digest": stage.digest}))
    _drop_heavy(run)


def _optional(run: RunDir) -> list[Path]:
    """List the saved files that a run may lack. The last two say what its unset settings mean."""
    return [run.result_file, run.path / KEPT_DEFAULTS, run.path / FORMAT_FILE]


def _drop_heavy(run: RunDir) -> None:
    """Delete what the run wrote to its `HEAVY` folders, except in those that are links."""
    for folder in filter(is_real_directory, (run.path / name for name in HEAVY)):
        if folder == run.export:
            discard(folder, run.exported_files(folder), ignore_errors=True)
        elif folder in (run.exports, run.best):
            for export in filter(is_own_step, step_entries(folder)):
                discard(export, run.exported_files(export), ignore_errors=True)
        elif folder.name == "checkpoints":
            for checkpoint in run.checkpoints():
                drop_checkpoint(checkpoint)
        else:
            discard(folder, lambda name: bool(STEP_FILE.fullmatch(name)), ignore_errors=True)
        with suppress(OSError):  # It is gone, or holds the user's files.
            folder.rmdir()


def restore(stage: StageRecord, folder: Path) -> None:
    """Copy saved results back into the run directory, unless the run was trained there.

    Raises `ValueError` if the results come from different inputs or are corrupt.
    """
    assert stage.run is not None
    run = RunDir(stage.run)
    saved = folder / stage.name
    if not has_saved_results(stage, folder) or run.num_attempts:
        return
    heldout_files = [run.report / file.name for file in sorted(saved.glob("heldout-step-*.json"))]
    for file in heldout_files:
        read_heldout(saved / file.name, saved / run.heldout_file(0).name)
    run.make_directories()
    stage.root.mkdir(exist_ok=True)
    # Write the progress file last, because it marks the run as done. Skip unchanged files, since a
    # new modification time would cause the run's report to be regenerated.
    for file in (
        *heldout_files,
        *(file for file in _optional(run) if (saved / file.name).exists()),
        stage.root / BEGUN,
        run.metrics_file,
        run.config_file,
        run.progress_file,
    ):
        text = (saved / file.name).read_text(encoding="utf-8")
        if not file.exists() or file.read_text(encoding="utf-8") != text:
            write_atomic(file, text)
