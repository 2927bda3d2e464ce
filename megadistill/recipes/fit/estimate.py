"""An analytical model of a fit's time and memory. It does not import torch.

In comments, H is the hidden size, and I and O are a linear layer's input and output features.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from megadistill.config.fit import FitConfig
from megadistill.inference.backend.gpu_cache import ENGINE_BYTES
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import projections
from megadistill.trainer.planning.estimate import (
    GIB,
    cpu_engine_values,
    forward_flops,
)
from megadistill.trainer.planning.hardware import CPU_SHARES, Hardware

CHUNK_TOKENS = {"cpu": 1024, "cuda": 8192}
"""The tokens that a block reads at a time, by type of device."""
ADDED_SHARE = 0.4
"""The most tokens that a round adds to a teacher's rows, as a fraction of the first round's."""
BLOCK_PASSES = 3.5
"""The cost of a round's tokens in forward passes: the teacher's, the fitted model's, and sums."""
FLOAT64_SHARE = {
    "cpu": 0.5,
    "h100": 67 / 989,
    "h200": 67 / 989,
    "a100": 19.5 / 312,
    "a100-40gb": 19.5 / 312,
    "l40s": 1.4 / 362,
    "a40": 0.58 / 150,
    "rtx4090": 1.3 / 165,
    "l4": 0.47 / 121,
}
"""The float64 matmul rate, relative to `Hardware.flops`. The GPUs' are nominal."""
SOLVE_SHARE = 0.5
"""The assumed fraction of that rate which a Cholesky solve achieves."""
HOST_LINK = 10e9
"""The assumed bytes per second between pageable host memory and a GPU."""
MOVED_STATES = 30
"""The number of `[H]` vectors that cross that link for each token and block."""
SCRATCH_LINK = 2e9
"""The assumed bytes per second between a node's memory and its scratch disk."""
ARGUMENT_BYTES = 1024
"""The assumed bytes per token of one model's attention masks and rotary embeddings."""
ROW_BYTES = 400
"""The assumed bytes per token of the rows and their chunks, all of which every rank builds."""
WEIGHT_TRANSFERS = 6
"""The model sizes that a round reads and writes: both models twice, saved blocks and the result."""
ENGINE_FRACTION = 0.9
"""The fraction of a GPU's memory that an engine may use, so that an 8B model samples on 24 GB."""
ENGINE_START_S = {False: 25.0, True: 120.0}
"""The time to start an engine, by whether it uses GPUs. The GPU's is an assumption."""
CONTEXT_BYTES = 1.5e9
"""The assumed GPU memory of CUDA's context, its libraries' workspaces and NCCL's buffers."""


@dataclass(frozen=True, slots=True)
class _Solve:
    """A weight matrix that is solved from one set of sums."""

    outputs: int
    inputs: int
    reads_input: bool
    """Whether it reads its sublayer's input, so that its targets follow from the sums."""

    @property
    def size(self) -> int:
        return self.outputs * self.inputs

    def peak_bytes(self, value_bytes: int) -> int:
        """Count the sums, their float64 copy and its factor, and the copies of the weight."""
        solved_rows = min(self.outputs, 4096)
        weights = (6 + 4 * value_bytes) * self.size
        return 28 * self.inputs**2 + weights + 32 * solved_rows * self.inputs


def fit_seconds(spec: ModelSpec, tokens: float, hardware: Hardware, ranks: int = 1) -> float:
    """Estimate the seconds of one round over `tokens` distinct tokens of all teachers together.

    `ranks` GPUs divide the tokens, but each repeats the solves. On a CPU, all cores are used.
    """
    peak = hardware.flops * (hardware.cores or 1)
    solves = list(_solves(spec))
    # Each of two teachers multiplies an [O, I] matrix by two [I, I] sums.
    targets = sum(8 * one.size * one.inputs for one in solves if one.reads_input)
    float64 = sum(one.inputs**3 / 3 + 2 * one.size * one.inputs for one in solves)
    seconds = BLOCK_PASSES * _pass_seconds(spec, tokens, hardware) / ranks
    seconds += targets / (peak * hardware.pass_share)
    seconds += float64 / (peak * FLOAT64_SHARE[hardware.name] * SOLVE_SHARE)
    seconds += WEIGHT_TRANSFERS * 2 * spec.num_parameters / hardware.storage
    if not hardware.cores:
        seconds += 2 * _moved_values(spec) * tokens / ranks / HOST_LINK
    if ranks > 1:
        reduced_bytes = sum(4 * (one.size + one.inputs**2) for one in solves)
        seconds += 2 * reduced_bytes * (ranks - 1) / ranks / hardware.network
    return seconds


