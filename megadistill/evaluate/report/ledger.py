"""The cost of each phase of a run, in seconds, tokens and GPU-hours.

Steps that were repeated after resuming count once, as in the metrics file.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from megadistill.common.metrics import ACTIVITIES, read_metrics
from megadistill.config import RunConfig
from megadistill.launch.layout import allocated_gpus
from megadistill.launch.rundir import WHOLE, RunDir, step_of

SECONDS = (*(f"{name} s" for name in ACTIVITIES), "other s")
LEDGER = {
    "steps": ",.0f",
    **dict.fromkeys((*SECONDS, "save s", "total s", "hidden rollout s"), ",.1f"),
    **dict.fromkeys(("rollout tokens", "rollout tokens per s"), ",.0f"),
    **dict.fromkeys(("trained tokens", "trained tokens per s"), ",.0f"),
    "MFU": ".0%",
    **dict.fromkeys(("published GB", "published GB per s", "GPU-hours"), ",.2f"),
}
"""Column -> its number format."""
HEADINGS = {
    "publish s": "weight sync s",
    "hidden rollout s": "overlapped rollout s",
    "MFU": "of matmul rate",  # This is `train/mfu`, which is not relative to the hardware's peak.
    "published GB": "synced GB",
    "published GB per s": "synced GB per s",
}
"""Headings of the columns that are shown under another name."""

Row = Mapping[str, Any]  # One line of metrics.jsonl.


def cost_ledger(run: RunDir, config: RunConfig) -> pd.DataFrame:
    """Tabulate the cost of each phase, in the order of its first step, followed by the total.

    Unknown values are NaN: the rate of something that did not happen, GPU-hours of a CPU run, and
    the checkpoint time of a single phase.
    """
    rows = read_metrics(run.metrics_file)
    per_step = step_costs(rows)
    phases = pd.Series([str(row.get("branch", "?")) for row in rows], dtype=str)
    costs = per_step.groupby(phases, sort=False).sum()
    costs.loc["all"] = per_step.sum()
    save_s = save_seconds(run, config, rows)
    costs["save s"] = [math.nan] * (len(costs) - 1) + [math.nan if save_s is None else save_s]
    costs["total s"] = costs[[*SECONDS, "save s"]].sum(axis=1)
    sampling = costs["rollout s"] + costs["hidden rollout s"]
    costs["rollout tokens per s"] = costs["rollout tokens"] / sampling
    costs["trained tokens per s"] = costs["trained tokens"] / costs["train s"]
    costs["MFU"] = (costs["multiplying s"] / costs["train s"]).replace(0.0, math.nan)
    costs["published GB per s"] = costs["published GB"] / costs["publish s"]
    costs["GPU-hours"] = (allocated_gpus(config) or math.nan) * costs["total s"] / 3600
    costs["teacher"] = [teachers_of(config, phase) or "-" for phase in costs.index]
    return costs.replace(math.inf, math.nan)


def heading(column: str) -> str:
    """Return the heading under which a column of the ledger is shown."""
    return HEADINGS.get(column, column)


def ledger_table(costs: pd.DataFrame) -> pd.DataFrame:
    """Format the ledger for display."""
    numbers = {
        heading(name): [
            "-" if math.isnan(value) else format(value, pattern) for value in costs[name]
        ]
        for name, pattern in LEDGER.items()
    }
    return pd.DataFrame({"phase": costs.index, "teacher": list(costs.teacher), **numbers})


def step_costs(rows: Sequence[Row]) -> pd.DataFrame:
    """Tabulate each step's seconds by activity, and its tokens."""
    keys = {f"{name} s": f"time/{name}" for name in ACTIVITIES} | {
        "hidden rollout s": "time/rollout_hidden",  # Sampling that overlapped with training.
        "rollout tokens": "rollout/tokens",
        "trained tokens": "train/tokens",
        "published GB": "publish/gb",
        "gradients s": "time/probe",
    }
    frame = pd.DataFrame(rows)
    table = pd.DataFrame({name: frame.get(key) for name, key in keys.items()}, index=frame.index)
    table = table.astype(float).fillna(0.0)
    table["evaluate s"] += table.pop("gradients s")  # Neither is part of `time/step`.
    table["multiplying s"] = table["train s"] * frame.get("train/mfu", math.nan)
    table["steps"] = [float(row["step"] > 0) for row in rows]
    known = table[[f"{name} s" for name in ACTIVITIES if name != "evaluate"]].sum(axis=1)
    step_s = frame.get("time/step", known)
    table["other s"] = (step_s - known).clip(lower=0).fillna(0.0)
    return table


def teachers_of(config: RunConfig, phase: str) -> str:
    """Join the names of the teachers that a phase's branches use."""
    branches = config.algorithm.all_branches()
    named = [branches[name].teacher for name in phase.split("+") if name in branches]
    return ", ".join(dict.fromkeys(filter(None, named)))


def save_seconds(run: RunDir, config: RunConfig, rows: Sequence[Row]) -> float | None:
    """Estimate how long training was blocked by checkpoints.

    This is the mean over the checkpoints still on disk times the number written, plus the time to
    finish the last one, which no step overlaps. Those beyond `checkpoint.every` count only while
    they are on disk.
    """
    seconds = []
    end_s = 0.0
    steps = run.read_progress().steps or config.steps
    for directory in run.checkpoints():
        step = step_of(directory)
        if (times := save_times(run, step)) is None:
            continue
        started, unblocked, ended = times
        seconds += [unblocked - started] if unblocked >= started else []
        end_s = max(ended - unblocked, 0.0) if step == steps else end_s
    last = max((row["step"] for row in rows), default=0)
    every = config.checkpoint.every
    saves = len({*range(every, last + 1, every), *map(step_of, run.checkpoints())})
    return saves * sum(seconds) / len(seconds) + end_s if seconds else None


def save_times(run: RunDir, step: int) -> tuple[float, float, float] | None:
    """Return when a checkpoint started, unblocked training and finished, or None if it is gone.

    The times are file modification times. A step's rollouts are written just before its checkpoint
    starts, `metadata.json` when training continues, and the completion marker last.
    """
    directory = run.checkpoint(step)
    files = run.rollout_file(step), directory / "metadata.json", directory / WHOLE
    if not all(file.exists() for file in files):
        return None
    started, unblocked, ended = (file.stat().st_mtime for file in files)
    return started, unblocked, ended
