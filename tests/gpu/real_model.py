"""Compare CaMOPD on the real SmolLM2-135M between the CPU path and an emulated GPU. Not run by CI.

    python -m tests.gpu.real_model DIRECTORY

It fine-tunes a small medical specialist, recovers it on both paths in each precision, and prints the
losses as a Markdown table. It exits with 1 if the paths differ in fp32 by more than rounding.
"""

import os
import subprocess
import sys
from pathlib import Path

import pyarrow.parquet as pq

from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir
from tests.emulator.environment import emulated_environment

CONFIGS = Path(__file__).parents[2] / "configs" / "embedded"
STEPS = 4
FP32_TOLERANCE = 1e-3
PRECISIONS = {"fp32": "fp32", "bf16": "bf16", "fp8_current": "fp8_emulated"}
"""Each precision of a GPU, and its counterpart on a CPU."""
COMMON = [f"steps={STEPS}", "parallel.dp=1", "log.wandb=off"]
RECOVERY = [
    "batch.size=4",
    "rollout.max_tokens=16",
    "rollout.engines=1",
    "algorithm.schedule.general=1",
    "optimizer.lr=1e-5",
    *(
        f"evaluate.heldout.{name}.{setting}"
        for name in ("general", "domain")
        for setting in ("prompts=1", "max_tokens=4")
    ),
    "checkpoint.export=false",
]
ON_GPUS = ["device=cuda", "cluster.gpus_per_node=2", "rollout.placement=split"]


def train(directory, name, config, overrides, environment=()):
    """Run to the end, or resume, and return the run's directory."""
    command = [sys.executable, "-m", "megadistill", "train", str(CONFIGS / config)]
    command += [f"runs_dir={directory}", f"name={name}", *COMMON, *overrides]
    subprocess.run(command, env=os.environ | dict(environment), stdout=sys.stderr, check=True)
    return RunDir(directory / name)


def responses(run, step):
    return pq.read_table(run.rollout_file(step), columns=["response_ids"]).to_pylist()


def main(directory):
    specialist = directory / "specialist-model"
    overrides = [
        "precision=fp32",
        "optimizer.warmup_steps=0",
        f"checkpoint.export_dir={specialist}",
    ]
    train(directory, "specialist", "sft_medical.yaml", overrides)
    recovery = [*RECOVERY, f"student.path={specialist}", f"teachers.domain.path={specialist}"]
    gpus = emulated_environment(directory / "gpus", 2)
    lines = [
        "| Precision | Step | Loss, CPU | Loss, emulated GPU | Gradient norm, CPU | Emulated GPU "
        "| Same responses |",
        "| --- | --- | --- | --- | --- | --- | --- |",
    ]
    agree = True
    for precision, on_cpu in PRECISIONS.items():
        config = "camopd_medical.yaml"
        cpu = train(directory, f"cpu-{on_cpu}", config, [*recovery, f"precision={on_cpu}"])
        overrides = [*recovery, f"precision={precision}", *ON_GPUS]
        gpu = train(directory, f"gpu-{precision}", config, overrides, gpus)
        rows = [read_metrics(run.metrics_file)[1:] for run in (cpu, gpu)]
        for step, (theirs, ours) in enumerate(zip(*rows, strict=True), start=1):
            same = responses(cpu, step) == responses(gpu, step)
            lines.append(
                f"| {precision} | {step} | {theirs['loss']:.6f} | {ours['loss']:.6f} "
                f"| {theirs['grad_norm']:.4f} | {ours['grad_norm']:.4f} | {'yes' if same else 'no'} |"
            )
            if precision == "fp32":
                agree &= abs(theirs["loss"] - ours["loss"]) <= FP32_TOLERANCE
    sys.stdout.write("\n".join(lines) + "\n")
    return 0 if agree else 1


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(main(Path(sys.argv[1]).absolute()))