def attention_seconds(spec: ModelSpec, tokens: float, length: float, hardware: Hardware) -> float:
    """Estimate the time that attention adds to a round on one device, for rows of this length."""
    flops = forward_flops(spec, length, 0) / max(1, length) - forward_flops(spec, 1, 0)
    rate = hardware.flops * hardware.pass_share * (hardware.cores or 1)
    return BLOCK_PASSES * tokens * max(0, flops) / rate


def check_seconds(spec: ModelSpec, tokens: float, hardware: Hardware, ranks: int = 1) -> float:
    """Estimate the seconds of comparing a fitted model with its teachers on `tokens` tokens."""
    seconds = 2 * _pass_seconds(spec, tokens, hardware) / ranks
    seconds += 4 * 2 * spec.num_parameters / hardware.storage
    if not hardware.cores:  # For both models, a block receives and returns one [H] vector.
        seconds += 2 * 4 * spec.num_layers * spec.hidden_size * tokens / ranks / HOST_LINK
    return seconds


def answer_seconds(spec: ModelSpec, tokens: float, length: int, hardware: Hardware) -> float:
    """Estimate the seconds in which an engine samples `tokens` tokens in answers of `length`."""
    width = hardware.cores or 1
    weight_bytes = (4 if hardware.cores else 2) * spec.num_parameters
    step_s = hardware.decode_s + weight_bytes / (hardware.bandwidth * hardware.decode_share * width)
    matmul_s = tokens * forward_flops(spec, 1, 1) / (hardware.flops * hardware.pass_share * width)
    return ENGINE_START_S[not hardware.cores] + length * step_s + matmul_s


def device_bytes(spec: ModelSpec, teachers: int, chunk_tokens: int, *, gpu: bool) -> float:
    """Estimate the peak memory of a round on its device, which does not depend on the tokens."""
    value_bytes = 2 if gpu else 4
    embeddings = spec.vocab_size * (spec.hidden_size + spec.num_layers * spec.layer_input_size)
    # The comparison with the teachers holds two LM heads.
    peaks = [value_bytes * max(embeddings, 2 * spec.vocab_size * spec.hidden_size)]
    if not spec.tied_embeddings:
        peaks.append(_head_solve(spec).peak_bytes(value_bytes))
    for own in set(spec.layer_specs):
        solves = list(_block_solves(own))
        blocks = (teachers + 1) * value_bytes * sum(one.size for one in solves)
        widest = max(max(one.inputs, one.outputs) for one in solves)
        chunk = chunk_tokens * (8 * widest + 32 * spec.hidden_size)
        if any(layer.window and layer.window < chunk_tokens for layer in spec.attention):
            chunk += (1 + value_bytes) * chunk_tokens**2  # A dense mask, and SDPA's copy of it
        peaks.append(blocks + chunk + max(one.peak_bytes(value_bytes) for one in solves))
    return max(peaks) + (CONTEXT_BYTES if gpu else 0)


def activation_bytes(spec: ModelSpec, tokens: float, *, gpu: bool) -> float:
    """Estimate the peak size of a round's activations, in memory and scratch space together."""
    # Both models keep a block's input, the outputs of its sublayers, and any per-layer embeddings.
    values = 3 * spec.hidden_size + spec.num_layers * spec.layer_input_size
    if spec.shares_keys:  # They are those of one layer of each type.
        values += 4 * max(own.num_kv_heads * own.head_dim for own in spec.layer_specs)
    waiting = max(one.inputs for one in _solves(spec))
    if spec.mixture:  # The experts' inputs in both models, and a sorted copy.
        waiting = max(waiting, 4 * spec.hidden_size)
    return ((2 if gpu else 4) * (2 * values + waiting) + 2 * ARGUMENT_BYTES) * tokens


def scratch_bytes(spec: ModelSpec, tokens: float, gpus: int, limit: float) -> float:
    """Estimate the scratch space of a node, given its tokens and its `activation_limit`."""
    return max(0.0, activation_bytes(spec, tokens, gpu=gpus > 0) - limit)


def tokens_in_memory(config: FitConfig, spec: ModelSpec, limit: float) -> float:
    """Return the most tokens per model at which no round on GPUs needs scratch space."""
    return limit / activation_bytes(spec, tokens_of_round(config, 1, config.rounds), gpu=True)


