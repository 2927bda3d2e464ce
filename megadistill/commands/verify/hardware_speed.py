"""Measures matmul throughput, and the links between a node's GPUs."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import permutations

import torch

from megadistill.commands.verify.all_reduce import bus_bandwidth
from megadistill.commands.verify.environment import HOPPER
from megadistill.commands.verify.findings import StageContext, at_least, figure, needs_gpu
from megadistill.commands.verify.ranks import run_ranks
from megadistill.commands.verify.timing import best_seconds
from megadistill.common.utils.cpu_matmuls import fast_fp32_matmuls
from megadistill.common.utils.processor import multiplies_bf16
from megadistill.launch.findings import Finding, judge
from megadistill.trainer.planning.hardware import H100

MIN_PEAK_FRACTION = 0.5
"""Minimum fraction of peak FLOP/s in a large matmul. Less suggests a throttled or shared GPU."""
MIN_NVLINK_GB_PER_S = 100.0
"""Minimum all-reduce bandwidth within a node. PCIe reaches about 25 GB/s."""
SIDES = {"cpu": 1024, "cuda": 8192}


def rates(context: StageContext) -> Iterator[Finding]:
    """Measure matmul throughput. On Hopper or newer, compare it with the H100's peak."""
    side = SIDES[context.device]
    left, right = torch.randn(2, side, side)
    bf16 = left.bfloat16(), right.bfloat16()
    if not context.gpu:
        with fast_fp32_matmuls():
            fp32_rate = rate(lambda: left @ right, side)
        yield figure("fp32 matmul", fp32_rate, " TFLOP/s")
        if multiplies_bf16():
            yield figure("bf16 matmul", rate(lambda: bf16[0] @ bf16[1], side), " TFLOP/s")
        yield needs_gpu("fp8 matmul")
        return
    measured = {"bf16 matmul": rate(lambda: bf16[0] @ bf16[1], side)}
    if is_hopper := torch.cuda.get_device_capability() >= HOPPER:
        scale = torch.ones(())
        # _scaled_mm requires a column-major right operand.
        fp8 = left.to(torch.float8_e4m3fn), right.to(torch.float8_e4m3fn).t()
        measured["fp8 matmul"] = rate(
            lambda: torch._scaled_mm(*fp8, scale, scale, out_dtype=torch.bfloat16), side
        )
    for (name, tflops), speedup in zip(measured.items(), (1, 2), strict=False):
        minimum = MIN_PEAK_FRACTION * speedup * H100.flops / 1e12 if is_hopper else 0.0
        advice = "the GPU may be shared or throttled; see `nvidia-smi -q -d PERFORMANCE`"
        yield at_least(name, tflops, minimum, advice, " TFLOP/s")


def rate(product: Callable[[], object], side: int) -> float:
    """Measure the TFLOP/s of `product`, a matmul of two `side` x `side` matrices."""
    return 2 * side**3 / best_seconds(product) / 1e12


def links() -> Iterator[Finding]:
    """Check peer access and all-reduce bandwidth between this node's GPUs."""
    count = torch.cuda.device_count()
    if count < 2:
        yield Finding(check="NVLink, peer access", verdict="skip", found="needs two GPUs")
        return
    pairs = list(permutations(range(count), 2))
    open_pairs = sum(torch.cuda.can_device_access_peer(*pair) for pair in pairs)
    advice = "some GPUs lack peer access; see `nvidia-smi topo -p2p r` and the IOMMU settings"
    found = f"{open_pairs} of {len(pairs)} pairs"
    yield judge("peer access", open_pairs == len(pairs), found, advice, otherwise="warn")
    bandwidth = run_ranks(bus_bandwidth, count)["gb_per_s"]
    advice = "check `nvidia-smi nvlink --status`; NCCL_DEBUG=INFO shows which transport NCCL uses"
    link = at_least(
        "all-reduce of the node's GPUs", bandwidth, MIN_NVLINK_GB_PER_S, advice, " GB/s"
    )
    # GPUs without NVLink train correctly, only more slowly.
    yield replace(link, verdict="warn") if 0 < bandwidth < MIN_NVLINK_GB_PER_S else link
