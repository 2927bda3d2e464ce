"""vLLM beside the trainer: equal log-probabilities, before and after new weights; sleep and wake."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch

from megadistill.config import RunConfig, load
from megadistill.config.schema import ChecksConfig
from megadistill.launch.runtime.node_context import LOCALHOST, free_port
from megadistill.launch.runtime.roles import visible_gpus
from megadistill.megatron.engine import STUDENT, Engine
from megadistill.rollout.client import EnginePool
from megadistill.rundir import RunDir
from megadistill.types import Prompt
from megadistill.verify.doctor import Finding
from megadistill.verify.findings import StageContext, at_least, at_most, figure, needs_gpu
from megadistill.verify.parity import nll, random_samples, random_spans
from megadistill.verify.small_run import QWEN3_0_6B, make_model, make_models, write_run
from megadistill.weight_sync.files import publish_files

ENGINE = (sys.executable, "-m", "megadistill.rollout.vllm_server")
START_TIMEOUT_S = {"cpu": 150, "cuda": 600}
NUM_PROMPTS, MAX_TOKENS = 24, 32
NUM_IDS = 200
"""Of which prompts are made; all models have them."""
MEMORY_FRACTION = 0.3
"""Of a GPU, for an engine that shares it."""
LARGE_STEP = 1e-2
"""A learning rate after which old weights cannot pass for the new ones."""
EXACT = 1e-4
"""Mean gap in fp32, in nats."""
ADVICE = "runs would refuse to begin: are both versions those of `--only environment`?"


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """Where an engine is, seen from the trainer on GPU 0."""

    name: str
    """Before what is found of it."""
    gpus: tuple[int, ...] = ()

    @property
    def shared(self) -> bool:
        """Whether it takes turns with the trainer."""
        return self.gpus == (0,)


def placements(context: StageContext) -> list[Placement]:
    """As many as there are GPUs for."""
    if not context.gpu:
        return [Placement(name="")]
    count = torch.cuda.device_count()
    found = [Placement(name="colocated: ", gpus=(0,))]
    if count > 1:
        found.append(Placement(name="own GPU: ", gpus=(1,)))
    if count > 2:
        found.append(Placement(name="tp 2: ", gpus=(1, 2)))
    return found


def findings(context: StageContext) -> Iterator[Finding]:
    """Each placement with a run of its own."""
    shape = QWEN3_0_6B if context.gpu and not context.quick else {}
    make_models(context.folder, partial(make_model, "qwen3", **shape))
    for placement in placements(context):
        run = make_run(context, placement)
        with serving(run, placement):
            for finding in compare(run, placement):
                yield replace(finding, check=placement.name + finding.check)
    if not context.gpu:
        yield needs_gpu("CUDA engines, sleep and wake, NCCL, tp 2")


def make_run(context: StageContext, placement: Placement) -> RunDir:
    """A run directory whose student both sides load."""
    rollout = {
        "placement": "colocated" if placement.shared else "dedicated",
        "tp": max(len(placement.gpus), 1),
        "max_tokens": MAX_TOKENS,
        "max_num_seqs": NUM_PROMPTS,
        "start_timeout_s": START_TIMEOUT_S[context.device],
        "timeout_s": START_TIMEOUT_S[context.device],
        "memory_fraction": MEMORY_FRACTION,
    }
    gpus = {"device": "cuda", "precision": "bf16", "cluster": {"gpus_per_node": 1}}
    name = "engine-" + "-".join(map(str, placement.gpus))
    file = write_run(context.folder, name, rollout=rollout, **(gpus if context.gpu else {}))
    config = load(RunConfig, file)
    run = RunDir.of(config)
    run.create(config)
    run.begin_attempt()
    return run


@contextmanager
def serving(run: RunDir, placement: Placement) -> Iterator[None]:
    """The engine's process, from its start on; it is gone afterwards."""
    with run.log_file("engine-0", 0).open("wb") as log:
        process = subprocess.Popen(
            [*ENGINE, str(run.path), "--index", "0"],
            env={**os.environ, "CUDA_VISIBLE_DEVICES": visible_gpus(placement.gpus)},
            stdout=log,
            stderr=log,
        )
    try:
        yield
    finally:
        process.kill()
        process.wait()


