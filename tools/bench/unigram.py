"""A trainer for the smallest language model, which has one logit per token."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from megadistill.data.batching.balance import Unmoved
from megadistill.models.megatron.training import Accepts
from megadistill.types import FloatArray, Sample, StepResult, Switch, TokenScores, TokenSpan


class UnigramTrainer:
    """One rank that trains a unigram student by policy gradient, with almost no computation."""

    index = 0
    size = count = 1
    is_writer = is_leader = True
    scores_fp8 = False

    def __init__(self, vocabulary: int) -> None:
        self.replica = self.whole_batch = self
        random = np.random.default_rng(0)
        self._logits = {name: random.normal(0, 0.1, vocabulary) for name in ("student", "teacher")}

    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        logprobs_V = self._logprobs(model)
        return [logprobs_V[span.token_ids_N[-span.num_scored :]] for span in spans]

    def read(self, model: str, spans: Sequence[TokenSpan], *_: Any) -> list[TokenScores]:
        return [TokenScores(logprobs_R=logprobs_R) for logprobs_R in self.score(model, spans)]

    def divergences(self, student: str, teacher: str, spans: Sequence[TokenSpan]) -> FloatArray:
        """Return a row with each span's forward KL, and one with its reverse KL."""
        student_V, teacher_V = map(self._logprobs, (student, teacher))
        gap_V = teacher_V - student_V
        return np.tile([[np.exp(teacher_V) @ gap_V], [-np.exp(student_V) @ gap_V]], len(spans))

    def step(
        self, samples: Sequence[Sample], loss: object, *, learning_rate: float, accepts: Accepts
    ) -> StepResult:
        """Take an SGD step on the weighted log-probs, whatever the `loss`."""
        spans = [sample.span for sample in samples]
        logprobs = self.score("student", spans)
        ids_T = np.concatenate([span.token_ids_N[-span.num_scored :] for span in spans])
        student_V = self._logprobs("student")
        advantages_T = np.concatenate([sample.weights_R for sample in samples])
        gradient_V = advantages_T.sum() * np.exp(student_V)
        np.subtract.at(gradient_V, ids_T, advantages_T)
        value = -float(advantages_T @ student_V[ids_T])
        grad_norm = float(np.linalg.norm(gradient_V))
        if taken := accepts(value, grad_norm):
            self._logits["student"] -= learning_rate * gradient_V
        return StepResult(
            loss=value,
            grad_norm=grad_norm,
            taken=taken,
            learning_rate=learning_rate,
            num_tokens=len(ids_T),
            metrics={},
            logprobs=logprobs,
        )

    def hf_tensors(self) -> Iterator[tuple[str, torch.Tensor]]:
        yield "logits", torch.from_numpy(self._logits["student"])

    def save(
        self,
        directory: Path,
        extra: Mapping[str, Any],
        complete: Callable[[Mapping[str, str]], None],
    ) -> None:
        np.save(directory / "logits.npy", self._logits["student"])
        (directory / "state.json").write_text(json.dumps(extra))
        complete({})

    def memory_gib(self) -> float:
        return sum(logits_V.nbytes for logits_V in self._logits.values()) / 2**30

    def weights_gib(self) -> tuple[float, float]:
        return self.memory_gib(), self.memory_gib()

    def broadcast[Value](self, value: Value) -> Value:
        return value

    share = broadcast

    def gather[Value](self, value: Value) -> list[Value]:
        return [value]

    def assign(self, lengths: Sequence[int], *_: Any) -> list[list[int]]:
        return [list(range(len(lengths)))]

    def rebalance(self, samples: Sequence[Sample]) -> Unmoved:
        return Unmoved(samples)

    def measure(self, *_: Any) -> dict[str, float]:
        return {}

    def switches(self) -> list[Switch]:
        return []

    def barrier(self, *_: Any, **__: Any) -> None:
        """Do nothing, because there is no other rank, device or background work."""

    prefetch = await_save = close = barrier

    def _logprobs(self, model: str) -> FloatArray:
        logits_V = self._logits[model]
        return np.asarray(logits_V - np.logaddexp.reduce(logits_V), dtype=np.float32)
