"""Multi-teacher on-policy distillation: MOPD, CaMOPD and their variants.

Vanilla MOPD mixes its branches in every step. CaMOPD alternates between them, keeps the samples
that hold most of the gap mass, and scales the recovery branch. The schedule, token rule, advantage,
importance weight, loss and normalizer are configured independently. A branch may add task rewards
to its advantages, and may train on fixed answers (see `fixed.py`).

Equation numbers refer to CaMOPD, arXiv:2605.27115. Shape suffixes: R response tokens.
"""

import copy
import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeGuard

import numpy as np

from megadistill.algorithms import fixed, losses
from megadistill.algorithms.diagnostics import branch_metrics, choice_metrics, token_means
from megadistill.algorithms.gaps import mean_absolute_gap, mean_positive_gap, select_by_mass
from megadistill.algorithms.losses import Loss
from megadistill.algorithms.losses.custom import load_loss
from megadistill.algorithms.peers import ALONE, Replicas, merge, shared_errors
from megadistill.algorithms.protocol import Measure, ScoringPlan, Selection
from megadistill.algorithms.rewards import Rewarded, with_reward_advantages
from megadistill.algorithms.schedules import BranchSchedule, Counteraction, Reading, make_schedule
from megadistill.algorithms.weights import (
    ResponseWeights,
    as_sampled,
    loss_inputs,
    response_advantage,
    response_weights,
    token_constants,
    weights_of,
)
from megadistill.common.utils.extensions import under_key
from megadistill.config.algorithm import CamopdConfig, DistillationConfig, MopdConfig
from megadistill.config.distillation import (
    AcceptedTokens,
    BranchConfig,
    CustomLoss,
    EntropyAwareLoss,
    EntropyTokens,
    FixedLoss,
    FullVocabularyLoss,
    JsdLoss,
    LossConfig,
    SampledLoss,
    TeacherEntropyTokens,
    Tokens,
    TopKLoss,
)
from megadistill.config.schema import RunConfig, scores_student
from megadistill.types import (
    ABSENT_ID,
    ABSENT_LOGPROB,
    FloatArray,
    Rollout,
    Sample,
    Scored,
    ScoreRequest,
    StepResult,
    TokenSpan,
    TopK,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

STEPS = "_steps"
"""State key of the step count. Branch names cannot start with an underscore, so it cannot clash."""
CUSTOM_STATE = "_custom"
"""State key of `Mopd.custom_state`."""

COMPARED_EVERY = 10
"""Steps between comparisons of `selection: rollout` with exact selection. Each costs one forward
pass of the student."""

SCORES: Mapping[str, Callable[[FloatArray], float]] = {
    "recover": mean_absolute_gap,  # Eq. (6): any difference between the two models
    "preserve": mean_positive_gap,  # Eq. (7): only tokens that the teacher prefers
}


@dataclass(frozen=True, slots=True, kw_only=True)
class BranchChoice:
    """The selection among one branch's sampled responses, or among its fixed answers.

    Responses are identified by their position in the batch.
    """

    scores: Mapping[int, float]
    kept: Sequence[int]
    length: float
    """The sum of `ResponseWeights.length` over the kept responses."""
    num_tokens: int
    """The number of tokens in the kept responses."""
    metrics: Mapping[str, float]
    weights: Mapping[int, ResponseWeights]
    """The weights of the kept responses that this replica holds. The other fields are global."""


@dataclass
class Mopd:
    """On-policy distillation. Every rank makes the same selection, and weights its own rollouts.

    A custom algorithm subclasses this and overrides methods such as `score`, `keep`, `advantages`
    and `teacher_spans`; see docs/extending.md.
    """

    supports_sharding: ClassVar[bool] = False
    """Whether a subclass's overrides give the same results on a replica's share of the batch."""

    config: DistillationConfig
    schedule: BranchSchedule
    seed: int
    num_steps: int
    steps_taken: int = 0
    selects: bool = True
    """Whether branches select samples. If false, every sample is kept."""
    scores_student: bool = True
    """Whether the student has a scoring pass before the training step."""
    _readings: dict[str, Reading] = field(default_factory=dict)
    custom_state: dict[str, Any] = field(default_factory=dict)
    """JSON values of a subclass, which are saved in checkpoints and restored on resume."""
    tokenizer: PreTrainedTokenizerBase | None = None
    """The student's tokenizer; set for custom algorithms."""
    _responses_per_prompt: int = field(default=1, init=False)
    _progress_at: Callable[[int], float] | None = field(default=None, init=False)

    @classmethod
    def of(
        cls, config: RunConfig, state: Mapping[str, Any], fields: Mapping[str, Any] | None = None
    ) -> Self:
        """Construct a run's algorithm from its checkpointed `state` and any further `fields`."""
        algorithm = config.algorithm
        assert isinstance(algorithm, MopdConfig | CamopdConfig)
        schedule_state = {
            key: value for key, value in state.items() if key not in (STEPS, CUSTOM_STATE)
        }
        fields = dict(fields or {})
        if CUSTOM_STATE in state:
            fields["custom_state"] = copy.deepcopy(state[CUSTOM_STATE])
        instance = cls(
            config=algorithm,
            schedule=make_schedule(algorithm, config, schedule_state),
            seed=config.seed,
            num_steps=config.steps,
            steps_taken=int(state.get(STEPS, 0)),
            scores_student=scores_student(config),
            **fields,
        )
        instance._responses_per_prompt = config.batch.responses
        return instance

    def without_selection(self) -> Self:
        """Return a shallow copy that keeps every sample."""
        algorithm = copy.copy(self)
        algorithm.selects = False
        return algorithm

    @property
    def branches(self) -> Mapping[str, BranchConfig]:
        return self.config.all_branches()

    @property
    def scoring(self) -> ScoringPlan:
        """The quantities that the token rule, the advantage and the loss need."""
        loss = self.config.loss
        tokens = self.config.tokens
        temperature = getattr(loss, "temperature", 1.0)
        accepted = tokens.size if _is_greedy(tokens) else 0
        support = loss.size if isinstance(loss, TopKLoss | EntropyAwareLoss) else 0
        student = ScoreRequest(
            entropy=isinstance(tokens, EntropyTokens) and not self._explores,
            top_k=max(min(accepted, 1), loss.size if isinstance(loss, TopKLoss) else 0),
            temperature=temperature,
        )
        teacher = ScoreRequest(
            entropy=isinstance(tokens, TeacherEntropyTokens) or isinstance(loss, EntropyAwareLoss),
            top_k=max(accepted, support),
            temperature=temperature,
            hidden=isinstance(loss, FullVocabularyLoss | JsdLoss),
        )
        return ScoringPlan(
            student=student if self.scores_student or self._compares_choices else None,
            teacher=teacher,
            at_student_ids=isinstance(loss, TopKLoss) and loss.side == "student",
            reference=self.config.advantage.reference,
            compares=self.config.advantage.baseline
            or (isinstance(tokens, AcceptedTokens) and tokens.rule == "sampled"),
        )

    @property
    def fixed_scoring(self) -> dict[str, ScoringPlan]:
        """The quantities that the loss on each branch's fixed answers needs."""
        return {name: fixed.scoring_plan(loss) for name, loss in self.config.fixed_losses().items()}

    def draws(self, step: int) -> Mapping[str, int]:
        """Return the number of prompts of each active branch at `step`, Eq. (5)."""
        return self.schedule.draws(step)

    def follow_progress(self, progress_at: Callable[[int], float]) -> None:
        """Take each step's finished fraction of the run from a deadline, not from `num_steps`."""
        self._progress_at = progress_at

    def is_in_first(self, fraction: float, step: int) -> bool:
        """Return whether `step` belongs to the first `fraction` of the run."""
        if self._progress_at is None:
            return step < fraction * self.num_steps
        return self._progress_at(step) < fraction

    def is_warming_up(self, branch: str, step: int) -> bool:
        """Return whether `step` is within the branch's `fixed.warmup`."""
        return self.is_in_first(self.branches[branch].fixed_warmup, step)

    def teacher_spans(self, rollouts: Sequence[Rollout]) -> list[TokenSpan]:
        """Return the teacher's input for each rollout, whose prompt is already the teacher's."""
        return [rollout.span for rollout in rollouts]

    def select(self, scored: Sequence[Scored]) -> Selection:
        """Score, select and weight a whole batch. This may be called several times per step."""
        return self.select_shard(scored, range(len(scored)), ALONE)

    def select_shard(
        self, scored: Sequence[Scored], indices: Sequence[int], peers: Replicas
    ) -> Selection:
        """Score, select and weight a batch of which this replica holds the positions `indices`.

        The samples are this replica's, and the rest of the result is global.

        Must be called on all ranks.
        """
        shard = dict(zip(indices, scored, strict=True))
        part_of = merge(peers, {index: fixed.part_of(item) for index, item in shard.items()})
        choices: dict[str, BranchChoice] = {}
        for branch in self.branches:
            if members := [index for index, name in part_of.items() if name == branch]:
                local = {index: shard[index] for index in members if index in shard}
                rewarded = with_reward_advantages(self.branches[branch].rewards, local, peers)
                shard |= rewarded.responses
                choices[branch] = self._choose(branch, members, shard, peers, rewarded)
            part = branch + fixed.SUFFIX
            if members := [index for index, name in part_of.items() if name == part]:
                choices[part] = self._keep_fixed(branch, members, shard, peers)
        self._readings = {
            branch: Reading(choice.metrics["gap"], choice.metrics["gap_absolute"])
            for branch, choice in choices.items()
            if "gap" in choice.metrics
        }
        factors = self._factors(choices)
        selected: list[int] = []
        samples: list[Sample] = []
        scores: dict[int, float] = {}
        metrics: dict[str, float] = {}
        for branch, choice in choices.items():
            selected += choice.kept
            samples += [
                self._sample(shard[index], weights, factors[branch])
                for index, weights in choice.weights.items()
            ]
            scores |= choice.scores
            metrics |= {f"{branch}/{name}": value for name, value in choice.metrics.items()}
        metrics |= _token_shares(choices)
        for part, share in self._shares_of_branch(choices).items():
            if part.endswith(fixed.SUFFIX):
                metrics[f"{part}/share"] = share
        return Selection(samples=samples, selected=selected, scores=scores, metrics=metrics)

    def score(self, branch: str, item: Scored) -> float:
        """Return the selection score s_b of one response, Eq. (6) or (7)."""
        return SCORES[self.branches[branch].role](item.gap_R)

    def keep(self, branch: str, scores: Sequence[float]) -> list[int]:
        """Return the indices of the responses to train on, given the branch's scores.

        These hold the fraction rho_b of the gap mass, Eq. (8). Without a `mass`, all are kept.
        """
        mass = self.branches[branch].mass if self.selects else None
        return list(range(len(scores))) if mass is None else select_by_mass(scores, mass)

    def advantages(self, branch: str, group: Sequence[Scored]) -> Sequence[FloatArray]:
        """Return the per-token advantages of each of the branch's responses, kept or not."""
        return [response_advantage(self.config, item) for item in group]

    def scale(self, branch: str) -> float:
        """Return the factor r_b on the branch's loss, Eq. (9)."""
        return self.branches[branch].scale

    def loss(self, measure: Measure) -> Loss:
        """Return the loss function that `algorithm.loss` and each `fixed.loss` configure."""
        parts = {
            branch + fixed.SUFFIX: fixed.fixed_loss(loss)
            for branch, loss in self.config.fixed_losses().items()
        }
        sampled = self._sampled_loss()
        return partial(losses.by_branch, parts=parts, default=sampled) if parts else sampled

    def _sampled_loss(self) -> Loss:
        loss = self.config.loss
        if isinstance(loss, CustomLoss):
            with under_key("algorithm.loss"):
                token_loss = load_loss(loss)
            inputs = partial(loss_inputs, config=self.config, precomputed=self.scores_student)
            return partial(losses.per_token, token_loss=token_loss, make_inputs=inputs)
        weigh = None if self.scores_student else partial(weights_of, config=self.config)
        if isinstance(loss, SampledLoss):
            return partial(losses.policy_gradient, weigh=weigh)
        if isinstance(loss, EntropyAwareLoss):
            forward_kl = partial(losses.top_k, temperature=loss.temperature)
            return partial(losses.policy_gradient_and, divergence=forward_kl, weigh=weigh)
        divergence = fixed.divergence_loss(loss)
        if self.config.rewarded_pools:
            return partial(losses.policy_gradient_and, divergence=divergence)
        if self.scores_student:
            return divergence
        return fixed.reporting_loss(loss)

    def observe(self, result: StepResult) -> dict[str, float]:
        """Update the schedule from the step, and return the loss's token means.

        A skipped step is counted too, because the schedule is indexed by the run's step number.
        """
        readings = self._readings if result.taken else {}
        schedule_metrics = self.schedule.observe(self.steps_taken, readings)
        self.steps_taken += 1
        return schedule_metrics | token_means(result.metrics) | fixed.student_nlls(result.metrics)

    def state(self) -> dict[str, Any]:
        """Return the step count, the schedule's state and `custom_state`; `of` restores them."""
        custom = {CUSTOM_STATE: copy.deepcopy(self.custom_state)} if self.custom_state else {}
        return {STEPS: self.steps_taken, **self.schedule.state(), **custom}

    def num_compared(self) -> int:
        """Return the number of prompts per branch on which to compare gradients now, or 0."""
        schedule = self.schedule
        if not isinstance(schedule, Counteraction) or self.steps_taken % schedule.config.every:
            return 0
        return schedule.config.prompts

    def compare(self, gradients: Mapping[str, FloatArray]) -> dict[str, float]:
        """Update the counteraction schedule from the branches' gradients; return its metrics."""
        assert isinstance(self.schedule, Counteraction)
        return self.schedule.learn(self.steps_taken, gradients)

    @property
    def _compares_choices(self) -> bool:
        """Whether this step scores the student only to compare with `selection: rollout`."""
        return self.config.selection == "rollout" and self.steps_taken % COMPARED_EVERY == 0

    @property
    def _explores(self) -> bool:
        """Whether the run is in phase I of Relaxed OPD."""
        tokens = self.config.tokens
        fraction = tokens.explore if isinstance(tokens, EntropyTokens) else 0.0
        return self.is_in_first(fraction, self.steps_taken)

    def _finite_score(self, branch: str, item: Scored) -> float:
        score = float(self.score(branch, item))
        if not math.isfinite(score):
            raise FloatingPointError(
                f"branch {branch}: found the score {score} for prompt {item.rollout.prompt.id!r}, "
                "expected a finite number. The student or the teacher probably gave a token a "
                "non-finite log-prob."
            )
        return score

    def _choose(
        self,
        branch: str,
        members: Sequence[int],
        shard: Mapping[int, Scored],
        peers: Replicas,
        rewarded: Rewarded,
    ) -> BranchChoice:
        """Select and weight one branch's responses, which are at `members` in the batch."""
        positions = [position for position, index in enumerate(members) if index in shard]
        local = {members[position]: shard[members[position]] for position in positions}
        group = list(local.values())
        exact = self._gather_scores(branch, local, peers)
        scores = exact
        if self.config.selection == "rollout":
            sampled = {index: as_sampled(item) for index, item in local.items()}
            scores = self._gather_scores(branch, sampled, peers)
        has_teacher = self.branches[branch].teacher is not None
        if has_teacher and not any(scores):
            log.warning("branch %s: every score is 0, so all samples are kept", branch)
        kept = list(range(len(members)))
        if self.selects:
            # Gaps say nothing about rewards, so selection never drops a rewarded response.
            kept = sorted({*map(int, self.keep(branch, scores)), *rewarded.nonzero})
        with shared_errors(peers):
            advantages = self.advantages(branch, group) if group else []
        weights = response_weights(
            self.config,
            group,
            explores=self._explores,
            seed=self.seed + self.steps_taken,
            advantages=advantages,
            positions=positions,
            peers=peers,
        )
        metrics = branch_metrics(self.config, group, scores, len(kept), weights, peers)
        metrics |= rewarded.metrics
        if self._compares_choices:
            metrics |= choice_metrics(scores, exact, kept, self.keep(branch, exact))
        kept_indices = {members[position] for position in kept}
        kept_weights = {
            index: replace(response, num_kept=len(kept))
            for index, response in zip(local, weights, strict=True)
            if index in kept_indices
        }
        sizes = merge(peers, {i: (w.length, len(w.rule_R)) for i, w in kept_weights.items()})
        trained = kept_indices
        if not has_teacher:
            del metrics["aligned_fraction"]
            if type(self).advantages is Mopd.advantages and self.config.loss.kind != "custom":
                # A response without an advantage counts in the normalizer, but needs no passes.
                trained = {members[position] for position in rewarded.nonzero or kept[:1]}
                metrics["selected_fraction"] = len(rewarded.nonzero) / len(members)
        return BranchChoice(
            scores=dict(zip(members, scores, strict=True)),
            kept=sorted(trained),
            length=sum(length for length, _ in sizes.values()),
            num_tokens=sum(sizes[index][1] for index in trained),
            metrics=metrics,
            weights={index: w for index, w in kept_weights.items() if index in trained},
        )

    def _keep_fixed(
        self, branch: str, members: Sequence[int], shard: Mapping[int, Scored], peers: Replicas
    ) -> BranchChoice:
        """Keep all of one branch's fixed answers, which are at `members` in the batch."""
        local = {index: shard[index] for index in members if index in shard}
        ones = {i: np.ones_like(item.rollout.logprobs_R) for i, item in local.items()}
        num_tokens = sum(peers.gather(sum(map(len, ones.values()))))
        has_teacher = branch in self.config.fixed_teachers
        return BranchChoice(
            scores=dict.fromkeys(members, 0.0),
            kept=members,
            length=num_tokens,
            num_tokens=num_tokens,
            metrics=fixed.answer_metrics(list(local.values()), peers, has_teacher=has_teacher),
            weights={
                index: ResponseWeights(
                    importance_R=ones_R,
                    rule_R=ones_R,
                    advantage_R=ones_R,
                    length=len(ones_R),
                    num_kept=len(members),
                )
                for index, ones_R in ones.items()
            },
        )

    def _gather_scores(
        self, branch: str, local: Mapping[int, Scored], peers: Replicas
    ) -> list[float]:
        """Return the scores of all replicas' responses of a branch, in the order of the batch."""
        with shared_errors(peers):
            scores = {index: self._finite_score(branch, item) for index, item in local.items()}
        return list(merge(peers, scores).values())

    def _sizes(self, choices: Mapping[str, BranchChoice]) -> dict[str, int]:
        """Count each choice's responses. A fixed answer stands for all those to its prompt."""
        repeats = self._responses_per_prompt
        return {
            part: len(choice.scores) * (repeats if part.endswith(fixed.SUFFIX) else 1)
            for part, choice in choices.items()
        }

    def _shares_of_branch(self, choices: Mapping[str, BranchChoice]) -> dict[str, float]:
        """Return each choice's fraction of its branch's prompts."""
        sizes = self._sizes(choices)
        totals: Counter[str] = Counter()
        for part, size in sizes.items():
            totals[part.removesuffix(fixed.SUFFIX)] += size
        return {
            part: size / totals[part.removesuffix(fixed.SUFFIX)] for part, size in sizes.items()
        }

    def _factors(self, choices: Mapping[str, BranchChoice]) -> dict[str, float]:
        """Return each branch's loss factor: r_b, times the schedule's, times the normalizer's."""
        lengths = {branch: choice.length for branch, choice in choices.items() if choice.kept}
        branches = {part: part.removesuffix(fixed.SUFFIX) for part in lengths}
        factors = {part: self.scale(b) * self.schedule.factor(b) for part, b in branches.items()}
        if self.config.normalise == "sequence":
            # GKD's lambda L_sampled + (1 - lambda) L_fixed, however many responses are selected.
            shares = self._shares_of_branch(choices)
            return {part: factor * shares[part] for part, factor in factors.items()}
        total = sum(lengths.values())
        if self.config.normalise == "share":
            sizes = self._sizes(choices)
            shares = {part: sizes[part] / sum(sizes.values()) for part in lengths}
            balanced = share_factors(shares, lengths)
            factors = {branch: factors[branch] * balanced[branch] for branch in factors}
        return {branch: factor / total if total else 0.0 for branch, factor in factors.items()}

    def _sample(self, scored: Scored, weights: ResponseWeights, factor: float) -> Sample:
        """Express Eq. (9) as frozen per-token weights, (1/|S_b|) (1/T_i) w_t r_b A_t."""
        config = self.config
        loss = config.loss
        scale = factor
        if config.normalise == "sequence":
            scale = factor / (weights.num_kept * weights.length) if weights.length else 0.0
        if scored.rollout.is_fixed:
            fixed_loss = config.fixed_losses()[scored.branch]
            fixed_teacher = config.fixed_teachers.get(scored.branch)
            top_k = _support(scored, fixed_loss)
            return fixed.fixed_sample(scored, fixed_loss, scale, fixed_teacher, top_k)
        token_R = scale * weights.importance_R * weights.rule_R
        divergence_R = scale * weights.rule_R
        if getattr(loss, "importance", False):
            divergence_R = token_R
        teacher = self.branches[scored.branch].teacher
        has_divergence = teacher is not None and not isinstance(loss, SampledLoss | CustomLoss)
        divergence_R = scored.masked(divergence_R)
        if has_divergence and isinstance(loss, EntropyAwareLoss):
            assert scored.teacher.entropy_R is not None
            divergence_R = divergence_R * (scored.teacher.entropy_R > loss.above)
        if isinstance(loss, SampledLoss | EntropyAwareLoss):
            weights_R = token_R * weights.advantage_R
        else:  # The divergence takes the place of the teacher's term of the advantage.
            weights_R = np.multiply(token_R, scored.reward_advantage)
        known_RM = None
        if not self.scores_student or isinstance(loss, CustomLoss):
            has_rewards = bool(config.rewarded_pools)
            known_RM = token_constants(scored, scale * weights.rule_R, rewards=has_rewards)
            if self.scores_student:
                known_RM = np.column_stack([known_RM, weights.importance_R, weights.advantage_R])
        return Sample(
            span=scored.rollout.span,
            weights_R=weights_R.astype(np.float32),
            divergence_weights_R=divergence_R.astype(np.float32) if has_divergence else None,
            known_RM=known_RM,
            branch=scored.branch,
            teacher=teacher,
            hidden_RD=scored.teacher.hidden_RD,
            top_k=_support(scored, loss) if has_divergence else None,
        )


def make(config: RunConfig, tokenizer: PreTrainedTokenizerBase, state: Mapping[str, Any]) -> Mopd:
    """Construct the algorithm for `kind: mopd` or `camopd`, which differ only in their configs."""
    return Mopd.of(config, state)


def share_factors(shares: Mapping[str, float], lengths: Mapping[str, float]) -> dict[str, float]:
    """Return factors that scale each branch's fraction of the loss tokens to its target share.

    The total token weight is unchanged (Open-MOPD, arXiv:2608.19098).
    """
    total = sum(lengths.values())
    return {
        name: shares[name] * total / length if length else 0.0 for name, length in lengths.items()
    }


def _support(scored: Scored, loss: LossConfig | FixedLoss) -> TopK | None:
    """Return the token IDs that a top-K loss compares, with the teacher's log-probs."""
    if isinstance(loss, EntropyAwareLoss):
        return _first(scored.teacher.top_k, loss.size)
    if not isinstance(loss, TopKLoss):
        return None
    if loss.side == "teacher":
        return _first(scored.teacher.top_k, loss.size)
    student = _first(scored.student.top_k, loss.size)
    teacher_RK = scored.teacher.at_ids_RK
    assert teacher_RK is not None
    ids_RK = np.where(teacher_RK == ABSENT_LOGPROB, ABSENT_ID, student.ids_RK)
    return TopK(ids_RK=ids_RK, logprobs_RK=teacher_RK)


def _token_shares(choices: Mapping[str, BranchChoice]) -> dict[str, float]:
    """Return each branch's fraction of the trained tokens."""
    tokens = {branch: choice.num_tokens for branch, choice in choices.items() if choice.kept}
    total = sum(tokens.values())
    return {f"{branch}/token_share": count / total for branch, count in tokens.items()}


def _is_greedy(tokens: Tokens) -> TypeGuard[AcceptedTokens]:
    return isinstance(tokens, AcceptedTokens) and tokens.rule == "greedy"


def _first(top_k: TopK | None, size: int) -> TopK:
    """Return the first `size` of a model's top-K IDs."""
    assert top_k is not None
    return TopK(ids_RK=top_k.ids_RK[:, :size], logprobs_RK=top_k.logprobs_RK[:, :size])
