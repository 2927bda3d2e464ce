"""Our sides of the GPU benchmark: an ordinary run, and resuming and converting its checkpoint."""

import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from itertools import batched, pairwise
from statistics import fmean
from typing import Any

from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report.ledger import save_times
from megadistill.launch.rundir import RunDir, is_whole
from tools.bench.step.fixed_lengths import read_events
from tools.bench.step.processes import Process, peak_memory
from tools.bench.step.task import Result, Task

Start = Callable[[str, Sequence[str]], Process]
"""`(side, module and arguments) -> its process`."""


def train(task: Task, start: Start) -> Result:
    """Time a new run's steps, and with LoRA also a checkpoint after them."""
    run = RunDir.of(task.config)
    shutil.rmtree(run.path, ignore_errors=True)
    last = task.steps + 1
    saves = task.config.checkpoint.every == last
    with peak_memory() as peak_gib, closing(_launch(task, start, "ours")) as process:
        ends = [process.until(lambda: _has_logged(run, step)) for step in range(1, last + 1)]  # noqa: B023 - it is called at once
        process.until(run.rollout_file(last).exists)
        if saves:
            process.until(lambda: is_whole(run.checkpoint(last)))
        memory_gib = peak_gib()
    rows = read_metrics(run.metrics_file)[2 : last + 1]
    task.check_tokens([int(row["rollout/tokens"]) for row in rows])
    events = read_events(task.file("ours", "events"))
    busy = list(batched(events[: len(events) // 2 * 2], 2, strict=True))
    phases = [
        _phases(row, end - begin, sum(idle - at for at, idle in busy if begin < idle <= end))
        for row, (begin, end) in zip(rows, pairwise(ends), strict=True)
    ]
    result = {
        "steps_s": [end - begin for begin, end in pairwise(ends)],
        "phases_s": {name: fmean(step[name] for step in phases) for name in phases[0]},
        "startup_s": events[0] - process.started,
        "warmup_s": ends[0] - events[0],
        "peak_gib": memory_gib,
        "trainer_peak_gib": max(row["memory/trainer_gib"] for row in rows),
        "training_share_of_peak": fmean(row.get("train/mfu_peak", 0) for row in rows) or None,
        "attempts": run.num_attempts,
        "overrides": task.overrides,
        "run": str(run.path),
    }
    if saves and (times := save_times(run, last)):
        result |= {"save_blocked_s": times[1] - times[0], "save_s": times[2] - times[0]}
    run.rollout_file(1).unlink()  # `plan` would take the warmup's lengths as typical.
    return result


def resume(task: Task, start: Start) -> Result:
    """Time how long the run takes from its checkpoint to its next request, with warm caches."""
    _saved_run(task)
    events = task.file("resume", "events")
    with closing(_launch(task, start, "resume")) as process:
        return {"startup_s": process.until(events.exists) - process.started}


def convert(task: Task, start: Start) -> Result:
    """Time `megadistill convert hf` on the run's checkpoint, and delete the model again."""
    target = task.folder / "converted"
    command = ["megadistill", "convert", "hf", str(_saved_run(task).path), str(target)]
    try:
        with closing(start("convert", command)) as process:
            seconds = process.until(process.has_succeeded) - process.started
        return {"convert_s": seconds, "gb": sum(f.stat().st_size for f in target.iterdir()) / 1e9}
    finally:
        shutil.rmtree(target, ignore_errors=True)


def _launch(task: Task, start: Start, side: str) -> Process:
    command = ["tools.bench.step.launcher", "train", str(task.config_file), *task.overrides]
    return start(side, command)


def _saved_run(task: Task) -> RunDir:
    run = RunDir.of(task.config)
    if not run.whole_checkpoints():
        raise RuntimeError(f"{run.path} has no checkpoint. Run the side `ours` with LoRA first.")
    return run


def _has_logged(run: RunDir, step: int) -> bool:
    return run.metrics_file.exists() and run.metrics_file.read_bytes().count(b"\n") > step


def _phases(row: Mapping[str, Any], step_s: float, sampling_s: float) -> dict[str, float]:
    """Divide a step's time. Switching includes the transfer of the requests and the responses."""
    copies_s = sum(value for key, value in row.items() if key.startswith("time/switch_waited/"))
    phases = {
        "sampling": sampling_s,
        "scoring": row["time/score"] - copies_s,
        "training": row["time/train"],
        "weight sync": row["time/publish"],
        "switching": row["time/rollout"] - sampling_s + copies_s,
    }
    return phases | {"rest": step_s - sum(phases.values())}
