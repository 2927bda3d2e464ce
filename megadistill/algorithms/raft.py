"""RAFT, stage 2: SFT on refined answers, plus distillation from a teacher that sees the answer.

Equation numbers refer to RAFT, arXiv:2606.00147. Shape suffixes: R response tokens.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from megadistill.algorithms.diagnostics import rollout_metrics, token_means
from megadistill.algorithms.losses import Loss, answer_conditioned
from megadistill.algorithms.peers import ALONE, Replicas, merge, shared_errors
from megadistill.algorithms.protocol import Measure, ScoringPlan, Selection
from megadistill.algorithms.sft import answer_sample
from megadistill.config.algorithm import RaftConfig
from megadistill.config.distillation import BranchConfig
from megadistill.config.schema import RunConfig, scores_student
from megadistill.data.tokens.targets import answered_ids
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.types import (
    Prompt,
    Rollout,
    Sample,
    Scored,
    ScoreRequest,
    StepResult,
    TokenSpan,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

BRANCH = "domain"

DEFAULT_WEIGHT = 0.3
"""The fixed lambda. results/long_answers/README.md compares it with the paper's balance."""

TINY = 1e-8
"""Keeps lambda finite, Eq. (12)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Moments:
    """Exponential moving averages of both losses, Eq. (11), initialized at zero."""

    sft: float = 0.0
    kl: float = 0.0
    steps: int = 0

    def after(self, sft: float, kl: float, beta: float) -> Moments:
        """Return the averages after one update, m = beta m + (1 - beta) L."""
        return Moments(
            sft=beta * self.sft + (1 - beta) * sft,
            kl=beta * self.kl + (1 - beta) * kl,
            steps=self.steps + 1,
        )

    def ratio(self, beta: float) -> float:
        """Return lambda of Eq. (12), the ratio of the bias-corrected averages."""
        correction = 1 - beta**self.steps
        return (self.sft / correction) / (self.kl / correction + TINY)


@dataclass
class Raft:
    """SFT on refined answers, plus answer-conditioned distillation on the student's responses."""

    config: RaftConfig
    batch_size: int
    tokenizer: PreTrainedTokenizerBase
    moments: Moments = field(default_factory=Moments)
    balance: float = 0.0
    """The value of lambda in the latest step."""
    scores_student: bool = False
    """Whether the student has a scoring pass. Its log-probs are used only for metrics."""
    teacher_tokenizer: PreTrainedTokenizerBase | None = None
    """The teacher's tokenizer, if it reads its own chat template."""

    @property
    def branches(self) -> Mapping[str, BranchConfig]:
        return self.config.all_branches()

    @property
    def scoring(self) -> ScoringPlan:
        """The teacher's top K tokens, Eq. (9), at the temperature of Eq. (8)."""
        config = self.config
        teacher = ScoreRequest(top_k=config.top_k, temperature=config.temperature)
        return ScoringPlan(student=ScoreRequest() if self.scores_student else None, teacher=teacher)

    def draws(self, step: int) -> Mapping[str, int]:
        """Draw the whole batch from the single branch."""
        return {BRANCH: self.batch_size}

    def teacher_spans(self, rollouts: Sequence[Rollout]) -> list[TokenSpan]:
        """Build the teacher's answer-conditioned inputs, Eq. (7).

        Each response follows a prompt that contains the reference answer that `context` selects.
        """
        prompts = [rollout.prompt for rollout in rollouts]
        answer_sources = _next_prompts(prompts) if self.config.context == "other" else prompts
        prepared = [
            replace(rollout, prompt=_with_answer(rollout.prompt, source), routing_NLE=None)
            for rollout, source in zip(rollouts, answer_sources, strict=True)
        ]
        if context := self.config.teacher_contexts.get(BRANCH):
            teacher = self.config.teacher
            own = {} if self.teacher_tokenizer is None else {teacher: self.teacher_tokenizer}
            prepared = TeacherViews(own, self.tokenizer).rollouts(teacher, prepared, context)
        return [rollout.span for rollout in prepared]

    def select(self, scored: Sequence[Scored]) -> Selection:
        """Keep every response, with token weights 1 / (N L_i) of Eq. (10), and add the answers."""
        return self.select_shard(scored, range(len(scored)), ALONE)

    def select_shard(
        self, scored: Sequence[Scored], indices: Sequence[int], peers: Replicas
    ) -> Selection:
        """Do what `select` does for a batch of which this replica holds the positions `indices`.

        Must be called on all ranks.
        """
        gaps = [float(np.mean(item.gap_R)) for item in scored]
        scores = merge(peers, dict(zip(indices, gaps, strict=True)))
        samples = [self._response(item, len(scores)) for item in scored]
        if self.config.sft:
            with shared_errors(peers):
                samples += [
                    answer_sample(*answered_ids(prompt, self.tokenizer), len(scores))
                    for prompt in (item.rollout.prompt for item in scored)
                ]
        metrics = rollout_metrics(scored, peers)
        return Selection(
            samples=samples,
            selected=range(len(scores)),
            scores=scores,
            metrics={f"{BRANCH}/{name}": value for name, value in metrics.items()},
        )

    def loss(self, measure: Measure) -> Loss:
        """Return the loss of Eq. (12).

        `lambda_mode: exact` measures both losses before the step. `lagged` uses the existing
        averages, and measures only at the first step.
        """
        config = self.config
        loss = partial(
            answer_conditioned, temperature=config.temperature, tail_bucket=config.tail_bucket
        )
        if config.balance == "fixed":
            self.balance = config.weight or DEFAULT_WEIGHT
        else:
            moments = self.moments
            if config.lambda_mode == "exact" or moments.steps == 0:
                sums = measure(partial(loss, balance=0.0))
                moments = moments.after(sums["raft/sft"], sums["divergence/loss"], config.beta)
            self.balance = min(moments.ratio(config.beta), config.lambda_max)
        return partial(loss, balance=self.balance)

    def observe(self, result: StepResult) -> dict[str, float]:
        """Update the moving averages with the step's two losses, and return metrics to log."""
        if not result.taken:
            return {}
        sums = result.metrics
        sft = sums.get("raft/sft", 0.0)
        kl = sums["divergence/loss"]
        rows = sums["divergence/rows"]
        self.moments = self.moments.after(sft, kl, self.config.beta)
        logged = {
            "raft/sft": sft,
            "raft/kl": kl,
            "raft/lambda": self.balance,
            "raft/lambda_clamped": float(self.balance == self.config.lambda_max),
            "raft/student_mass": sums["divergence/student_mass_sum"] / rows,
            "raft/teacher_mass": sums["divergence/teacher_mass_sum"] / rows,
        }
        return logged | token_means(
            {name: sums[name] for name in sums if name.startswith("train/")}
        )

    def state(self) -> dict[str, float]:
        """Return the moving averages; `make` restores them."""
        return {"sft": self.moments.sft, "kl": self.moments.kl, "steps": self.moments.steps}

    def _response(self, scored: Scored, num_samples: int) -> Sample:
        length = len(scored.rollout.response_ids_R)
        return Sample(
            span=scored.rollout.span,
            weights_R=np.zeros(length, dtype=np.float32),
            divergence_weights_R=np.full(length, 1.0 / (num_samples * length), dtype=np.float32),
            top_k=scored.teacher.top_k,
        )


def _with_answer(prompt: Prompt, source: Prompt) -> Prompt:
    """Return the prompt with the answer of `source`, which its teacher is to see."""
    return replace(prompt, answer=source.answer, answer_fields=source.answer_fields)


def _next_prompts(prompts: Sequence[Prompt]) -> list[Prompt]:
    """Map each prompt to the next distinct one in the batch, wrapping around at the end."""
    distinct = {prompt.id: prompt for prompt in prompts}
    first, *others = distinct.values()
    after = dict(zip(distinct, [*others, first], strict=True))
    return [after[prompt.id] for prompt in prompts]


def make(config: RunConfig, tokenizer: PreTrainedTokenizerBase, state: Mapping[str, float]) -> Raft:
    """Construct the algorithm for `kind: raft` and restore its moving averages from `state`."""
    assert isinstance(config.algorithm, RaftConfig)
    moments = Moments(**state)  # type: ignore[arg-type]
    algorithm = Raft(config.algorithm, config.batch.size, tokenizer, moments)
    algorithm.scores_student = scores_student(config)
    return algorithm
