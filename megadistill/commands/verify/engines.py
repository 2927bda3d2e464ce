"""The engines stage: vLLM's log-probs across weight sync and sleep, and as a served teacher."""

import math
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from statistics import median
from threading import Thread
from typing import Any, get_args

import numpy as np
import torch

from megadistill.commands.verify.findings import (
    StageContext,
    at_least,
    at_most,
    guarded,
    needs_gpu,
    prefixed,
)
from megadistill.commands.verify.parity import nll, random_samples, random_spans
from megadistill.commands.verify.served_teacher import TEACHER, teacher_findings
from megadistill.commands.verify.small_run import (
    CACHE_GIB,
    FIXED_CACHE,
    MEMORY_FRACTION,
    ON_ONE_GPU,
    QWEN3_0_6B,
    make_model,
    make_models,
    write_run,
)
from megadistill.config import RunConfig, load
from megadistill.config.auto_layout import COLOCATED_TP
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.vllm_server import announce
from megadistill.inference.rollout.wire import SleepingWeights
from megadistill.inference.weight_sync.files import publish_files
from megadistill.launch.findings import Finding
from megadistill.launch.foreign_launchers import without_launcher
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node_context import LOCALHOST, free_port
from megadistill.launch.runtime.roles import visible_gpus
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import Prompt

