"""The layers stage: our packed and sharded models against transformers on the same device.

In fp32, they must agree up to rounding. In bf16, our error against the fp32 result may be 1.5 times
that of transformers in bf16, because the order of summation differs.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import torch

from megadistill.commands.verify.delta_rule import CHECK as DELTA_RULE
from megadistill.commands.verify.delta_rule import delta_rule_findings
from megadistill.commands.verify.findings import StageContext, at_most, guarded, needs_gpu
from megadistill.commands.verify.hugging_face import measure_oracle
from megadistill.commands.verify.parity import (
    Layout,
    ParityValues,
    measure_all,
    measure_trainer,
    random_samples,
    run_config,
)
from megadistill.commands.verify.ranks import run_ranks
from megadistill.commands.verify.small_run import QWEN3_0_6B, Family, make_model, save_model
from megadistill.launch.findings import Finding
from megadistill.launch.runtime.node_context import free_port
from megadistill.types import Sample

LENGTHS = (7, 30, 12, 33, 70, 5)
"""Sample lengths in tokens. Several fit in one micro-batch, and one exceeds it."""
ROUNDING = 1e-5
BF16_SHARE = 1.5
"""Allowed error in bf16, as a multiple of the error of transformers in bf16."""
RECOMPUTED: dict[str, Layout] = {
    "full activation checkpointing": {"recompute": "full"},
    "selective activation checkpointing": {"recompute": "selective"},
}
TWO_RANKS: dict[str, tuple[Family, Layout]] = {
    "tp 2": ("qwen3", {"tp": 2, "sequence_parallel": True}),
    "pp 2": ("llama", {"pp": 2}),
    "cp 2": ("qwen3", {"cp": 2}),
    "dp 2, ep 2": ("qwen3_moe", {"dp": 2, "ep": 2}),
}
NUM_QUICK = 2
"""Number of `TWO_RANKS` layouts that `--quick` checks."""
ADVICE = "the trainer does not match transformers; check package versions with `--only environment`"


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A test model in one precision, with its reference results and tolerances."""

    name: str
    directory: Path
    device: str
    precision: Literal["fp32", "bf16"]
    samples: Sequence[Sample]
    expected: ParityValues
    limits: Mapping[str, float]

    def config(self, layout: Layout) -> Any:
        """Build the config of a run with this model and `layout`."""
        return run_config(self.directory, layout, device=self.device, precision=self.precision)

    def judged(self, found: ParityValues, layout: str = "alone") -> Iterator[Finding]:
        """Compare the results of a layout with the reference."""
        for quantity, gap in gaps(found, self.expected, self.samples).items():
            yield at_most(f"{self.name}, {layout}: {quantity}", gap, self.limits[quantity], ADVICE)


def findings(context: StageContext) -> Iterator[Finding]:
    """Check each model family on one device, then activation checkpointing and parallel layouts."""
    precision: Literal["fp32", "bf16"] = "bf16" if context.gpu else "fp32"
    case_of = cache(partial(make_case, context))

    def check(name: str, layout: Layout, *model: Any, **shape: Any) -> Iterator[Finding]:
        def compare() -> Iterator[Finding]:
            case = case_of(*model, **shape)
            yield from case.judged(measure_trainer(case.config(layout), case.samples), name)

        return guarded(f"{' '.join(model)}, {name}", compare())

    for family in get_args(Family):
        yield from check("alone", {}, family, precision)
    if not context.gpu:
        yield from check("alone", {}, "qwen3", "bf16")
        yield needs_gpu("layers of Transformer Engine")
    elif not context.quick:
        yield from check("0.6B alone", {}, "qwen3", precision, **QWEN3_0_6B)
    for name, layout in {} if context.quick else RECOMPUTED.items():
        yield from check(name, layout, "qwen3", "bf16")
    yield from guarded(DELTA_RULE, delta_rule_findings(context))
    if context.gpu and torch.cuda.device_count() < 2:
        yield Finding(check=", ".join(TWO_RANKS), verdict="skip", found="needs two GPUs")
        return
    yield from two_ranks(context, lambda family: case_of(family, precision))


def two_ranks(context: StageContext, case_of: Callable[[Family], Case]) -> Iterator[Finding]:
    """Check the parallel layouts, all in one pair of processes."""
    layouts = dict(list(TWO_RANKS.items())[: NUM_QUICK if context.quick else None])
    configs = [(case_of(family).config(layout), free_port()) for family, layout in layouts.values()]
    measured = run_ranks(measure_all, 2, configs, case_of("qwen3").samples)
    for (name, (family, _)), result in zip(layouts.items(), measured, strict=True):
        yield from case_of(family).judged(result, name)


def make_case(
    context: StageContext, family: Family, precision: Literal["fp32", "bf16"], **shape: Any
) -> Case:
    """Save a random model and compute its reference results with transformers."""
    model = make_model(family, **context.small_shape | shape)
    name = f"{family} {precision}"
    directory = save_model(model, context.folder / f"{name} {len(shape)}")
    samples = random_samples(LENGTHS, model.config.vocab_size)
    expected = measure_oracle(directory, samples, torch.float32, context.device)
    limits = dict.fromkeys(("log-probs", "loss", "gradient"), ROUNDING)
    if precision == "bf16":
        rounded = measure_oracle(directory, samples, torch.bfloat16, context.device)
        errors = gaps(rounded, expected, samples)
        errors["loss"] = errors["log-probs"]  # The loss error alone may be small by chance.
        limits = {quantity: BF16_SHARE * error for quantity, error in errors.items()}
    return Case(
        name=name,
        directory=directory,
        device=context.device,
        precision=precision,
        samples=samples,
        expected=expected,
        limits=limits,
    )


def gaps(
    found: ParityValues, expected: ParityValues, samples: Sequence[Sample]
) -> dict[str, float]:
    """Compute the errors of `found` against `expected`.

    These are the mean log-prob error in nats, the loss error divided by the total absolute token
    weight, and the gradient error relative to its norm.
    """
    weight = sum(float(np.abs(sample.weights_R).sum()) for sample in samples)
    if found.gradients.keys() != expected.gradients.keys():
        raise RuntimeError(
            "the gradients are for different parameters: "
            f"{found.gradients.keys() ^ expected.gradients.keys()}"
        )
    pairs = [(found.gradients[name], gradient) for name, gradient in expected.gradients.items()]
    norm = np.sqrt(sum(float(np.square(gradient, dtype=np.float64).sum()) for _, gradient in pairs))
    error = np.sqrt(sum(float(np.square(a - b, dtype=np.float64).sum()) for a, b in pairs))
    return {
        "log-probs": float(np.abs(found.logprobs - expected.logprobs).mean()),
        "loss": abs(found.loss - expected.loss) / weight,
        "gradient": float(error / norm),
    }
