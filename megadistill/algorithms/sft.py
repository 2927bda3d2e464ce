"""Supervised fine-tuning: cross-entropy on the answers, averaged per sequence, then per batch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from transformers import PreTrainedTokenizerBase

from megadistill.algorithms.diagnostics import token_means
from megadistill.algorithms.protocol import Measure, Selection
from megadistill.config.schema import RunConfig
from megadistill.losses import Loss, policy_gradient
from megadistill.types import Prompt, Sample, StepResult, TokenSpan


@dataclass(frozen=True)
class Sft:
    """L = (1/N) sum_i (1/T_i) sum_t -log pi(y_t), over the answer and its end-of-sequence token.

    A custom supervised algorithm subclasses this and overrides `samples`; see docs/extending.md.
    """

    batch_size: int

    def loss(self, measure: Measure) -> Loss:
        """Return cross-entropy, which is the policy gradient loss with every advantage set to 1."""
        return policy_gradient

    def observe(self, result: StepResult) -> dict[str, float]:
        """Return the step's token means. SFT has no state to update."""
        return token_means(result.metrics)

    def state(self) -> dict[str, float]:
        return {}

    def draws(self, step: int) -> Mapping[str, int]:
        """Draw the whole batch from the single branch."""
        return {"sft": self.batch_size}

    def samples(self, answers: Sequence[tuple[Prompt, Sequence[int]]]) -> Selection:
        """Give each answer token the weight 1 / (N T_i)."""
        samples = [answer_sample(prompt, ids, len(answers)) for prompt, ids in answers]
        lengths = [len(ids) for _, ids in answers]
        return Selection(
            samples=samples,
            selected=range(len(samples)),
            scores={},
            metrics={"sft/response_tokens": float(np.mean(lengths))},
        )


def make(config: RunConfig, tokenizer: PreTrainedTokenizerBase, state: Mapping[str, float]) -> Sft:
    """Construct the algorithm for `kind: sft`."""
    return Sft(config.batch.size)


def answer_sample(prompt: Prompt, answer_ids: Sequence[int], num_samples: int) -> Sample:
    """Build the sample for one of `num_samples` answers, with token weights 1 / (N T_i)."""
    ids = np.asarray([*prompt.token_ids, *answer_ids], dtype=np.int32)
    weight = 1.0 / (num_samples * len(answer_ids))
    return Sample(
        span=TokenSpan(token_ids_N=ids, num_scored=len(answer_ids)),
        weights_R=np.full(len(answer_ids), weight, dtype=np.float32),
    )
