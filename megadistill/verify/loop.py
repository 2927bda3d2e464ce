"""The loop stage: train tiny models with CaMOPD, kill the run, resume it and check the export."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from megadistill.config import RunConfig, load
from megadistill.metrics import ACTIVITIES, read_metrics
from megadistill.report.ledger import cost_ledger
from megadistill.rundir import RunDir, is_whole
from megadistill.verify.doctor import Finding, judge
from megadistill.verify.findings import StageContext, at_most, figure, needs_gpu
from megadistill.verify.small_run import (
    finish,
    kill_when,
    losses,
    make_models,
    start,
    train_command,
    write_run,
)

STEPS = 8
QUICK_STEPS = 4
LOOSE = {"max_mean_log_ratio": 0.2, "max_masked_fraction": 0.2}
"""Relaxed checks, because a few tokens can dominate these statistics for tiny models in bf16."""
HELDOUT = "heldout/general/reverse_kl"


def findings(context: StageContext) -> Iterator[Finding]:
    """Train once for each engine placement that this machine has enough GPUs for."""
    make_models(context.folder)
    count = torch.cuda.device_count() if context.gpu else 0
    placements = ["split", "colocated"] if count > 1 else ["colocated"] if count else ["cpu"]
    steps = QUICK_STEPS if context.quick else STEPS
    for placement in placements:
        changes: dict[str, Any] = {"steps": steps, "checkpoint": {"every": steps // 2}}
        if count:
            rollout = {"max_tokens": 8, "max_num_seqs": 8, "placement": placement}
            changes |= {"device": "cuda", "precision": "bf16", "cluster": {"gpus_per_node": count}}
            changes |= {"rollout": rollout | {"memory_fraction": 0.3}, "checks": LOOSE}
        yield from run_once(write_run(context.folder, placement, **changes), placement)
    if not context.gpu:
        yield needs_gpu("engines on separate GPUs, and colocated with the trainer")


def run_once(file: Path, name: str) -> Iterator[Finding]:
    """Kill a run between two checkpoints, resume it to the end, and check its results."""
    config = load(RunConfig, file)
    run = RunDir.of(config)
    middle = config.steps // 2
    kill_when(
        start(train_command(file)),
        lambda: is_whole(run.checkpoint(middle)) and len(losses(run)) > middle,
    )
    before = losses(run)
    repeated = 0 if is_whole(run.checkpoint(config.steps)) else len(before) - middle
    finish(start(train_command(file)))
    after = losses(run)
    advice = f"the run did not resume from where it stopped; see {run.path}"
    steps = [step for step, *_ in after]
    found = f"{len(steps)} steps, killed after {len(before)}"
    yield judge(f"{name}: resumed", steps == list(range(1, config.steps + 1)), found, advice)
    if config.device == "cpu":
        same = after[: len(before)] == before
        found = f"{repeated} repeated, {'bitwise identical' if same else 'with other results'}"
        yield judge(f"{name}: steps before the kill", same and repeated > 0, found, advice)
    measured = [row[HELDOUT] for row in read_metrics(run.metrics_file) if HELDOUT in row]
    advice = "training did not move the student toward its teacher; see `--only layers`"
    yield at_most(f"{name}: final / initial held-out KL", measured[-1] / measured[0], 1.0, advice)
    exported = sum(path.stat().st_size for path in run.export.glob("*.safetensors"))
    yield judge(f"{name}: exported", exported > 0, f"{exported / 1e6:.2f} MB", f"see {run.path}")
    total = cost_ledger(run, config).loc["all"]
    for activity in ACTIVITIES:
        yield figure(f"{name}: {activity}", float(total[f"{activity} s"]), " s")
