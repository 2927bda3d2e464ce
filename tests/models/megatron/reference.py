"""What our engine is compared with: random spans and samples, and the oracle's numbers for them.

Apart from the oracle, so that the ranks of a test world need not import transformers.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from torch import Tensor

from megadistill.commands.verify import parity
from megadistill.types import (
    FloatArray,
    Int32Array,
    Routing,
    Sample,
    TokenScores,
    TokenSpan,
    TopK,
)

VOCAB_SIZE = 259
"""Odd, so that tensor parallelism must pad it."""


TOP_K, TEMPERATURE = 4, 1.5
"""What a teacher is asked for."""


@dataclass(frozen=True, kw_only=True)
class Reference:
    """What Hugging Face and torch give in fp32 for one model."""

    spans: list[TokenSpan]
    logprobs: list[FloatArray]
    entropy: float
    """Summed over all scored tokens."""
    tops: list[TopK]
    """At TEMPERATURE."""
    teacher: list[TokenScores]
    """Of the shallow teacher, about the ids of `asked_ids`."""
    across_prompts: list[FloatArray]
    """KL(shallow teacher || model) at each scored token of `with_other_prompts`."""
    distilled: float
    """What the divergence of the test adds to the loss, each sample from its own teacher."""
    supported: float
    """Reverse KL with a tail on the student's own top K, all samples from the shallow teacher."""
    distilled_gradients: dict[str, Tensor]
    """Of policy gradient and divergence, not clipped."""
    kl: float
    """RAFT's L_KL of all samples, where their teacher is `tops` in reverse order of likelihood."""
    samples: list[Sample]
    losses: list[float]
    """Of each of the steps, before it."""
    grad_norms: list[float]
    gradients: dict[str, Tensor]
    """Of the first step, clipped."""
    weights: dict[str, Tensor]
    """After the last step."""
    replayed: Replayed | None
    """What the model makes of other experts than its routers choose; None: it has none."""
    busiest_expert: float
    """Its tokens over the mean of all experts of a layer, in the first step."""
    last_loss: float
    """Of the first sample alone, after the last step."""


@dataclass(frozen=True, kw_only=True)
class Replayed:
    """Experts drawn by lot for every token, and what Hugging Face gives with them."""

    routings: list[Routing]
    logprobs: list[FloatArray]
    gradients: dict[str, Tensor]


def teacher_of(index: int) -> str:
    """Whose divergence a sample takes."""
    return ("shallow", "wide")[index % 2]


def asked_ids(spans: Sequence[TokenSpan]) -> list[Int32Array]:
    """Three ids for each scored token."""
    rng = np.random.default_rng(5)
    return [rng.integers(0, VOCAB_SIZE, (span.num_scored, 3), dtype=np.int32) for span in spans]


def with_other_prompts(spans: Sequence[TokenSpan]) -> list[TokenSpan]:
    """Three spans whose teacher's prompts have lengths that pack and shard differently."""
    rng = np.random.default_rng(6)
    paired = []
    for span, length in zip(spans, (37, 2, 9), strict=False):
        prompt = rng.integers(0, VOCAB_SIZE, length, dtype=np.int32)
        token_ids_N = np.concatenate([prompt, span.token_ids_N[-span.num_scored :]])
        paired.append(replace(span, for_teacher=replace(span, token_ids_N=token_ids_N)))
    return paired


def reversed_top_k(top: TopK) -> TopK:
    """The least likely of the ids becomes the most likely one."""
    return TopK(ids_RK=top.ids_RK, logprobs_RK=top.logprobs_RK[:, ::-1].copy())


def random_spans(lengths: Sequence[int], seed: int = 0) -> list[TokenSpan]:
    """Spans of these lengths; about two thirds of each are scored."""
    return parity.random_spans(lengths, VOCAB_SIZE, seed)


def random_samples(lengths: Sequence[int], seed: int = 0) -> list[Sample]:
    """Samples of these lengths with weights of both signs, some zero."""
    return parity.random_samples(lengths, VOCAB_SIZE, seed)