def tokens_of_round(config: FitConfig, tokens: int, number: int) -> float:
    """Count a round's tokens over all teachers, if each round adds as many as it may."""
    return config.num_teachers * tokens * (1 + ADDED_SHARE * (number - 1))


def scratch_seconds(spec: ModelSpec, tokens: float, gpus: int, limit: float) -> float:
    """Estimate the time that the scratch disk adds to a round, if none of its pages are cached."""
    spilled = scratch_bytes(spec, tokens, gpus, limit) / activation_bytes(spec, 1, gpu=gpus > 0)
    return (2 if gpus else 4) * _moved_values(spec) * spilled / SCRATCH_LINK


def host_bytes(spec: ModelSpec, tokens: float, gpus: int, limit: float = math.inf) -> float:
    """Estimate the host memory of all ranks of a node, without the mapped files of the models."""
    kept = activation_bytes(spec, tokens, gpu=gpus > 0) - scratch_bytes(spec, tokens, gpus, limit)
    averaged = 2 * spec.vocab_size * spec.hidden_size * (1 if spec.tied_embeddings else 2)
    process_bytes = CPU_SHARES["process_bytes"] + averaged + (CONTEXT_BYTES if gpus else 0)
    return kept + max(1, gpus) * (process_bytes + ROW_BYTES * tokens)


def gpu_engine_bytes(spec: ModelSpec, tp: int) -> float:
    """Estimate the least memory with which each of an engine's `tp` GPUs can sample."""
    return (2 * spec.num_parameters / tp + ENGINE_BYTES) / ENGINE_FRACTION


def cpu_engine_bytes(spec: ModelSpec) -> float:
    """Estimate the memory of an fp32 engine on the CPU, with its KV cache."""
    return 4 * cpu_engine_values(spec) + GIB + 2 * CPU_SHARES["process_bytes"]


def engine_gpus(spec: ModelSpec, memory: float) -> int:
    """Return the smallest tensor-parallel size at which a model samples on GPUs of this size."""
    sizes = [1 << power for power in range(spec.num_heads.bit_length())]
    return next((tp for tp in sizes if gpu_engine_bytes(spec, tp) <= memory), sizes[-1])


def disk_bytes(config: FitConfig, model_bytes: float) -> float:
    """Estimate the peak disk space: each round's model, and the last round's saved blocks."""
    return model_bytes * (1 if config.returns_specialist else config.rounds + 1)


def _pass_seconds(spec: ModelSpec, tokens: float, hardware: Hardware) -> float:
    """Estimate one device's forward pass without the LM head. The rows are short."""
    rate = hardware.flops * hardware.pass_share * (hardware.cores or 1)
    return tokens * forward_flops(spec, 1, 0) / rate


def _moved_values(spec: ModelSpec) -> int:
    """Count the values that are stored or loaded for each token of a round."""
    # The inputs of the last projection wait until it has been solved.
    return sum(MOVED_STATES * own.hidden_size + 2 * own.ffn_size for own in spec.layer_specs)


def _solves(spec: ModelSpec) -> Iterator[_Solve]:
    for own in spec.layer_specs:
        yield from _block_solves(own)
    if not spec.tied_embeddings:
        yield _head_solve(spec)


def _head_solve(spec: ModelSpec) -> _Solve:
    return _Solve(spec.vocab_size, spec.hidden_size, reads_input=True)


def _block_solves(spec: ModelSpec) -> Iterator[_Solve]:
    if spec.delta_net and spec.mixer == "delta_net":
        sublayers = [(sum(spec.delta_net.input_sizes), spec.delta_net.qkv_sizes[2])]
    else:
        queries = spec.num_heads * spec.head_dim
        keys = (len(projections(spec)) - 1) * spec.num_kv_heads * spec.head_dim
        sublayers = [((1 + spec.output_gate) * queries + keys, queries)]
    sublayers.append((2 * spec.ffn_size, spec.ffn_size))
    sublayers.append((spec.layer_input_size, spec.layer_input_size))
    if mixture := spec.mixture:
        sublayers += [(2 * mixture.ffn_size, mixture.ffn_size)] * mixture.num_experts
    for projected, inner in sublayers:
        if inner:
            yield _Solve(projected, spec.hidden_size, reads_input=True)
            yield _Solve(spec.hidden_size, inner, reads_input=False)