def compare(run: RunDir, placement: Placement) -> Iterator[Finding]:
    """What the engine says of its samples against what the trainer says, with old and new weights."""
    begun, config = time.monotonic(), run.load_config()
    assert config.rollout is not None
    # Alone in its world, and yet with a store at which the engine's workers find it.
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    os.environ.update(MASTER_ADDR=LOCALHOST, MASTER_PORT=str(free_port()))
    with closing(Engine(config)) as trainer:
        pool = EnginePool.connect(run, config.rollout)
        yield figure("start of engine and trainer", time.monotonic() - begun, " s")
        limit = EXACT if config.precision == "fp32" else ChecksConfig().max_mean_log_ratio
        yield at_most("log-probs against the trainer", gap(trainer, pool, 0), limit, ADVICE)
        yield from renew(trainer, pool, ways_of(trainer, pool, run, placement), limit)
        if placement.shared:
            yield from sleep_and_wake(trainer, pool, limit)


Way = Callable[[int], int]
"""Publishes a version of the weights; returns its bytes."""


def ways_of(trainer: Engine, pool: EnginePool, run: RunDir, placement: Placement) -> dict[str, Way]:
    """How new weights can reach this engine; NCCL does not send within one GPU."""

    def by_files(version: int) -> int:
        published = publish_files(trainer.hf_tensors(), run.weights, version)
        pool.publish(version, published.files, published.checksum)
        return published.num_bytes

    def by_memory(version: int) -> int:
        return pool.stream(version, trainer.hf_tensors()).num_bytes

    return {"files": by_files} if placement.shared else {"memory": by_memory, "files": by_files}


def renew(
    trainer: Engine, pool: EnginePool, ways: Mapping[str, Way], limit: float
) -> Iterator[Finding]:
    """Train, publish and compare again, once each way."""
    for version, (way, publish) in enumerate(ways.items(), start=1):
        trainer.step(random_samples([30, 20], NUM_IDS), nll, learning_rate=LARGE_STEP)
        begun = time.monotonic()
        speed = publish(version) / 1e9 / (time.monotonic() - begun)
        yield figure(f"new weights by {way}", speed, " GB/s")
        new = gap(trainer, pool, version)
        yield at_most(f"log-probs after new weights by {way}", new, limit, ADVICE)


def gap(trainer: Engine, pool: EnginePool, version: int) -> float:
    """Mean |log mu - log pi| of sampled tokens, in nats."""
    spans = random_spans([8] * NUM_PROMPTS, NUM_IDS, seed=version)
    prompts = [
        Prompt(
            id=str(index), pool="random", messages=(), token_ids=tuple(span.token_ids_N.tolist())
        )
        for index, span in enumerate(spans)
    ]
    rollouts = pool.generate(prompts, range(NUM_PROMPTS), expected_version=version)
    scores = trainer.score(STUDENT, [rollout.span for rollout in rollouts])
    pairs = zip(rollouts, scores, strict=True)
    return float(np.abs(np.concatenate([one.logprobs_R - own for one, own in pairs])).mean())


def sleep_and_wake(trainer: Engine, pool: EnginePool, limit: float) -> Iterator[Finding]:
    """What the trainer gains while the engine sleeps, and that it wakes as it was."""
    before, total = torch.cuda.mem_get_info()
    pool.sleep()
    freed = (torch.cuda.mem_get_info()[0] - before) / 2**30
    least = 0.5 * MEMORY_FRACTION * total / 2**30
    advice = "sleeping engines keep their memory: use `rollout.placement: split`"
    yield at_least("memory freed by sleep", freed, least, advice, " GiB")
    pool.wake()
    yield at_most("log-probs after waking", gap(trainer, pool, 1), limit, ADVICE)
