"""The speed stage: matmuls, links, the LM head, and the planner's rates of trainer and engine.

Nothing else may use the GPUs meanwhile, so the other stages time nothing.
"""

import gc
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import torch

from megadistill.commands.verify import engines
from megadistill.commands.verify.findings import StageContext, figure, guarded, needs_gpu, prefixed
from megadistill.commands.verify.fp8 import PRECISIONS, gpu_supports
from megadistill.commands.verify.hardware_speed import links, rates
from megadistill.commands.verify.head_speed import head_costs
from megadistill.commands.verify.parity import nll, random_samples, run_config
from megadistill.commands.verify.small_run import QWEN3_0_6B, make_model, save_model
from megadistill.config.schema import Precision
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.launch.findings import Finding
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer.planning.estimate import forward_flops
from megadistill.trainer.planning.hardware import H100
from megadistill.types import Prompt, Sample

MAX_TOKENS = 8192
"""The length of the longest sequences that are timed."""
QWEN3_8B_LAYERS: dict[str, Any] = {
    "num_hidden_layers": 2,
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": MAX_TOKENS,
    "initializer_range": 0.02,
}
"""Two layers of Qwen3-8B. Narrower ones would not keep a GPU busy."""
NUM_SAMPLES = 32
"""Enough sequences that the optimizer takes a negligible part of a step."""
CACHE_FRACTION = 0.15
"""The fraction of a GPU's memory that the timed responses fill with keys and values."""
MEMORY_FRACTION = 0.3
"""The fraction of a GPU's memory for the timed engine."""


def findings(context: StageContext) -> Iterator[Finding]:
    """Time each part in turn. `--quick` leaves out the trainer and the engine."""
    with torch.device(context.device):
        yield from guarded("matmuls", rates(context))
    if not context.gpu:
        yield needs_gpu("NVLink, the LM head at 32K tokens, training and decoding")
        return
    parts = {"links": links(), "LM head": head_costs(context)}
    if not context.quick:
        parts |= {"training": training_speed(context), "engine": engine_speed(context)}
    for name, part in parts.items():
        gc.collect()
        torch.cuda.empty_cache()
        yield from guarded(name, part)


def training_speed(context: StageContext) -> Iterator[Finding]:
    """Time a training step on one GPU in bf16, and then in each FP8 recipe."""
    directory = save_model(make_model("qwen3", **QWEN3_8B_LAYERS), context.folder / "layers")
    spec = read_spec(directory)
    samples = random_samples([MAX_TOKENS] * NUM_SAMPLES, spec.vocab_size)
    spans = [sample.span for sample in samples]
    flops = 3 * sum(forward_flops(spec, len(span.token_ids_N), span.num_scored) for span in spans)
    seconds = step_seconds(directory, "bf16", samples)
    yield figure("training speed", flops / seconds / 1e12, " TFLOP/s")
    for precision in filter(gpu_supports, PRECISIONS["cuda"]):
        speedup = seconds / step_seconds(directory, precision, samples)
        yield figure(f"{precision}: training speed relative to bf16", speedup)


def step_seconds(directory: Path, precision: Precision, samples: Sequence[Sample]) -> float:
    """Time a training step, after one that compiles the kernels."""
    config = run_config(directory, {}, device="cuda", precision=precision, teachers={})
    with closing(MegatronTrainer(config)) as trainer:
        trainer.whole_batch.step(samples, nll, learning_rate=0.0)
        torch.cuda.synchronize()
        start = time.perf_counter()
        trainer.whole_batch.step(samples, nll, learning_rate=0.0)
        torch.cuda.synchronize()
        return time.perf_counter() - start


def engine_speed(context: StageContext) -> Iterator[Finding]:
    """Time an engine in each placement."""
    shape = QWEN3_0_6B | {"max_position_embeddings": 2 * MAX_TOKENS}
    save_model(make_model("qwen3", **shape), context.folder / "domain")
    (context.folder / "general").symlink_to("domain")
    for placement in engines.placements(context):
        yield from prefixed(placement.name, placement_speed(context, placement))


def placement_speed(context: StageContext, placement: engines.EngineGpus) -> Iterator[Finding]:
    """Time an engine's startup, decoding, weight sync and sleep."""
    start = time.monotonic()
    run = engines.make_run(
        context, placement, max_tokens=MAX_TOKENS, memory_fraction=MEMORY_FRACTION
    )
    with engines.connected(run, placement) as (trainer, pool):
        yield figure("engine and trainer startup", time.monotonic() - start, " s")
        if placement.gpus == (0,):
            prompts = engines.random_prompts(seed=0)
            pool.generate(prompts, range(len(prompts)), expected_version=0, max_tokens=2)
            yield decoding_speed(pool, read_spec(context.folder / "domain"), prompts)
        methods = engines.weight_sync_methods(trainer, pool, run, placement)
        for version, (method, sync) in enumerate(methods.items(), start=1):
            start = time.monotonic()
            rate = sync(version) / 1e9 / (time.monotonic() - start)
            yield figure(f"weight sync via {method}", rate, " GB/s")
        if placement.shared:
            start = time.monotonic()
            pool.sleep()
            pool.wake()
            yield figure("time to sleep and wake", time.monotonic() - start, " s")


def decoding_speed(pool: EnginePool, spec: ModelSpec, prompts: Sequence[Prompt]) -> Finding:
    """Time long responses to short prompts, on a warm bf16 engine with its initial weights."""
    cache_bytes = CACHE_FRACTION * torch.cuda.mem_get_info()[1]
    fitting = int(cache_bytes / (2 * spec.cached_values(1) * len(prompts)))
    limit = min(fitting, pool.config.max_tokens)
    start = time.perf_counter()
    rollouts = pool.generate(prompts, range(len(prompts)), expected_version=0, max_tokens=limit)
    seconds = time.perf_counter() - start
    lengths = [rollout.span.num_scored for rollout in rollouts]
    return figure("decoding speed", read_rate(spec, lengths, seconds) / 1e9, " GB/s")


def read_rate(spec: ModelSpec, lengths: Sequence[int], seconds: float) -> float:
    """Compute the bytes per second at which a batch of responses read the weights and KV cache."""
    steps = max(lengths)
    cached_tokens = sum(length * (length + 1) // 2 for length in lengths)
    read_bytes = 2 * (steps * spec.num_parameters + cached_tokens * spec.cached_values(1))
    # The planner adds this fixed cost itself. A tiny model's whole step can take less.
    fixed_s = min(steps * H100.decode_s, seconds / 2)
    return read_bytes / (seconds - fixed_s)
