"""What GPUs, their links and this machine's cores can do: the constants that every estimate stands on."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import psutil

from megadistill.config.schema import Precision
from megadistill.convert.families import ModelSpec
from megadistill.support.processor import multiplies_bf16

HardwareName = Literal["h100", "h200", "cpu"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Hardware:
    """A GPU, or a core of a CPU, and what connects it. Rates are bytes or operations a second."""

    name: HardwareName
    memory: float
    """Bytes of a GPU; of a CPU those of the whole machine."""
    flops: float
    """Of dense products."""
    pass_share: float
    """Of `flops`, what a whole pass through a model gets."""
    bandwidth: float
    """Of its memory."""
    decode_share: float
    """Of `bandwidth`, what decoding gets."""
    decode_s: float
    """Seconds of a decoding step beside that: scheduling, sampling, small kernels."""
    reduce_s: float
    """Seconds of a small all-reduce between the GPUs of a node."""
    node_link: float
    """To another GPU of the node, one way."""
    network: float
    """To another node, one way."""
    storage: float
    """Of the shared file system, where it carries the new weights. Of a CPU however they come: its
    engines' packing of them takes longer than their way."""
    process_bytes: float
    """What a trainer takes beside all that is counted: libraries, buffers, fragments."""
    cores: int = 0
    """Of this machine; 0: it is a GPU."""


H100 = Hardware(
    name="h100",
    # NVIDIA's data sheet of the H100 SXM: 80 GB, 3.35 TB/s, 989 TFLOP/s dense bf16, NVLink 900 GB/s
    # both ways; a DGX H100 has one 400 Gb/s port a GPU.
    memory=80e9,
    flops=989e12,
    bandwidth=3.35e12,
    node_link=450e9,
    network=50e9,
    # Megatron-LM's README: 41 to 47 % of the peak for models of 2B to 462B on H100s. Short and packed
    # sequences get less.
    pass_share=0.38,
    # The rest is assumed, for no run of ours has measured it.
    decode_share=0.65,
    decode_s=1e-3,
    reduce_s=2e-5,
    storage=2.4e9,
    process_bytes=6e9,
)
GPUS: Mapping[str, Hardware] = {
    "h100": H100,
    # NVIDIA's data sheet: the same chip with 141 GB at 4.8 TB/s.
    "h200": replace(H100, name="h200", memory=141e9, bandwidth=4.8e12),
}
TRIES = 15
MOST_OPERATIONS = 8e10
"""In a product that a core tries, about a second: of an 8B model 400 rows, 5 % slower than 1,600 are."""


def measured_cpu(spec: ModelSpec, precision: Precision, tokens: int) -> Hardware:
    """This machine, from a second of the model's own products and of copies, on all of its cores at once."""
    import torch  # noqa: PLC0415 - only where a CPU is planned for

    cores = len(os.sched_getaffinity(0))
    torch.set_num_threads(cores)
    source = torch.ones(64 << 20, dtype=torch.float32)
    target = torch.empty_like(source)
    bandwidth = 2 * source.nbytes / min(_seconds(lambda: target.copy_(source), time.process_time))
    return Hardware(
        name="cpu",
        memory=psutil.virtual_memory().total,
        flops=product_rate(spec, precision, tokens),
        bandwidth=bandwidth,
        node_link=bandwidth / 12,  # gloo sums through the loopback device
        network=1e9,
        cores=cores,
        decode_s=CPU_DECODE_S[precision != "fp32" and multiplies_bf16()],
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
    """Operations a second in a product of the model's own shapes, of one core or of this process's GPU.

    On a CPU by the seconds that the process got of its cores, so that others do not count. `typical` picks one
    of the tries.
    """
    import torch  # noqa: PLC0415 - as above

    device = torch.device("cuda" if gpu else "cpu")
    half = precision != "fp32" and (gpu or multiplies_bf16())
    dtype = torch.bfloat16 if half else torch.float32
    units = spec.ffn_size or (spec.mixture.ffn_size if spec.mixture else 0)
    if not gpu:
        tokens = min(tokens, max(64, int(MOST_OPERATIONS / (4 * spec.hidden_size * units))))
    # Ones: the trainers' random numbers stay where they are.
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
"""Set by the embedded runs of docs/measurements/plan.md."""
CPU_DECODE_S = {False: 6e-2, True: 1e-2}
"""So is this, by whether products are in bf16: those read their weights while they multiply."""


def _seconds(work: Callable[[], object], clock: Callable[[], float]) -> list[float]:
    """Of a few tries; on a CPU summed over cores."""
    seconds = []
    for _ in range(TRIES):
        start = clock()
        work()
        seconds.append(clock() - start)
    return seconds
