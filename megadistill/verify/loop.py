"""CaMOPD on tiny models as a user starts it: killed once, resumed, exported."""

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

STEPS, QUICK_STEPS = 8, 4
LOOSE = {"max_mean_log_ratio": 0.2, "max_masked_fraction": 0.2}
"""In bf16 few tokens of tiny models decide."""
HELDOUT = "heldout/general/reverse_kl"


def findings(context: StageContext) -> Iterator[Finding]:
    """A run for every placement of engines that there are GPUs for."""
    make_models(context.folder)
    count = torch.cuda.device_count() if context.gpu else 0
    places = ["split", "colocated"] if count > 1 else ["colocated"] if count else ["cpu"]
    for place in places:
        changes: dict[str, Any] = {"steps": QUICK_STEPS if context.quick else STEPS}
        if count:
            rollout = {"max_tokens": 8, "max_num_seqs": 8, "placement": place}
            changes |= {"device": "cuda", "precision": "bf16", "cluster": {"gpus_per_node": count}}
            changes |= {"rollout": rollout | {"memory_fraction": 0.3}, "checks": LOOSE}
        yield from run_once(write_run(context.folder, place, **changes), place)
    if not context.gpu:
        yield needs_gpu("engines on GPUs of their own, and taking turns with the trainer")


def run_once(file: Path, name: str) -> Iterator[Finding]:
    """Kill it in its middle, let it finish, and look at what it has left."""
    config = load(RunConfig, file)
    run = RunDir.of(config)
    middle = config.steps // 2
    kill_when(start(train_command(file)), lambda: is_whole(run.checkpoint(middle)))
    before = losses(run)
    finish(start(train_command(file)))
    after = losses(run)
    advice = f"a resumed run does not go on where it was: see {run.path}"
    steps = [step for step, *_ in after]
    found = f"{len(steps)} steps, killed after {len(before)}"
    yield judge(f"{name}: resumed", steps == list(range(1, config.steps + 1)), found, advice)
    if config.device == "cpu":
        same = after[: len(before)] == before
        yield judge(f"{name}: steps before the kill", same, "equal to the bit", advice)
    measured = [row[HELDOUT] for row in read_metrics(run.metrics_file) if HELDOUT in row]
    advice = "training does not bring the student nearer to its teacher: see `--only layers`"
    yield at_most(f"{name}: held-out KL over its start", measured[-1] / measured[0], 1.0, advice)
    exported = sum(path.stat().st_size for path in run.export.glob("*.safetensors"))
    yield judge(f"{name}: exported", exported > 0, f"{exported / 1e6:.2f} MB", f"see {run.path}")
    total = cost_ledger(run, config).loc["all"]
    for activity in ACTIVITIES:
        yield figure(f"{name}: {activity}", float(total[f"{activity} s"]), " s")
