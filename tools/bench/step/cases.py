"""The work of the GPU benchmark: each case's model, prompts and response lengths.

The token ID of a prompt's first word is the length of its response; see `fixed_lengths.py`.
"""

import json
import math
import random
from dataclasses import dataclass
from pathlib import Path
from statistics import NormalDist

from tools.bench.random_run import LORA, NUM_SPECIAL_TOKENS, SHAPES, word

TEMPLATE_TOKENS = 3
"""The tokens that the chat template adds: one before the user's words, and two after them."""
SPREAD = 0.9
"""The standard deviation of the logarithm of a long-tailed response's length."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrlMemory:
    """The settings with which TRL trades speed for memory."""

    micro_batch: int
    recompute: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A step's work. All lengths are multiples of the prompts', so TRL needs no padding mask."""

    shape: str
    responses: int = 64
    prompt_tokens: int = 128
    max_tokens: int
    median_tokens: int | None = None
    """The median of a log-normal mix of lengths. If None, every response has `max_tokens`."""
    short_tokens: int
    """The length limit in the warmup step, and in the batch that times sampling for evaluation."""
    steps: int
    """The default number of timed steps."""
    overrides: tuple[str, ...] = ()
    """Settings of our run that the case needs."""
    trl: tuple[TrlMemory, ...]
    """TRL's settings from the fastest to the smallest. It uses the first that fits."""

    @property
    def lengths(self) -> list[int]:
        """The response lengths of a timed step, in ascending order."""
        if self.median_tokens is None:
            return [self.max_tokens] * self.responses
        normal = NormalDist(sigma=SPREAD)
        unit = self.prompt_tokens
        scores = (normal.inv_cdf((index + 0.5) / self.responses) for index in range(self.responses))
        units = (round(self.median_tokens * math.exp(score) / unit) for score in scores)
        return [min(max(count, 1) * unit, self.max_tokens) for count in units]

    @property
    def cached_tokens(self) -> int:
        """The most tokens that the KV cache holds at once if all responses start together."""
        longest_first = enumerate(reversed(self.lengths), 1)
        return max(count * (self.prompt_tokens + length) for count, length in longest_first)

    def prompts(self, step: int) -> list[list[int]]:
        """Return the token IDs of each prompt's words. Up to step 0, the responses are short."""
        rng = random.Random(str(step))
        lengths = self.lengths if step > 0 else [min(n, self.short_tokens) for n in self.lengths]
        rng.shuffle(lengths)
        ids = range(NUM_SPECIAL_TOKENS, SHAPES[self.shape].vocab_size)
        count = self.prompt_tokens - TEMPLATE_TOKENS - 1
        return [[length, *rng.choices(ids, k=count)] for length in lengths]

    def write_prompts(self, file: Path, steps: int) -> None:
        """Write the prompts of the warmup, the timed steps, and the step in which a run is killed."""
        prompts = (ids for step in range(steps + 2) for ids in self.prompts(step))
        rows = ({"id": str(i), "prompt": " ".join(map(word, ids))} for i, ids in enumerate(prompts))
        file.write_text("".join(f"{json.dumps(row)}\n" for row in rows), encoding="utf-8")

    def run_overrides(self) -> list[str]:
        """Return the settings that give our run this work, and TRL's loss."""
        return [
            f"batch.size={self.responses}",
            f"data.max_prompt_tokens={self.prompt_tokens}",
            f"rollout.max_tokens={self.max_tokens}",
            "algorithm.loss.kind=reverse_kl",
            "algorithm.normalise=token",
            *self.overrides,
        ]


CASES = {
    "1.7b": Case(
        shape="1.7b",
        max_tokens=1024,
        short_tokens=1024,
        steps=2,
        trl=(TrlMemory(micro_batch=16), TrlMemory(micro_batch=8), TrlMemory(micro_batch=8, recompute=True)),
    ),
    "8b-lora": Case(
        shape="8b",
        max_tokens=8192,
        median_tokens=1024,
        short_tokens=256,
        steps=1,
        # The activations of the default micro-batch would take 100 GB.
        overrides=(*LORA, "batch.micro_batch_tokens=8192"),
        # TRL does not pack sequences, and has no memory for the activations of two long ones.
        trl=(TrlMemory(micro_batch=1), TrlMemory(micro_batch=2, recompute=True), TrlMemory(micro_batch=1, recompute=True)),
    ),
    "tiny": Case(
        shape="tiny",
        responses=4,
        prompt_tokens=8,
        max_tokens=32,
        median_tokens=12,
        short_tokens=8,
        steps=1,
        trl=(TrlMemory(micro_batch=2), TrlMemory(micro_batch=1, recompute=True)),
    ),
}  # fmt: skip
