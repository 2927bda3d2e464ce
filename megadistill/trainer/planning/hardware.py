"""The hardware constants behind every estimate: GPU specifications and measured CPU rates."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import psutil

from megadistill.common.utils.processor import multiplies_bf16
from megadistill.common.utils.stopwatch import seconds_of
from megadistill.config.schema import Precision
from megadistill.models.architectures.model_spec import ModelSpec

HardwareName = Literal["h100", "h200", "a100", "a100-40gb", "l40s", "a40", "rtx4090", "l4", "cpu"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Hardware:
    """A GPU or one CPU core, and its links. Rates are in bytes or FLOPs per second."""

    name: HardwareName
    memory: float
    """Bytes per GPU or, for a CPU, of the whole machine."""
    flops: float
    """The dense matmul rate."""
    pass_share: float
    """The fraction of `flops` that a full pass through a model achieves."""
    bandwidth: float
    """The memory bandwidth."""
    decode_share: float
    """The fraction of `bandwidth` that decoding achieves."""
    decode_s: float
    """The fixed seconds per decoding step: scheduling, sampling and small kernels."""
    reduce_s: float
    """The latency of a small all-reduce within a node, in seconds."""
    node_link: float
    """The one-way bandwidth to another GPU in the same node."""
    network: float
    """The one-way bandwidth to another node."""
    storage: float
    """The rate of weight sync through the shared file system. On a CPU it applies to every kind of
    weight sync, because the engines take longer to repack the weights than to receive them.
    """
    process_bytes: float
    """A trainer's memory overhead in bytes: libraries, buffers and fragmentation."""
    cores: int = 0
    """The number of CPU cores of this machine, or 0 for a GPU."""
    has_bf16: bool = True
    """Whether it has bf16 matmul instructions. Without them, engines run in fp32."""
    provenance: str = ""
    """Which of a GPU's rates were measured, and where. It is empty if all are assumed."""

    def engine_value_bytes(self, spec: ModelSpec, precision: Precision) -> int:
        """Return the size of a value in an engine's weights and KV cache; see `vllm_arguments`."""
        if spec.delta_net:
            return 2
        return 4 if precision == "fp32" or not self.has_bf16 else 2


H100 = Hardware(
    name="h100",
    # NVIDIA's H100 SXM data sheet: 80 GB, 3.35 TB/s, 989 TFLOP/s dense bf16, and 900 GB/s of NVLink
    # in both directions together. A DGX H100 has one 400 Gb/s port per GPU.
    memory=80e9,
    flops=989e12,
    bandwidth=3.35e12,
    node_link=450e9,
    network=50e9,
    # Megatron-LM's README reports 41-47% MFU for models of 2B to 462B parameters on H100s. Short
    # and packed sequences achieve less.
    pass_share=0.38,
    # Chosen so that decoding is no faster than in two published measurements of vLLM with 8B models
    # on one H100; see results/simulations.md#published-figures.
    decode_share=0.8,
    decode_s=1e-3,
    # The remaining values are assumptions that have not been measured.
    reduce_s=2e-5,
    storage=2.4e9,
    process_bytes=6e9,
)
_A100 = replace(H100, name="a100", flops=312e12, bandwidth=2.04e12, node_link=300e9, network=25e9)
_PCIE = replace(H100, node_link=25e9)
"""A card without NVLink, whose GPUs communicate over PCIe 4.0."""
GPUS: Mapping[str, Hardware] = {
    "h100": H100,
    # NVIDIA's data sheet: the same chip with 141 GB at 4.8 TB/s.
    "h200": replace(H100, name="h200", memory=141e9, bandwidth=4.8e12),
    # The other cards have the nominal rates of their data sheets, and the H100's efficiency.
    "a100": _A100,
    "a100-40gb": replace(_A100, name="a100-40gb", memory=40e9, bandwidth=1.555e12),
    "l40s": replace(_PCIE, name="l40s", memory=48e9, flops=362e12, bandwidth=0.864e12),
    "a40": replace(_PCIE, name="a40", memory=48e9, flops=150e12, bandwidth=0.696e12),
    "rtx4090": replace(_PCIE, name="rtx4090", memory=24e9, flops=165e12, bandwidth=1.0e12),
    "l4": replace(_PCIE, name="l4", memory=24e9, flops=121e12, bandwidth=0.3e12),
}
TRIES = 15
MAX_OPERATIONS = 8e10
"""The maximum FLOPs of a timed matmul on a CPU, about one second on one core.

For an 8B model that is 400 rows, whose rate is 5% lower than that of 1,600 rows.
"""


