"""An analytical model of a fit's time and memory. It does not import torch.

In comments, H is the hidden size, and I and O are a linear layer's input and output features.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from megadistill.convert.model_spec import ModelSpec
from megadistill.convert.shapes import projections
from megadistill.planning.estimate import forward_flops
from megadistill.planning.hardware import Hardware

CHUNK_TOKENS = {"cpu": 1024, "cuda": 8192}
"""The tokens that a block reads at a time, by type of device."""
BLOCK_PASSES = 3.5
"""The cost of a round's tokens in forward passes: the teacher's, the fitted model's, and sums."""
FLOAT64_SHARE = {"cpu": 0.5, "h100": 67 / 989, "h200": 67 / 989}
"""The float64 matmul rate, relative to `Hardware.flops`. The GPUs' are from the data sheets."""
SOLVE_SHARE = 0.5
"""The assumed fraction of that rate which a Cholesky solve achieves."""
HOST_LINK = 10e9
"""The assumed bytes per second between pageable host memory and a GPU."""
MOVED_STATES = 30
"""The number of `[H]` vectors that cross that link for each token and block."""
WEIGHT_TRANSFERS = 6
"""The model sizes that a round reads and writes: both models twice, saved blocks and the result."""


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
        # The inputs of the last projection wait in host memory until it has been solved.
        moved = sum(MOVED_STATES * own.hidden_size + 2 * own.ffn_size for own in spec.layer_specs)
        seconds += 2 * moved * tokens / ranks / HOST_LINK
    if ranks > 1:
        reduced_bytes = sum(4 * (one.size + one.inputs**2) for one in solves)
        seconds += 2 * reduced_bytes * (ranks - 1) / ranks / hardware.network
    return seconds


def _pass_seconds(spec: ModelSpec, tokens: float, hardware: Hardware) -> float:
    """Estimate one device's forward pass without the LM head. The rows are short."""
    rate = hardware.flops * hardware.pass_share * (hardware.cores or 1)
    return tokens * forward_flops(spec, 1, 0) / rate


def _solves(spec: ModelSpec) -> Iterator[_Solve]:
    for own in spec.layer_specs:
        yield from _block_solves(own)
    if not spec.tied_embeddings:
        yield _Solve(spec.vocab_size, spec.hidden_size, reads_input=True)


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
