"""Benchmark the trainer's scoring and training passes in one process, without rollout engines.

    python -m tools.bench trainer 1.7b 1.7b,algorithm.loss.kind=reverse_kl,profile
    python -m tools.bench trainer 8b-third 8b-third,precision=fp8_current
    python -m tools.bench trainer 8b,lora,1x32768,parallel.recompute=full

A variant is a model shape, followed by any of these after commas:

    lora               adapters of rank 32 instead of full training
    SEQUENCESxTOKENS   the batch and the mean length of its sequences (default: 64x1024)
    profile            also print the top GPU kernels and host operators of one training step
    KEY=VALUE          a setting of the run, such as batch.micro_batch_tokens=8192

The run is vanilla MOPD on a random model, which also serves as its own teacher. Every call has new
sequence lengths, as real steps do. Consecutive variants reuse the loaded model if they differ only
in the batch or the algorithm. A variant that fails does not stop the others.
"""

import argparse
import gc
import json
import os
import re
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist

from megadistill.algorithms import Mopd
from megadistill.config import RunConfig, load
from megadistill.launch.layout import layout
from megadistill.launch.runtime.compile_caches import compile_caches
from megadistill.models.architectures.families import read_spec
from megadistill.trainer.planning.estimate import GIB, PlannedJob, forward_flops, trainer_memory
from megadistill.trainer.planning.hardware import H100
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.utilisation import peak_flops
from megadistill.types import Prompt, Rollout, Sample, Scored, TokenScores
from tools.bench.random_run import DEFAULT_FOLDER, LORA, SHAPES, write_run

# As under the launcher. Importing Megatron reads these.
os.environ.update(compile_caches(os.environ))
os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")

from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer

# isort: split
from megatron.core import parallel_state

PROMPT_TOKENS = 128
TOP_KERNELS = 30
TOP_OPERATORS = 12
GPU = torch.cuda.is_available()


@dataclass(frozen=True, slots=True, kw_only=True)
class Variant:
    """A run's config, and the length of the sequences that it is timed on."""

    name: str
    config: RunConfig
    tokens: int
    profiles: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Rate:
    """The speed of one pass. Recomputation and the teacher's LM head do not count as FLOPs."""

    seconds: list[float]
    """The time of each call, starting with the warmup, which the rates leave out."""
    tokens_per_s: float
    tflops: float
    share_of_peak: float | None
    """The fraction of the GPU's dense bf16 peak, if that is known."""
    peak_gib: float
    """The peak of allocated GPU memory, or the resident memory on a CPU."""

    def __str__(self) -> str:
        share = f" ({self.share_of_peak:.1%} of peak)" if self.share_of_peak else ""
        warmup, *timed = (f"{seconds:.2f}" for seconds in self.seconds)
        return (
            f"{self.tokens_per_s:,.0f} tokens/s, {self.tflops:.0f} TFLOP/s{share}, "
            f"{self.peak_gib:.1f} GiB; {', '.join(timed)} s after a warmup of {warmup} s"
        )


def parse_variant(name: str, folder: Path) -> Variant:
    """Build a variant from its description, and write its model if that is missing."""
    shape, *parts = name.split(",")
    if shape not in SHAPES:
        raise ValueError(f"{name}: found the shape {shape!r}, expected one of {', '.join(SHAPES)}")
    tokens = 1024
    overrides = []
    for part in parts:
        if batch := re.fullmatch(r"(\d+)x(\d+)", part):
            overrides.append(f"batch.size={batch[1]}")
            tokens = int(batch[2])
        elif part != "profile":
            overrides += LORA if part == "lora" else [part]
    config = load(RunConfig, write_run(folder, shape, gpu=GPU), overrides)
    # With LoRA, a teacher that has the student's files is the student without its adapters.
    teacher = config.teachers["teacher"].model_copy(update={"path": config.student.path})
    config = config.model_copy(
        update={"teachers": {"teacher": teacher} if config.student.lora else {}}
    )
    return Variant(name=name, config=config, tokens=tokens, profiles="profile" in parts)


