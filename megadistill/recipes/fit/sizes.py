"""The default size of a fit, which follows from the hardware and the lengths of the answers."""

import math
import statistics
from collections.abc import Sequence
from typing import Literal

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.recipes.fit.rows import TokenRow, num_distinct_tokens

GPU_PROMPTS = 2048
"""The minimum number of answered prompts per model on GPUs. It is assumed, not measured."""
USUAL_PROMPT = 128
USUAL_ANSWER = 384
"""The assumed tokens of a prompt in its context, and of an answer without its thought."""
ANSWER_TOKENS = {False: 128, True: 1024}
"""The length limit of an answer without its thought, by whether the fit runs on GPUs."""
PROMPT_TOKENS = {False: 2048, True: 8192}
"""The length beyond which a prompt counts as long, by whether the work runs on GPUs."""
OUTLIER_FACTOR = 2
"""A long prompt is an outlier beyond this multiple of the 95th percentile of its file."""
MIN_ROWS = 16
"""The fewest domain rows that a fit should read, however long they are. It is assumed."""
TOKENS_PER_INPUT = 10
GPU_TOKENS_PER_INPUT = 100
"""Calibration tokens per input of the widest layer on GPUs, where the fit takes little time."""
MIN_TOKENS = 12_000
MAX_THOUGHT_FACTOR = 2.5
"""The largest factor by which thoughts raise the tokens that the solver needs."""
ROOM_FACTOR = 2
"""The tokens reserved for reasoning in an answer, as a multiple of its mean length."""
WORDY_FACTOR = 2
WORDY_MARGIN = 32
"""An answer is much longer than the references beyond this multiple of them, plus these tokens."""


def outlier_tokens(p95: int, *, gpu: bool) -> int:
    """Return the length beyond which a prompt is not worth the memory that it alone would need."""
    return max(PROMPT_TOKENS[gpu], OUTLIER_FACTOR * p95)


def default_tokens(spec: ModelSpec) -> int:
    """Return enough tokens per model to determine the layer with the most inputs."""
    return max(MIN_TOKENS, TOKENS_PER_INPUT * _widest_inputs(spec))


def gpu_tokens(spec: ModelSpec, response_tokens: float = 0.0) -> int:
    """Return the tokens per model that GPUs aim at, given the mean response if it is long."""
    for_prompts = round(GPU_PROMPTS * (USUAL_PROMPT + max(USUAL_ANSWER, response_tokens)))
    return max(for_prompts, GPU_TOKENS_PER_INPUT * _widest_inputs(spec))


def _widest_inputs(spec: ModelSpec) -> int:
    widest = max(max(layer.ffn_size, layer.hidden_size) for layer in spec.layer_specs)
    if spec.mixture is not None:  # An expert receives only its share of the tokens.
        widest = max(widest, spec.hidden_size * spec.mixture.num_experts // spec.mixture.top_k)
    return widest


def thought_factor(answer_tokens: int, *, gpu: bool) -> float:
    """Return the factor on `default_tokens` at which longer answers still cover enough prompts."""
    return min(max(math.sqrt(answer_tokens / ANSWER_TOKENS[gpu]), 1), MAX_THOUGHT_FACTOR)


def wanted_tokens(
    spec: ModelSpec,
    *,
    gpu: bool,
    thought_room: int = 0,
    response_tokens: float = 0.0,
    in_memory: float = math.inf,
) -> int:
    """Return the tokens per model of a fit that has no time budget.

    Scratch space is slow, so GPUs raise the number only up to the `in_memory` that need none.
    """
    factor = thought_factor(ANSWER_TOKENS[gpu] + thought_room, gpu=gpu)
    raised = min(gpu_tokens(spec, response_tokens), in_memory) if gpu else 0
    return int(max(round(factor * default_tokens(spec)), raised))


def tokens_for_rows(prompts: Sequence[TokenRow], in_memory: float) -> int:
    """Return the tokens that cover enough prompts like these, as far as they fit in memory."""
    return int(min(MIN_ROWS * num_distinct_tokens(prompts) / max(1, len(prompts)), in_memory))


def wordy_tokens(reference_tokens: float) -> int:
    """Return the length beyond which a specialist's answers are unlike references of this mean."""
    return round(WORDY_FACTOR * reference_tokens) + WORDY_MARGIN


def reasoning_style(
    lengths: Sequence[int], num_thinking: int, wordy_limit: int
) -> Literal["thoughts", "wordy"] | None:
    """Classify a model by the lengths of a few answers, of which `num_thinking` have a thought.

    A wordy model reasons without marking it, so its answers exceed `wordy_limit`, unless that is 0.
    Returns None if the model does not reason.
    """
    if 2 * num_thinking > len(lengths):
        return "thoughts"
    return "wordy" if 0 < wordy_limit < statistics.median(lengths) else None
