"""What FP8 does to gaps, selection and gradients, against the error budget of runs (`checks.fp8_*`).

A GPU multiplies in FP8 by Transformer Engine; on a CPU the same rounding is emulated.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from megadistill.algorithms.fp8_budget import PREFIX, gap_errors, rank_flips
from megadistill.config import RunConfig
from megadistill.config.schema import ChecksConfig, ModelConfig, Precision
from megadistill.megatron.engine import STUDENT, Engine
from megadistill.types import FloatArray, Sample
from megadistill.verify.doctor import Finding
from megadistill.verify.findings import Device, StageContext, at_least, at_most, figure, needs_gpu
from megadistill.verify.parity import nll, random_samples, run_config
from megadistill.verify.small_run import QWEN3_0_6B, make_model, make_models

PRECISIONS: Mapping[Device, tuple[Precision, ...]] = {
    "cpu": ("fp8_emulated", "fp8_emulated_blockwise"),
    "cuda": ("fp8_current", "fp8_blockwise"),
}
WHOLE_BLOCKS = {"hidden_size": 128, "intermediate_size": 256}
"""Of 128 values, as blockwise scales want them."""
NUM_SAMPLES, LENGTH, NUM_IDS = 24, 48, 200
LEAST_COSINE = 0.9
"""Between the gradients of FP8 and bf16 passes."""
ADVICE = "keep `precision: bf16`; runs in FP8 would score in bf16, or end (checks.fp8_over_budget)"
UNEQUAL = (
    "equal models must have equal scores: give student and teachers one precision, and tell us"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Passes:
    """What a precision gives for a student, a copy of it, and another teacher."""

    gaps: Sequence[FloatArray]
    """log p(teacher) - log p(student) of each response's tokens."""
    equal: float
    """The largest difference between the student and its copy."""
    gradient: Mapping[str, FloatArray]
    seconds: float


def findings(context: StageContext) -> Iterator[Finding]:
    """Every recipe of the device."""
    shape = QWEN3_0_6B if context.gpu and not context.quick else WHOLE_BLOCKS
    make_models(context.folder, partial(make_model, "qwen3", **shape))
    samples = random_samples([LENGTH] * NUM_SAMPLES, NUM_IDS)

    def measured(precision: Precision) -> Passes:
        own, other = (
            ModelConfig(path=str(context.folder / name)) for name in ("domain", "general")
        )
        teachers = {"same": own, "general": other}
        settings = {"device": context.device, "precision": precision, "teachers": teachers}
        return run_passes(run_config(context.folder / "domain", {}, **settings), samples)

    exact = measured("bf16")
    for precision in PRECISIONS[context.device]:
        for finding in judged(measured(precision), exact, ChecksConfig()):
            yield replace(finding, check=f"{precision}: {finding.check}")
    if not context.gpu:
        yield needs_gpu("products of Transformer Engine in FP8, and their speed")


def run_passes(config: RunConfig, samples: Sequence[Sample]) -> Passes:
    """Score and train in one precision, without changing a weight."""
    spans = [sample.span for sample in samples]
    with closing(Engine(config)) as engine:
        engine.score(STUDENT, spans)  # whatever is compiled or chosen at first
        begun = time.monotonic()
        student, same, general = (
            engine.score(name, spans) for name in (STUDENT, "same", "general")
        )
        seconds = time.monotonic() - begun
        gradient = {n: t.float().cpu().numpy() for n, t in engine.gradients(samples, nll)}
    return Passes(
        gaps=[other - own for other, own in zip(general, student, strict=True)],
        equal=float(max(np.abs(a - b).max() for a, b in zip(student, same, strict=True))),
        gradient=gradient,
        seconds=seconds,
    )


def judged(fp8: Passes, exact: Passes, limits: ChecksConfig) -> Iterator[Finding]:
    """A precision against bf16."""
    errors = gap_errors(fp8.gaps, exact.gaps)
    order = [dict(enumerate(float(gap.mean()) for gap in one.gaps)) for one in (fp8, exact)]
    errors[f"{PREFIX}rank_flips"] = rank_flips([""] * len(fp8.gaps), *order)
    for name, value in errors.items():
        key = name.removeprefix(PREFIX)
        limit = float(getattr(limits, f"fp8_{key}"))
        yield at_most(key.replace("_", " "), abs(value), limit, ADVICE)
    yield at_most("gap between equal models", fp8.equal, 0.0, UNEQUAL)
    one, other = (
        np.concatenate([p.gradient[n].ravel() for n in exact.gradient]) for p in (fp8, exact)
    )
    cosine = float(one @ other / (np.linalg.norm(one) * np.linalg.norm(other)))
    yield at_least("cosine of gradients", cosine, LEAST_COSINE, ADVICE)
    yield figure("time over bf16", fp8.seconds / exact.seconds)
