"""Measures the speed of the trainer and of an engine, in the terms of the planner's model."""

import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import torch

from megadistill.commands.verify.findings import StageContext, figure
from megadistill.commands.verify.parity import nll, random_samples, run_config
from megadistill.commands.verify.small_run import make_model, save_model
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.launch.findings import Finding
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer.planning.estimate import forward_flops
from megadistill.trainer.planning.hardware import H100
from megadistill.types import Prompt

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


def training_speed(context: StageContext) -> Finding:
    """Time a bf16 training step on one GPU, after a step that compiles the kernels."""
    shape = {"num_hidden_layers": 1} if context.quick else QWEN3_8B_LAYERS
    lengths = [32] if context.quick else [MAX_TOKENS] * NUM_SAMPLES
    directory = save_model(make_model("qwen3", **shape), context.folder / "speed")
    spec = read_spec(directory)
    samples = random_samples(lengths, spec.vocab_size)
    config = run_config(directory, {}, device="cuda", precision="bf16", teachers={})
    with closing(MegatronTrainer(config)) as trainer:
        trainer.whole_batch.step(samples, nll, learning_rate=0.0)
        torch.cuda.synchronize()
        start = time.perf_counter()
        trainer.whole_batch.step(samples, nll, learning_rate=0.0)
        torch.cuda.synchronize()
        seconds = time.perf_counter() - start
    spans = [sample.span for sample in samples]
    flops = 3 * sum(forward_flops(spec, len(span.token_ids_N), span.num_scored) for span in spans)
    return figure("training speed", flops / seconds / 1e12, " TFLOP/s")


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
