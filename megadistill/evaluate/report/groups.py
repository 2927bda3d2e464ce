"""Groups runs that repeat one experiment with different seeds."""

from collections.abc import Sequence
from pathlib import Path

from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report.curves import measured_rows
from megadistill.launch.rundir import MAY_CHANGE, RunDir, leaves

MAY_DIFFER = ("name", "runs_dir", "seed", "data.date", *MAY_CHANGE)
"""Settings in which the runs of a group may differ."""


def grouped(runs: Sequence[RunDir]) -> dict[str, list[RunDir]]:
    """Group the runs that differ only in their seeds, and have come equally far.

    Each key joins its members' names. If some runs are behind others, it also says how far.
    """
    groups: dict[tuple[str, str], list[tuple[str, RunDir]]] = {}
    for name, run in zip(unique_names(runs), runs, strict=True):
        groups.setdefault((_settings(run), _unfinished_note(run)), []).append((name, run))
    is_uneven = len({note for _, note in groups}) > 1
    return {
        ", ".join(name for name, _ in members) + note * is_uneven: [run for _, run in members]
        for (_, note), members in groups.items()
    }


def unique_names(runs: Sequence[RunDir]) -> list[str]:
    """Return the runs' names, with as many parent directories as it takes to tell them apart."""
    paths = {run.path for run in runs}

    def name(path: Path) -> str:
        endings = (path.parts[-count:] for count in range(1, len(path.parts)))
        others = [other.parts for other in paths - {path}]
        own = (one for one in endings if all(parts[-len(one) :] != one for parts in others))
        return str(Path(*next(own, path.parts)))

    return [name(run.path) for run in runs]


def _settings(run: RunDir) -> str:
    """Return a key that is equal for repetitions of one experiment."""
    settings = leaves(run.look_at_config().model_dump(mode="json"))
    return str({key: value for key, value in settings.items() if not key.startswith(MAY_DIFFER)})


def _unfinished_note(run: RunDir) -> str:
    """Name an unfinished run's last evaluation.

    Finished runs get no note, even if a deadline or early stopping ended them at different steps.
    """
    rows = measured_rows(read_metrics(run.metrics_file))
    step = rows[-1]["step"] if rows else 0
    is_finished = run.read_progress().done or step >= run.look_at_config().steps
    return "" if is_finished else f" (unfinished, at step {step})"
