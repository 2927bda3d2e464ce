"""Supervised fine-tuning: cross-entropy on the answers, averaged per sequence, then per batch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from megadistill.algorithms.diagnostics import token_means
from megadistill.algorithms.losses import Loss, masked_cross_entropy
from megadistill.algorithms.peers import ALONE, Replicas, Total, means
from megadistill.algorithms.protocol import Measure, Selection
from megadistill.config.schema import RunConfig
from megadistill.types import Prompt, Sample, StepResult, TokenSpan

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class Sft:
    """L = (1/N) sum_i (1/T_i) sum_t -log pi(y_t), over the answers and the ends of their turns.

    A custom supervised algorithm subclasses this and overrides `samples`; see docs/extending.md.
    """

    supports_sharding: ClassVar[bool] = False
    """Whether a subclass's overrides give the same results on a replica's share of the batch."""

    batch_size: int

    def loss(self, measure: Measure) -> Loss:
        """Return cross-entropy, which is the policy gradient loss with every advantage set to 1."""
        return masked_cross_entropy

    def observe(self, result: StepResult) -> dict[str, float]:
        """Return the step's token means. SFT has no state to update."""
        return token_means(result.metrics)

    def state(self) -> dict[str, float]:
        return {}

    def draws(self, step: int) -> Mapping[str, int]:
        """Draw the whole batch from the single branch."""
        return {"sft": self.batch_size}

    def samples(self, answers: Sequence[tuple[Prompt, Sequence[int]]]) -> Selection:
        """Give each answer token the weight 1 / (N T_i), times the weight of its turn."""
        return self.samples_shard(answers, ALONE)

    def samples_shard(
        self, answers: Sequence[tuple[Prompt, Sequence[int]]], peers: Replicas
    ) -> Selection:
        """Do what `samples` does for a batch of which this replica holds `answers`.

        Must be called on all ranks.
        """
        num_samples = sum(peers.gather(len(answers)))
        samples = [answer_sample(prompt, ids, num_samples) for prompt, ids in answers]
        lengths = [np.count_nonzero(sample.weights_R) for sample in samples]
        return Selection(
            samples=samples,
            selected=range(num_samples),
            scores={},
            metrics=means(peers, {"sft/response_tokens": Total.of(lengths)}),
        )


def make(config: RunConfig, tokenizer: PreTrainedTokenizerBase, state: Mapping[str, float]) -> Sft:
    """Construct the algorithm for `kind: sft`."""
    return Sft(config.batch.size)


def answer_sample(prompt: Prompt, answer_ids: Sequence[int], num_samples: int) -> Sample:
    """Build the sample for one of `num_samples` answers, with token weights w_t / (N T_i).

    w_t is the weight of the token's turn in `prompt.target`, or 1 if the prompt has no target. T_i
    counts the tokens whose weight is not 0. `answer_ids` may be a prefix of the target.
    """
    ids = np.asarray([*prompt.token_ids, *answer_ids], dtype=np.int32)
    turn_weights_R = np.ones(len(answer_ids))
    if prompt.target is not None:
        turn_weights_R = np.asarray(prompt.target.weights[: len(answer_ids)])
    scale = 1.0 / (num_samples * np.count_nonzero(turn_weights_R))
    return Sample(
        span=TokenSpan(token_ids_N=ids, num_scored=len(answer_ids)),
        weights_R=(turn_weights_R * scale).astype(np.float32),
    )
