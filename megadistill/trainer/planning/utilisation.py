"""Compute utilization of the training step: its model FLOPs per second over a reference rate.

Two metrics share one count of model FLOPs and differ in the reference:

- `train/mfu_peak` is model FLOPs utilization (MFU, arXiv:2204.02311, appendix B). It divides by
  the GPUs' dense bf16 peak, and is logged only on the GPUs in `PEAK_BF16_FLOPS`. FP8 and fp32 runs
  use the bf16 peak too, so that the metric tracks throughput across precisions. FP8 tensor cores
  are twice as fast, so an FP8 run's value overstates how busy they are.
- `train/mfu`, despite its name, divides by the rate of a matmul measured at startup on the same
  CPU cores or GPUs. It is not comparable with published MFU figures.

Both cover `time/train` only, not the time spent on rollouts and scoring.
"""

import re
import statistics
from collections.abc import Sequence

import torch

from megadistill.config import RunConfig
from megadistill.data.batching.packing import num_inputs
from megadistill.data.batching.prefixes import num_repeated
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.trainer.planning.estimate import forward_flops
from megadistill.trainer.planning.hardware import product_rate
from megadistill.types import Sample

MAX_TOKENS = 512
"""Rows of the matmul measured on a CPU, which then takes a few hundredths of a second per core."""

PEAK_BF16_FLOPS = {
    r"A100": 312e12,
    r"H100 80GB HBM3": 989e12,  # The SXM variant.
    r"H100 PCIe": 756e12,
    r"H100 NVL": 835e12,
    r"H200(?! NVL)": 989e12,
    r"H200 NVL": 835e12,
    r"B200": 2250e12,
    r"GB200": 2500e12,
}
"""Dense bf16 FLOPs per second (half of NVIDIA's figures with sparsity), by device name pattern."""


def peak_flops(device_name: str) -> float | None:
    """Return the dense bf16 peak of the GPU that CUDA calls `device_name`, or None if unknown."""
    if "MIG" in device_name.split():  # A MIG instance has only a part of the GPU.
        return None
    for pattern, flops in PEAK_BF16_FLOPS.items():
        if re.search(rf"\b{pattern}\b", device_name):
            return flops
    return None


class Utilisation:
    """The FLOPs counter and the reference rates behind `train/mfu` and `train/mfu_peak`."""

    def __init__(self, config: RunConfig, num_trainers: int, *, gpu: bool) -> None:
        """Measure the matmul rate, which takes a few tenths of a second.

        All trainers should do so at the same time, because they also share cores and memory
        bandwidth while they train.
        """
        student = config.student
        self._spec = read_spec(resolve_model(student.path))
        precision = student.precision or config.precision
        # More rows than a micro-batch has would take memory that the plan does not reserve.
        tokens = min(32 * MAX_TOKENS if gpu else MAX_TOKENS, config.batch.micro_batch_tokens)
        rate = product_rate(self._spec, precision, tokens, gpu=gpu, typical=statistics.median)
        self.flops = rate * num_trainers * (1 if gpu else torch.get_num_threads())
        """The measured FLOPs per second of all trainers, in bf16 for an FP8 student."""
        peak = peak_flops(torch.cuda.get_device_name()) if gpu else None
        self.peak_flops = None if peak is None else peak * num_trainers
        """The peak FLOPs per second of all trainers, or None on CPUs and unknown GPUs."""
        # A backward pass costs two forward passes, or one if the weights are frozen.
        self._passes = 3 if student.lora is None else 2
        self._shares_prefixes = config.batch.share_prefixes

    def model_flops(self, samples: Sequence[Sample]) -> float:
        """Count the FLOPs that a training step on `samples` requires.

        Padding and activation recomputation are not counted. Causal attention counts as half of
        full attention, the LM head counts at scored tokens only, and an MoE counts its active
        experts. With `batch.share_prefixes`, the matmuls of a shared prefix count once.
        """
        spans = [sample.span for sample in samples]
        flops = sum(forward_flops(self._spec, num_inputs(span), span.num_scored) for span in spans)
        if self._shares_prefixes:
            flops -= num_repeated(spans) * forward_flops(self._spec, 1, 0)
        return self._passes * flops

    def of(self, samples: Sequence[Sample], seconds: float) -> float:
        """Return the fraction of the measured matmul rate that a step on `samples` reached."""
        return self.model_flops(samples) / (self.flops * seconds)

    def metrics(self, samples: Sequence[Sample], seconds: float) -> dict[str, float]:
        """Return the utilization metrics of a step on `samples` that took `seconds`."""
        metrics = {"train/mfu": self.of(samples, seconds)}
        if self.peak_flops is not None:
            metrics["train/mfu_peak"] = self.model_flops(samples) / (self.peak_flops * seconds)
        return metrics
