"""The loop stage: train tiny models with CaMOPD, kill the run, resume it and check the export."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from megadistill.commands.verify.findings import (
    GPU_HEAD_DIM,
    StageContext,
    at_most,
    guarded,
    needs_gpu,
    prefixed,
)
from megadistill.commands.verify.fp8 import WHOLE_BLOCKS, gpu_supports
from megadistill.commands.verify.small_run import (
    FIXED_CACHE,
    MEMORY_FRACTION,
    ON_ONE_GPU,
    finish,
    kill_when,
    losses,
    make_model,
    save_model,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import Row, read_metrics
from megadistill.config import RunConfig, load
from megadistill.config.schema import Precision
from megadistill.launch.findings import Finding, judge
from megadistill.launch.rundir import RunDir, is_whole

STEPS = 8
QUICK_STEPS = 4
LOOSE = {"max_mean_log_ratio": 0.2, "max_masked_fraction": 0.2}
"""Relaxed checks, because a few tokens can dominate these statistics for tiny models in bf16."""
HELDOUT = "heldout/general/reverse_kl"
FP8: Precision = "fp8_blockwise"
DIVISIBLE: dict[str, Any] = {
    **WHOLE_BLOCKS,
    "num_attention_heads": 8,
    "num_key_value_heads": 8,
    "head_dim": GPU_HEAD_DIM,
}
"""A shape that an engine of eight GPUs can split, and two trainers into whole FP8 blocks."""
FINE_TUNING_STEPS = 10
FAVORED_WORDS = 8

Sections = dict[str, Any]


def findings(context: StageContext) -> Iterator[Finding]:
    """Train once in each layout that this machine has enough GPUs for."""
    make_teachers(context.folder)
    runs: dict[str, Sections] = {"cpu": {}}
    if context.gpu:
        runs = gpu_runs(torch.cuda.device_count(), fp8=not context.quick and gpu_supports(FP8))
    steps = QUICK_STEPS if context.quick else STEPS
    for name, sections in runs.items():
        file = write_run(
            context.folder, name, steps=steps, checkpoint={"every": steps // 2}, **sections
        )
        yield from guarded(name, run_once(file, name))
    if not context.gpu:
        yield needs_gpu("engines on separate GPUs, and colocated with the trainer")


def make_teachers(directory: Path) -> None:
    """Save a random `general` model, and a `domain` model that is fine-tuned to favor a few words.

    Almost every sampled token shows this difference, so a few steps reliably reduce it. With a
    random difference, the noise of such small batches would decide whether the held-out KL falls.
    """
    model = make_model(**DIVISIBLE)
    save_model(model, directory / "general")
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    for _ in range(FINE_TUNING_STEPS):
        logits_BTV = model(torch.randint(model.config.vocab_size, (8, 20))).logits
        optimizer.zero_grad()
        (-logits_BTV.log_softmax(-1)[..., -FAVORED_WORDS:].mean()).backward()
        optimizer.step()
    save_model(model, directory / "domain")


def gpu_runs(count: int, *, fp8: bool) -> dict[str, Sections]:
    """Return the settings of each run on a node of `count` GPUs, by its name.

    The colocated runs have the layout of a node of `configs/camopd/medical.yaml`.
    """
    common = ON_ONE_GPU | {"cluster": {"gpus_per_node": count}, "checks": LOOSE}
    rollout = {"max_tokens": 8, "max_num_seqs": 8}
    runs: dict[str, Sections] = {}
    if count > 1:
        own = {
            "placement": "split",
            "memory_fraction": MEMORY_FRACTION,
            "vllm_options": FIXED_CACHE,
        }
        runs["split"] = common | {"rollout": rollout | own}
    runs["colocated"] = common | {
        "auto_layout": True,
        "rollout": rollout | {"dispatch": "queue"},
        "parallel": {"recompute": "full"},
    }
    if fp8:
        runs[f"colocated-{FP8}"] = runs["colocated"] | {"precision": FP8}
    return runs


def run_once(file: Path, name: str) -> Iterator[Finding]:
    """Kill a run between two checkpoints, resume it to the end, and check its results."""
    config = load(RunConfig, file)
    run = RunDir.of(config)
    middle = config.steps // 2
    kill_when(
        start(train_command(file)),
        lambda: is_whole(run.checkpoint(middle)) and len(losses(run)) > middle,
    )
    before = read_metrics(run.metrics_file)
    finish(start(train_command(file)))
    after = read_metrics(run.metrics_file)
    advice = f"the run did not resume from where it stopped; see {run.path}"
    resumed = check_resume(before, after, config.steps, advice, exact=config.device == "cpu")
    yield from prefixed(f"{name}: ", resumed)
    measured = [row[HELDOUT] for row in after if HELDOUT in row]
    advice = "training did not move the student toward its teacher; see `--only layers`"
    yield at_most(f"{name}: final / initial held-out KL", measured[-1] / measured[0], 1.0, advice)
    exported = sum(path.stat().st_size for path in run.export.glob("*.safetensors"))
    yield judge(f"{name}: exported", exported > 0, f"{exported / 1e6:.2f} MB", f"see {run.path}")


def check_resume(
    before: Sequence[Row], after: Sequence[Row], steps: int, advice: str, *, exact: bool
) -> Iterator[Finding]:
    """Compare the metrics at the kill and at the end, of a run with a checkpoint at its middle.

    A run that started over would reproduce every loss, so only the timings show which steps ran
    again. With `exact`, these must have the same results, which GPU kernels do not guarantee.
    """
    before = [row for row in before if row["step"]]
    after = [row for row in after if row["step"]]
    pairs = zip(before, after, strict=False)
    repeated = [(old, new) for old, new in pairs if old["time/train"] != new["time/train"]]
    kept = len(before) - len(repeated)
    is_complete = [row["step"] for row in after] == list(range(1, steps + 1))
    found = f"{len(after)} steps, killed after {len(before)}, of which {kept} were kept"
    yield judge("resumed", is_complete and kept >= steps // 2, found, advice)
    check = "steps before the kill"
    if not repeated:
        advice = "the kill came too late to test a repeated step; rerun with `--only loop`"
        yield judge(check, False, "none repeated", advice, otherwise="fail" if exact else "warn")
    elif exact:
        same = all(old[key] == new[key] for old, new in repeated for key in ("loss", "grad_norm"))
        found = f"{len(repeated)} repeated, {'bitwise identical' if same else 'with other results'}"
        yield judge(check, same, found, advice)