def measured_cpu(spec: ModelSpec, precision: Precision, tokens: int) -> Hardware:
    """Measure this machine on all cores, with memory copies and matmuls of the model's shapes."""
    import torch  # noqa: PLC0415 - only needed to plan for a CPU

    from megadistill.common.utils.cpu_matmuls import fast_fp32_matmuls  # noqa: PLC0415

    cores = len(os.sched_getaffinity(0))
    threads = torch.get_num_threads()
    torch.set_num_threads(cores)
    try:
        source = torch.ones(64 << 20, dtype=torch.float32)
        target = torch.empty_like(source)
        copy_s = min(_seconds(lambda: target.copy_(source), time.process_time))
        with fast_fp32_matmuls():
            flops = product_rate(spec, precision, tokens)
    finally:
        torch.set_num_threads(threads)
    bandwidth = 2 * source.nbytes / copy_s
    return Hardware(
        name="cpu",
        memory=psutil.virtual_memory().total,
        flops=flops,
        bandwidth=bandwidth,
        node_link=bandwidth / 12,  # Gloo reduces through the loopback device
        network=1e9,
        cores=cores,
        has_bf16=multiplies_bf16(),
        decode_s=CPU_DECODE_S[precision != "fp32" and multiplies_bf16()],
        provenance="",
        **CPU_SHARES,
    )


def product_rate(
    spec: ModelSpec,
    precision: Precision,
    tokens: int,
    *,
    gpu: bool = False,
    typical: Callable[[Sequence[float]], float] = min,
) -> float:
    """Measure the FLOP/s of one core, or of this process's GPU, on a matmul of the model's shapes.

    On a CPU this uses process time, so other load on the machine does not affect it. `typical`
    reduces the timings of several trials to one.
    """
    import torch  # noqa: PLC0415 - as above

    device = torch.device("cuda" if gpu else "cpu")
    half = precision != "fp32" and (gpu or multiplies_bf16())
    dtype = torch.bfloat16 if half else torch.float32
    units = spec.ffn_size or (spec.mixture.ffn_size if spec.mixture else 0)
    if not gpu:
        tokens = min(tokens, max(64, int(MAX_OPERATIONS / (4 * spec.hidden_size * units))))
    # Use ones, so as not to advance the trainer's random number generator.
    hidden = torch.ones(tokens, spec.hidden_size, dtype=dtype, device=device)
    weight = torch.ones(spec.hidden_size, 2 * units, dtype=dtype, device=device)

    def multiply() -> None:
        torch.mm(hidden, weight)
        if gpu:
            torch.cuda.synchronize()

    seconds = _seconds(multiply, time.perf_counter if gpu else time.process_time)
    return 2 * hidden.numel() * weight.shape[1] / typical(seconds)


CPU_SHARES = {
    "pass_share": 0.7,
    "decode_share": 0.6,
    "reduce_s": 1e-4,
    "storage": 0.25e9,
    "process_bytes": 1.2e9,
}
"""Fitted to CPU runs of SmolLM2-135M; see docs/benchmarks.md#planner-accuracy."""
CPU_DECODE_S = {False: 6e-2, True: 1e-2}
"""`decode_s` from the same runs, by whether matmuls use bf16.

In bf16, reading the weights overlaps with multiplying.
"""


def _seconds(work: Callable[[], object], clock: Callable[[], float]) -> list[float]:
    """Time several trials. With process time as the clock, each is summed over all cores."""
    return [seconds_of(work, clock) for _ in range(TRIES)]
