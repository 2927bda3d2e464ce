"""The fp8 stage: FP8's error in gaps, selection and gradients, against `checks.fp8_*`.

On a GPU, Transformer Engine runs the FP8 matmuls. On a CPU, the same rounding is emulated.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch

from megadistill.algorithms.fp8_budget import PREFIX, gap_errors, rank_flips
from megadistill.commands.verify.findings import (
    Device,
    StageContext,
    at_least,
    at_most,
    guarded,
    needs_gpu,
    prefixed,
)
from megadistill.commands.verify.parity import nll, random_samples, run_config
from megadistill.commands.verify.small_run import QWEN3_0_6B, make_model, make_models
from megadistill.config.schema import ChecksConfig, ModelConfig, Precision
from megadistill.launch.findings import Finding
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import FloatArray, Sample

PRECISIONS: Mapping[Device, tuple[Precision, ...]] = {
    "cpu": ("fp8_emulated", "fp8_emulated_blockwise"),
    "cuda": ("fp8_current", "fp8_blockwise"),
}
MIN_CAPABILITY = {"fp8_current": (8, 9), "fp8_blockwise": (9, 0)}
"""The compute capability that Transformer Engine requires for each recipe."""
WHOLE_BLOCKS = {"hidden_size": 128, "intermediate_size": 256}
"""Model sizes that are multiples of 128, as blockwise scaling requires."""
NUM_SAMPLES = 24
LENGTH = 48
NUM_IDS = 200
MIN_COSINE = 0.9
"""Minimum cosine similarity between the FP8 and bf16 gradients."""
ADVICE = "use `precision: bf16`"
SCORE_ADVICE = "leave `checks.fp8_scores` off, so that FP8 runs score in bf16"
UNEQUAL = (
    "identical models must have identical scores; use the same precision for the student and "
    "teachers, and report this as a bug"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Passes:
    """Results in one precision for a student, a copy of it, and a different teacher."""

    logprobs: Sequence[FloatArray]
    """The student's log-probs of each response."""
    gaps: Sequence[FloatArray]
    """Per-token log p(teacher) - log p(student) of each response."""
    equal: float
    """Largest log-prob difference between the student and its copy."""
    gradient: Mapping[str, FloatArray]


def findings(context: StageContext) -> Iterator[Finding]:
    """Check every FP8 recipe that the device supports."""
    precisions: list[Precision] = []
    for precision in PRECISIONS[context.device]:
        if context.gpu and not gpu_supports(precision):
            yield Finding(check=precision, verdict="skip", found="needs a newer GPU")
        else:
            precisions.append(precision)
    if not precisions:
        return
    shape = QWEN3_0_6B if context.full_size else WHOLE_BLOCKS | context.small_shape
    make_models(context.folder, partial(make_model, "qwen3", **shape))
    samples = random_samples([LENGTH] * NUM_SAMPLES, NUM_IDS)
    exact = run_passes(context, "bf16", samples)

    def compare(precision: Precision) -> Iterator[Finding]:
        passes = run_passes(context, precision, samples)
        yield from prefixed(f"{precision}: ", judged(passes, exact, ChecksConfig()))

    for precision in precisions:
        yield from guarded(precision, compare(precision))
    if not context.gpu:
        yield needs_gpu("Transformer Engine's FP8 matmuls")


def gpu_supports(precision: Precision) -> bool:
    """Return whether Transformer Engine runs an FP8 recipe on this machine's GPUs."""
    return torch.cuda.get_device_capability() >= MIN_CAPABILITY[precision]


def run_passes(
    context: StageContext, precision: Precision, samples: Sequence[Sample], **changes: Any
) -> Passes:
    """Compute scores and gradients in one precision, without updating the weights.

    The student is the model `domain` in the stage's folder, and the other teacher is `general`.
    """
    teachers = {
        "same": ModelConfig(path=str(context.folder / "domain")),
        "general": ModelConfig(path=str(context.folder / "general")),
    }
    settings = {"device": context.device, "precision": precision, "teachers": teachers, **changes}
    checks = ChecksConfig(fp8_scores=True)
    config = run_config(context.folder / "domain", {}, checks=checks, **settings)
    spans = [sample.span for sample in samples]
    with closing(MegatronTrainer(config)) as trainer:
        student, same, general = (
            trainer.whole_batch.score(name, spans) for name in (STUDENT, "same", "general")
        )
        gradient = {
            n: t.float().cpu().numpy() for n, t in trainer.whole_batch.gradients(samples, nll)
        }
    return Passes(
        logprobs=student,
        gaps=[teacher_R - student_R for teacher_R, student_R in zip(general, student, strict=True)],
        equal=float(max(np.abs(a - b).max() for a, b in zip(student, same, strict=True))),
        gradient=gradient,
    )


def judged(fp8: Passes, exact: Passes, limits: ChecksConfig) -> Iterator[Finding]:
    """Compare an FP8 recipe's results with those in bf16."""
    errors = gap_errors(fp8.gaps, exact.gaps)
    order = [dict(enumerate(float(gap.mean()) for gap in passes.gaps)) for passes in (fp8, exact)]
    errors[f"{PREFIX}rank_flips"] = rank_flips([""] * len(fp8.gaps), *order)
    for name, value in errors.items():
        key = name.removeprefix(PREFIX)
        limit = float(getattr(limits, f"fp8_{key}"))
        finding = at_most(key.replace("_", " "), abs(value), limit, SCORE_ADVICE)
        yield replace(finding, verdict="warn") if finding.verdict == "fail" else finding
    yield at_most("gap between equal models", fp8.equal, 0.0, UNEQUAL)
    actual = np.concatenate([fp8.gradient[name].ravel() for name in exact.gradient])
    expected = np.concatenate([gradient.ravel() for gradient in exact.gradient.values()])
    cosine = float(actual @ expected / (np.linalg.norm(actual) * np.linalg.norm(expected)))
    yield at_least("cosine of gradients", cosine, MIN_COSINE, ADVICE)