def random_rollouts(variant: Variant, vocab_size: int, seed: int) -> list[Rollout]:
    """Draw a batch whose lengths vary by a factor of three, and add up to just under its size."""
    rng = np.random.default_rng(seed)
    shares = rng.uniform(0.5, 1.5, variant.config.batch.size)
    total = len(shares) * variant.tokens * rng.uniform(0.99, 1)
    rollouts = []
    for length in (total * shares / shares.sum()).astype(int):
        ids_N = rng.integers(vocab_size, size=length, dtype=np.int32)
        prompt_ids, response_ids_R = np.split(ids_N, [min(PROMPT_TOKENS, length // 2)])
        rollout = Rollout(
            prompt=Prompt(id="", pool="main", messages=(), token_ids=tuple(prompt_ids.tolist())),
            response_ids_R=response_ids_R,
            logprobs_R=np.zeros(len(response_ids_R), np.float32),
            policy_version=0,
            finish_reason="length",
        )
        rollouts.append(rollout)
    return rollouts


def training_samples(
    algorithm: Mopd, teacher: str, rollouts: Sequence[Rollout], scores: Sequence[TokenScores]
) -> list[Sample]:
    """Weight the rollouts as a run does, after reversing the teacher's scores within each.

    The gradient would otherwise be zero, and a GPU multiplies zeros faster than real values.
    """
    scored = [
        Scored(
            rollout=replace(rollout, logprobs_R=own.logprobs_R),
            branch="main",
            student=own,
            teacher=replace(
                own,
                logprobs_R=own.logprobs_R[::-1].copy(),
                hidden_RD=None if own.hidden_RD is None else own.hidden_RD.flip(0),
            ),
        )
        for rollout, own in zip(rollouts, scores, strict=True)
    ]
    return [replace(sample, teacher=teacher) for sample in algorithm.select(scored).samples]


def timed[Result](work: Callable[[], Result]) -> tuple[Result, float]:
    """Return the result of `work`, and the seconds until the GPU has finished it."""
    start = time.perf_counter()
    result = work()
    if GPU:
        torch.cuda.synchronize()
    return result, time.perf_counter() - start


def measure(trainer: MegatronTrainer, variant: Variant, calls: int) -> dict[str, object]:
    """Time a warmup and `calls` more scoring passes and training steps, and print the rates."""
    config = variant.config
    replica = trainer.replica
    spec = replica.models.spec
    algorithm = Mopd.of(config, {})
    teacher = next(iter(config.teachers), STUDENT)
    seconds: dict[str, list[float]] = {"score": [], "train": []}
    peak_gib = {}
    spans = []
    for seed in range(calls + 1):
        rollouts = random_rollouts(variant, spec.vocab_size, seed)
        batch = [rollout.span for rollout in rollouts]
        spans += batch if seed else []
        trainer.memory_gib()  # This resets the peak.
        scores, score_s = timed(partial(replica.read, teacher, batch, algorithm.scoring.teacher))
        peak_gib["score"] = trainer.memory_gib()
        samples = training_samples(algorithm, teacher, rollouts, scores)
        loss = algorithm.loss(partial(replica.measure, samples))
        step = partial(replica.step, samples, loss, learning_rate=1e-6)
        seconds["score"].append(score_s)
        seconds["train"].append(timed(step)[1])
        peak_gib["train"] = trainer.memory_gib()
    lengths = [len(span.token_ids_N) for span in spans]
    flops = sum(forward_flops(spec, len(span.token_ids_N) - 1, span.num_scored) for span in spans)
    peak = peak_flops(torch.cuda.get_device_name()) if GPU else None
    result: dict[str, object] = {}
    for name, passes in {"score": 1, "train": 2 if config.student.lora else 3}.items():
        total_s = sum(seconds[name][1:])
        rate = Rate(
            seconds=seconds[name],
            tokens_per_s=sum(lengths) / total_s,
            tflops=passes * flops / total_s / 1e12,
            share_of_peak=peak and passes * flops / total_s / peak,
            peak_gib=peak_gib[name],
        )
        print(f"  {name}: {rate}", flush=True)
        result[name] = asdict(rate)
    if GPU:
        result["planned_gib"] = planned = planned_gib(config, lengths)
        parts = ", ".join(f"{name} {size:.1f}" for name, size in planned.items() if size)
        print(f"  planned: {sum(planned.values()):.1f} GiB ({parts})", flush=True)
    if variant.profiles:
        print_profile(step)
    return result


def planned_gib(config: RunConfig, lengths: Sequence[int]) -> dict[str, float]:
    """Return the planner's estimate of the memory that PyTorch allocates, by part."""
    spec = read_spec(Path(config.student.path))
    job = PlannedJob(
        config=config,
        student=spec,
        teachers=dict.fromkeys(config.teachers, spec),
        lengths=Lengths(prompt=0, response=float(np.mean(lengths)), longest=max(lengths)),
        hardware=H100,  # Only the overhead, which is left out, depends on the kind of GPU.
        layout=layout(config, 1, 1),
    )
    return {name: size / GIB for name, size in trainer_memory(job).items() if name != "other"}


def print_profile(step: Callable[[], object]) -> None:
    """Profile a training step, and print its longest GPU kernels and host operators."""
    with torch.profiler.profile() as profile:
        _, wall_s = timed(step)
    events = [event for event in profile.key_averages() if not event.is_user_annotation]
    for title, device, count, clock in (
        ("GPU kernels", "CUDA", TOP_KERNELS, "self_device_time_total"),
        ("host operators", "CPU", TOP_OPERATORS, "self_cpu_time_total"),
    ):
        rows = [
            (getattr(e, clock) / 1e3, e.count, e.key)
            for e in events
            if e.device_type.name == device
        ]
        total_ms = sum(ms for ms, _, _ in rows)
        print(f"  {title}: {total_ms:.0f} ms of a profiled step of {1e3 * wall_s:.0f} ms")
        for ms, num_calls, name in sorted(rows, reverse=True)[:count]:
            short_name = re.sub(r"void |(\w+|\(anonymous namespace\))::", "", name)
            print(f"  {ms:7.1f} ms {num_calls:5} x {short_name[:100]}", flush=True)


class LoadedModel:
    """The trainer of the latest variant, which the next one reuses if it can."""

    def __init__(self) -> None:
        self._trainer: MegatronTrainer | None = None
        self.settings: dict[str, object] | None = None

    def trainer_for(self, config: RunConfig) -> MegatronTrainer:
        """Return a trainer with this config. Only the batch and the algorithm need no new one."""
        settings = config.model_dump(exclude={"batch", "algorithm"})
        if self._trainer is None or settings != self.settings:
            self._release()
            self._trainer, seconds = timed(partial(MegatronTrainer, config))
            self.settings = settings
            print(f"  loaded in {seconds:.1f} s", flush=True)
        self._trainer.config = config
        return self._trainer

    def _release(self) -> None:
        """Free the model, and the process groups even if loading it failed."""
        self._trainer = None
        parallel_state.destroy_model_parallel()
        gc.collect()
        if GPU:
            torch.cuda.empty_cache()
            if (left_gib := torch.cuda.memory_allocated() / GIB) > 0.1:
                print(f"  earlier models still hold {left_gib:.1f} GiB, which the peaks include")


def main() -> None:
    """Measure the variants in order, and exit with 1 if any of them failed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("variants", nargs="+", metavar="VARIANT", help=f"of {', '.join(SHAPES)}")
    parser.add_argument("--calls", type=int, default=2, help="timed calls after the warmup")
    parser.add_argument("--profile", action="store_true", help="profile every variant")
    parser.add_argument("--folder", type=Path, default=DEFAULT_FOLDER, help="keeps the models")
    parser.add_argument("--output", type=Path, help="file to append a line of JSON per variant to")
    options = parser.parse_args()
    suffix = ",profile" if options.profile else ""
    try:
        variants = [parse_variant(name + suffix, options.folder) for name in options.variants]
    except ValueError as error:
        parser.error(str(error))
    model = LoadedModel()
    failures = []
    for variant in variants:
        print(variant.name, flush=True)
        try:
            result = measure(model.trainer_for(variant.config), variant, options.calls)
        except Exception:  # noqa: BLE001 - the remaining variants still run
            traceback.print_exc(limit=-8)
            failures.append(variant.name)
            model.settings = None  # The failure may have left the trainer in any state.
            continue
        if options.output:
            with options.output.open("a", encoding="utf-8") as file:
                file.write(json.dumps({"variant": variant.name, **result}) + "\n")
    if dist.is_initialized():
        dist.destroy_process_group()
    if failures:
        sys.exit(f"These variants failed: {' '.join(failures)}")


if __name__ == "__main__":
    main()
