"""Our models against Hugging Face's on the same device: packed against alone, whole against cut up.

In fp32 they must agree to rounding. In bf16 we may be as far from the fp32 result as Hugging Face's own
bf16 is, and half as far again, since the order of sums differs.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import torch

from megadistill.launch.runtime.node_context import free_port
from megadistill.types import Sample
from megadistill.verify.doctor import Finding
from megadistill.verify.findings import StageContext, at_most, needs_gpu
from megadistill.verify.hugging_face import measure_oracle
from megadistill.verify.parity import (
    Layout,
    Measured,
    measure_all,
    measure_engine,
    random_samples,
    run_config,
)
from megadistill.verify.ranks import run_ranks
from megadistill.verify.small_run import QWEN3_0_6B, Family, make_model, save_model

LENGTHS = (7, 30, 12, 33, 70, 5)
"""Tokens of the samples: several fit a micro-batch, and one does not fit at all."""
ROUNDING = 1e-5
BF16_SHARE = 1.5
"""Of Hugging Face's own distance from fp32."""
RECOMPUTED: dict[str, Layout] = {
    "all recomputed": {"recompute": "full"},
    "some recomputed": {"recompute": "selective"},
}
TWO_RANKS: dict[str, tuple[Family, Layout]] = {
    "tp 2": ("qwen3", {"tp": 2, "sequence_parallel": True}),
    "pp 2": ("llama", {"pp": 2}),
    "cp 2": ("qwen3", {"cp": 2}),
    "dp 2, ep 2": ("qwen3_moe", {"dp": 2, "ep": 2}),
}
NUM_QUICK = 2
"""Of these."""
ADVICE = "what is trained here is not the model: are all versions those of `--only environment`?"


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A model in a precision, and what is right for it."""

    name: str
    directory: Path
    device: str
    precision: Literal["fp32", "bf16"]
    samples: Sequence[Sample]
    expected: Measured
    limits: Mapping[str, float]

    def config(self, layout: Layout) -> Any:
        """A run in that layout."""
        return run_config(self.directory, layout, device=self.device, precision=self.precision)

    def judged(self, found: Measured, layout: str = "alone") -> Iterator[Finding]:
        """What was measured in a layout, against what is right."""
        for what, gap in gaps(found, self.expected, self.samples).items():
            yield at_most(f"{self.name}, {layout}: {what}", gap, self.limits[what], ADVICE)


def findings(context: StageContext) -> Iterator[Finding]:
    """Every family by itself, one in other layouts."""
    precision: Literal["fp32", "bf16"] = "bf16" if context.gpu else "fp32"
    cases = {family: make_case(context, family, precision) for family in get_args(Family)}
    for case in cases.values():
        yield from case.judged(measure_engine(case.config({}), case.samples))
    one = cases["qwen3"]
    if not context.gpu:
        one = make_case(context, "qwen3", "bf16")
        yield from one.judged(measure_engine(one.config({}), one.samples))
        yield needs_gpu("layers of Transformer Engine")
    elif not context.quick:
        large = make_case(context, "qwen3", precision, **QWEN3_0_6B)
        yield from large.judged(measure_engine(large.config({}), large.samples), "0.6B alone")
    for name, layout in {} if context.quick else RECOMPUTED.items():
        yield from one.judged(measure_engine(one.config(layout), one.samples), name)
    if context.gpu and torch.cuda.device_count() < 2:
        yield Finding(check=", ".join(TWO_RANKS), verdict="skip", found="needs two GPUs")
        return
    layouts = dict(list(TWO_RANKS.items())[: NUM_QUICK if context.quick else None])
    configs = [(cases[family].config(layout), free_port()) for family, layout in layouts.values()]
    measured = run_ranks(measure_all, 2, configs, one.samples)
    for (name, (family, _)), found in zip(layouts.items(), measured, strict=True):
        yield from cases[family].judged(found, name)


def make_case(
    context: StageContext, family: Family, precision: Literal["fp32", "bf16"], **shape: Any
) -> Case:
    """Write a random model and have Hugging Face measure it."""
    model = make_model(family, **shape)
    name = f"{family} {precision}"
    directory = save_model(model, context.folder / f"{name} {len(shape)}")
    samples = random_samples(LENGTHS, model.config.vocab_size)
    expected = measure_oracle(directory, samples, torch.float32, context.device)
    limits = dict.fromkeys(("log-probs", "loss", "gradient"), ROUNDING)
    if precision == "bf16":
        rounded = measure_oracle(directory, samples, torch.bfloat16, context.device)
        own = gaps(rounded, expected, samples)
        own["loss"] = own["log-probs"]  # its own error may be small by chance
        limits = {what: BF16_SHARE * gap for what, gap in own.items()}
    return Case(
        name=name,
        directory=directory,
        device=context.device,
        precision=precision,
        samples=samples,
        expected=expected,
        limits=limits,
    )


def gaps(found: Measured, expected: Measured, samples: Sequence[Sample]) -> dict[str, float]:
    """Mean of the log-probabilities in nats, of the loss over all its weights, of the gradient over its norm."""
    weight = sum(float(np.abs(sample.weights_R).sum()) for sample in samples)
    if found.gradients.keys() != expected.gradients.keys():
        raise RuntimeError(
            f"gradients of other parameters: {found.gradients.keys() ^ expected.gradients.keys()}"
        )
    pairs = [(found.gradients[name], right) for name, right in expected.gradients.items()]
    norm = np.sqrt(sum(float(np.square(right, dtype=np.float64).sum()) for _, right in pairs))
    error = np.sqrt(sum(float(np.square(a - b, dtype=np.float64).sum()) for a, b in pairs))
    return {
        "log-probs": float(np.abs(found.logprobs - expected.logprobs).mean()),
        "loss": abs(found.loss - expected.loss) / weight,
        "gradient": float(error / norm),
    }