ENGINE = (sys.executable, "-m", "megadistill.inference.rollout.vllm_server")
TEACHER_SERVER = (sys.executable, "-m", "megadistill.inference.rollout.teacher_server")
START_TIMEOUT_S = {"cpu": 150, "cuda": 600}
NUM_PROMPTS = 24
MAX_TOKENS = 32
NUM_IDS = 200
"""Prompts use token IDs below this number, which all test models have."""
NUM_SLEEPS = 3
LARGE_STEP = 1e-2
"""A learning rate high enough that stale weights fail the comparison."""
EXACT = 1e-4
ROUNDED = 0.02
"""Maximum mean log-prob difference of the small test model in fp32 and in bf16, in nats."""
ADVICE = (
    "runs would fail their startup checks; check the vLLM and Megatron versions with "
    "`--only environment`"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineGpus:
    """The GPUs of a vLLM engine. The trainer is always on GPU 0."""

    name: str
    """Prefix for the names of this placement's checks."""
    gpus: tuple[int, ...] = ()

    @property
    def shared(self) -> bool:
        """Whether the engine is colocated with the trainer."""
        return 0 in self.gpus


def placements(context: StageContext) -> list[EngineGpus]:
    """List the placements that this machine has enough GPUs for."""
    if not context.gpu:
        return [EngineGpus(name="")]
    num_gpus = torch.cuda.device_count()
    available = [EngineGpus(name="colocated: ", gpus=(0,))]
    if num_gpus > 1:
        available.append(EngineGpus(name="own GPU: ", gpus=(1,)))
    if num_gpus > 2:
        available.append(EngineGpus(name="tp 2: ", gpus=(1, 2)))
    if (tp := math.gcd(COLOCATED_TP, num_gpus)) > 1:  # The engine that `auto_layout` chooses.
        available.append(EngineGpus(name=f"colocated, tp {tp}: ", gpus=tuple(range(tp))))
    return available


def findings(context: StageContext) -> Iterator[Finding]:
    """Check each placement, and then a served teacher, in separate run directories."""
    largest = max(len(placement.gpus) for placement in placements(context))
    shape = {"num_attention_heads": max(4, largest), **context.small_shape}
    shape = QWEN3_0_6B if context.full_size else shape
    make_models(context.folder, partial(make_model, "qwen3", **shape))
    for placement in placements(context):
        yield from prefixed(placement.name, guarded("engine", compare(context, placement)))
    yield from guarded("served teacher", check_teacher(context))
    if not context.gpu:
        yield needs_gpu("CUDA engines, sleep and wake, NCCL, tensor parallelism")


def make_run(context: StageContext, placement: EngineGpus, **settings: Any) -> RunDir:
    """Create a run directory whose student both the trainer and the engine load.

    `settings` change its `rollout` section.
    """
    rollout = {
        "placement": "colocated" if placement.shared else "dedicated",
        "tp": max(len(placement.gpus), 1),
        "max_tokens": MAX_TOKENS,
        "max_num_seqs": NUM_PROMPTS,
        "start_timeout_s": START_TIMEOUT_S[context.device],
        "timeout_s": START_TIMEOUT_S[context.device],
        "memory_fraction": MEMORY_FRACTION,
        **settings,
    }
    return create_run(context, "engine-" + "-".join(map(str, placement.gpus)), rollout=rollout)


def check_teacher(context: StageContext) -> Iterator[Finding]:
    """Check a served teacher. It is always tiny, so that bf16 errs little."""
    context = replace(context, folder=context.folder / "served")
    make_models(context.folder, partial(make_model, "qwen3", **context.small_shape))
    server = {
        "max_num_seqs": NUM_PROMPTS,
        "memory_fraction": MEMORY_FRACTION,
        "start_timeout_s": START_TIMEOUT_S[context.device],
        "vllm_options": FIXED_CACHE if context.gpu else {},
    }
    teachers = {
        TEACHER: {"path": str(context.folder / TEACHER), "serve": server},
        "domain": {"path": str(context.folder / "domain")},
    }
    run = create_run(context, "teacher", teachers=teachers, evaluate={"every": 0})
    if context.gpu:
        torch.cuda.empty_cache()  # The server takes the GPU that the trainer has used.
    with serving(run, "teacher", (0,) if context.gpu else ()):
        yield from teacher_findings(run, tolerance(run.load_config()))


def create_run(context: StageContext, name: str, **sections: Any) -> RunDir:
    """Create the directory of the tiny run on the stage's device, with some sections replaced."""
    if context.gpu:
        sections |= ON_ONE_GPU
    file = write_run(context.folder, name, **sections)
    config = load(RunConfig, file)
    run = RunDir.of(config)
    run.create(config)
    run.begin_attempt()
    return run


@contextmanager
def serving(run: RunDir, role: str, gpus: tuple[int, ...]) -> Iterator[None]:
    """Start the process of an engine or a teacher, and kill it on exit."""
    command = ENGINE if role == "engine" else TEACHER_SERVER
    # As in a run, a server does not inherit the rendezvous of the trainer in this process.
    environment = without_launcher(os.environ)
    with run.log_file(f"{role}-0", 0).open("wb") as log:
        process = subprocess.Popen(
            [*command, str(run.path), "--index", "0"],
            env=environment | {"CUDA_VISIBLE_DEVICES": visible_gpus(gpus)},
            stdout=log,
            stderr=log,
        )
    address = run.engine_file(0) if role == "engine" else run.teacher_file(0)

    def announce_crash() -> None:
        """Keep the client from waiting for a server that died without announcing its error."""
        code = process.wait()
        if not address.exists():
            announce(address, LOCALHOST, 0, error=f"exit code {code}")

    watcher = Thread(target=announce_crash)
    watcher.start()
    try:
        yield
    finally:
        process.kill()
        watcher.join()


@contextmanager
def connected(run: RunDir, placement: EngineGpus) -> Iterator[tuple[MegatronTrainer, EnginePool]]:
    """Start a run's engine, and its trainer in this process."""
    config = run.load_config()
    assert config.rollout is not None
    # Even a single-rank trainer needs a store, through which the engine's workers connect to it.
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    os.environ.update(MASTER_ADDR=LOCALHOST, MASTER_PORT=str(free_port()))
    with serving(run, "engine", placement.gpus), closing(MegatronTrainer(config)) as trainer:
        yield trainer, EnginePool.connect(run, config.rollout)


def tolerance(config: RunConfig) -> float:
    """Return the mean log-prob difference that rounding can explain, in nats."""
    return EXACT if config.precision == "fp32" else ROUNDED


def compare(context: StageContext, placement: EngineGpus) -> Iterator[Finding]:
    """Compare the engine's log-probs with the trainer's, across weight sync and sleep."""
    run = make_run(context, placement, vllm_options=FIXED_CACHE if context.gpu else {})
    limit = tolerance(run.load_config())
    with connected(run, placement) as (trainer, pool):
        yield at_most("log-probs against the trainer", gap(trainer, pool, 0), limit, ADVICE)
        versions = count(1)

        def check_sync(method: str, sync: Way) -> Iterator[Finding]:
            samples = random_samples([30, 20], NUM_IDS)
            trainer.whole_batch.step(samples, nll, learning_rate=LARGE_STEP)
            sync(version := next(versions))
            difference = gap(trainer, pool, version)
            yield at_most(f"log-probs after weight sync via {method}", difference, limit, ADVICE)

        methods = weight_sync_methods(trainer, pool, run, placement)
        for method, sync in methods.items():
            yield from guarded(f"weight sync via {method}", check_sync(method, sync))
        for weights in get_args(SleepingWeights) if placement.shared else ():
            checks = sleep_and_wake(trainer, pool, weights, methods["files"], versions)
            yield from prefixed(f"sleep ({weights}): ", guarded("sleep and wake", checks))


Way = Callable[[int], int]
"""A weight sync method: version -> the number of bytes sent."""


def weight_sync_methods(
    trainer: MegatronTrainer, pool: EnginePool, run: RunDir, placement: EngineGpus
) -> dict[str, Way]:
    """Return the placement's weight sync methods. On the trainer's GPU, streaming uses CUDA IPC."""

    def by_files(version: int) -> int:
        published = publish_files(trainer.hf_tensors(), run.weights, version)
        pool.publish(version, published.files, published.checksum)
        return published.num_bytes

    def by_memory(version: int) -> int:
        return pool.stream(version, trainer.hf_tensors()).num_bytes

    if placement.shared:  # Files come first, because they are the fallback if IPC fails.
        streaming = "CUDA IPC and NCCL" if len(placement.gpus) > 1 else "CUDA IPC"
        return {"files": by_files, streaming: by_memory}
    return {"memory": by_memory, "files": by_files}


def random_prompts(seed: int) -> Sequence[Prompt]:
    """Create a batch of short, random prompts."""
    spans = random_spans([8] * NUM_PROMPTS, NUM_IDS, seed=seed)
    return [
        Prompt(
            id=str(index), pool="random", messages=(), token_ids=tuple(span.token_ids_N.tolist())
        )
        for index, span in enumerate(spans)
    ]


def gap(trainer: MegatronTrainer, pool: EnginePool, version: int) -> float:
    """Compute the mean |log mu - log pi| of sampled tokens (engine vs. trainer), in nats."""
    rollouts = pool.generate(
        random_prompts(version), range(NUM_PROMPTS), expected_version=version, max_tokens=MAX_TOKENS
    )
    scores = trainer.whole_batch.score(STUDENT, [rollout.span for rollout in rollouts])
    pairs = zip(rollouts, scores, strict=True)
    differences = [rollout.logprobs_R - logprobs_R for rollout, logprobs_R in pairs]
    return float(np.abs(np.concatenate(differences)).mean())


def sleep_and_wake(
    trainer: MegatronTrainer,
    pool: EnginePool,
    weights: SleepingWeights,
    sync: Way,
    versions: Iterator[int],
) -> Iterator[Finding]:
    """Check that one kind of sleep frees the KV cache, and that log-probs match after waking."""
    sync(version := next(versions))
    freed_gib = []
    for _ in range(NUM_SLEEPS):
        before, _ = torch.cuda.mem_get_info()
        pool.sleep(weights)
        freed_gib.append((torch.cuda.mem_get_info()[0] - before) / 2**30)
        if weights == "discard":
            sync(version := next(versions))
        pool.wake()
    # Free memory is that of the whole GPU. The median ignores another stage's allocation meanwhile.
    advice = "sleeping engines do not release their memory; use `rollout.placement: split`"
    yield at_least("memory freed", median(freed_gib), CACHE_GIB / 2, advice, " GiB")
    yield at_most("log-probs after waking", gap(trainer, pool, version), ROUNDED, ADVICE)
