"""Model FLOPs utilisation (MFU, arXiv:2204.02311): how near training comes to bare matrix products."""

import statistics
from collections.abc import Sequence

import torch

from megadistill.config import RunConfig
from megadistill.convert.families import read_spec
from megadistill.data.packing import num_inputs
from megadistill.data.prefixes import num_repeated
from megadistill.planning.estimate import forward_flops
from megadistill.planning.hardware import product_rate
from megadistill.resolve import resolve
from megadistill.types import Sample

MOST_TOKENS = 512
"""Of the product that is measured; a few hundredths of a second on a core."""


class Utilisation:
    """The rate of the trainers' own cores or GPUs, and what steps make of it."""

    def __init__(self, config: RunConfig, num_trainers: int, *, gpu: bool) -> None:
        """Measures for some tenths of a second. All trainers do so at once, as they share memory and cores."""
        student = config.student
        self._spec = read_spec(resolve("model", student.path))
        precision = student.precision or config.precision
        tokens = min(MOST_TOKENS, config.batch.micro_batch_tokens) if not gpu else 32 * MOST_TOKENS
        rate = product_rate(self._spec, precision, tokens, gpu=gpu, typical=statistics.median)
        self.flops = rate * num_trainers * (1 if gpu else torch.get_num_threads())
        """Operations a second of all trainers together; of fp8 students in bf16."""
        self._passes = 3 if student.lora is None else 2  # frozen weights need no gradient
        self._shares = config.batch.share_prefixes

    def of(self, samples: Sequence[Sample], seconds: float) -> float:
        """Share of the rate at which a step on `samples` multiplied.

        Recomputed activations do not count, and with `batch.share_prefixes` a prefix counts once.
        """
        spans = [sample.span for sample in samples]
        flops = sum(forward_flops(self._spec, num_inputs(span), span.num_scored) for span in spans)
        if self._shares:
            flops -= num_repeated(spans) * forward_flops(self._spec, 1, 0)
        return self._passes * flops / (self.flops * seconds)
