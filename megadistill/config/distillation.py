"""The parts of on-policy distillation: branches, schedules, losses, token rules and advantages.

A token's gap is the teacher's log-prob minus the student's. Equation numbers refer to CaMOPD.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Literal

from pydantic import Field, model_validator

from megadistill.config.custom import CustomConfig, ImportPath
from megadistill.config.environments import EnvironmentConfig
from megadistill.config.fields import (
    Config,
    Fraction,
    Name,
    PositiveFloat,
    PositiveInt,
    added_setting,
)
from megadistill.config.rewards import BranchReward, EnvironmentReward, RewardConfig
from megadistill.config.teacher_context import TeacherContext

Probability = Annotated[float, Field(gt=0, lt=1)]
Decay = Annotated[float, Field(ge=0, lt=1)]


def apportion(total: int, shares: Mapping[str, float]) -> dict[str, int]:
    """Divide `total` in proportion to `shares` by the largest remainder method, omitting zeros.

    Ties are rounded to an even number, as `round` does.
    """
    share_sum = sum(shares.values())
    exact = [round(total * share / share_sum, 9) for share in shares.values()]  # 0.7 * 5 is 3.5
    counts = [math.floor(value) for value in exact]

    def rank(index: int) -> tuple[float, int, int]:
        odd = (counts[index] + 1) % 2
        return counts[index] - exact[index], odd, -index if odd else index

    for index in sorted(range(len(exact)), key=rank)[: total - sum(counts)]:
        counts[index] += 1
    return {name: count for name, count in zip(shares, counts, strict=True) if count}


class CycleSchedule(Config):
    """Train on one branch per step, in a repeating order."""

    kind: Literal["cycle"] = "cycle"
    order: list[str] = Field(min_length=1)
    """Branch names, one per step. A name may appear more than once."""

    def branches(self, all_branches: Sequence[str]) -> set[str]:
        """Return the names of the branches that are ever drawn."""
        return set(self.order)


class SharesSchedule(Config):
    """Base class of the schedules that mix all branches in every step."""

    shares: dict[str, Annotated[float, Field(ge=0)]] | None = None
    """Each branch's relative share of the batch. If unset, the shares are equal."""

    def branches(self, all_branches: Sequence[str]) -> set[str]:
        """Return the names of the branches that are ever drawn."""
        shares = dict.fromkeys(all_branches, 1.0) if self.shares is None else self.shares
        return {name for name, share in shares.items() if share}

    def first_shares(self, branches: Sequence[str]) -> dict[str, float]:
        """Return the initial shares, normalized to sum to 1, in the order of `branches`."""
        given = {
            name: 1.0 if self.shares is None else self.shares.get(name, 0.0) for name in branches
        }
        return {name: share / sum(given.values()) for name, share in given.items()}

    def contradictions(self) -> Iterator[str]:
        if self.shares is not None and not any(self.shares.values()):
            yield f"shares: found {self.shares}, expected at least one share above 0"


class MixedSchedule(SharesSchedule):
    """Mix all branches in every step, with fixed shares."""

    kind: Literal["mixed"] = "mixed"


class GapSchedule(SharesSchedule):
    """Mix branches with fixed shares, and give more loss weight to larger gaps (Open-MOPD)."""

    kind: Literal["gap"] = "gap"
    alpha: float = 1.0
    """A branch's loss factor is (its mean |gap| / the mean over branches)^alpha. A negative value
    drives the branches apart, which diverged in the authors' run."""
    low: PositiveFloat = 0.05
    """Lower bound of the loss factor."""
    high: PositiveFloat = 20.0
    """Upper bound of the loss factor."""
    decay: Decay = 0.9
    """Decay of the moving average of each branch's mean |gap|."""

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        if self.low > self.high:
            yield f"low: found {self.low}, expected at most high = {self.high}"


class VelocitySchedule(SharesSchedule):
    """Set each branch's share from its remaining gap times the gap's rate of decrease.

    This is D3-MOPD, arXiv:2608.24987.
    """

    kind: Literal["velocity"] = "velocity"
    every: PositiveInt = 10
    """Steps between updates of the shares, and the window over which velocity is measured."""
    first: PositiveInt = 5
    """Number of initial observations whose mean is used to normalize a branch's gap."""
    least_first: PositiveFloat = 0.15
    """Lower bound on that initial mean, in nats."""
    smoothing: PositiveInt = 10
    """Span of the moving average of a branch's gap, in steps."""
    windows: PositiveInt = 3
    """Maximum number of windows over which velocity is averaged."""
    temperature: PositiveFloat = 0.5
    """Temperature of the softmax that turns the branches' scores into shares."""
    floor: Annotated[float, Field(ge=0, lt=1)] = 0.10
    """Minimum share of a branch."""
    jitter: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Maximum relative random perturbation of each step's shares."""


class CounteractionSchedule(Config):
    """Alternate several recovery steps with one step of each preserving branch.

    The recovering branches take turns. The more the two roles' gradients conflict, the more
    recovery steps there are.
    """

    kind: Literal["counteraction"] = "counteraction"
    repeats: PositiveInt = 3
    """Number of consecutive recovery steps when the gradients are orthogonal. In general it is
    round(repeats x (1 - cosine)), between 1 and 2 x `repeats`.
    """
    every: PositiveInt = 20
    """Steps between measurements of the gradients' cosine similarity."""
    prompts: PositiveInt = 16
    """Number of prompts per branch used for that measurement. They are the same every time."""

    def branches(self, all_branches: Sequence[str]) -> set[str]:
        """Return the names of the branches that are ever drawn."""
        return set(all_branches)


Schedule = Annotated[
    CycleSchedule | MixedSchedule | GapSchedule | VelocitySchedule | CounteractionSchedule,
    Field(discriminator="kind"),
]


class SampledLoss(Config):
    """Policy gradient on the sampled tokens, CaMOPD Eq. (2) and (9)."""

    kind: Literal["sampled"] = "sampled"


class DivergenceLoss(Config):
    """Base class of the losses that compare the two distributions at each response token."""

    temperature: PositiveFloat = 1.0
    """Softmax temperature of both distributions."""
    importance: bool = False
    """Whether to multiply each token's divergence by its importance weight."""


class FullVocabularyLoss(DivergenceLoss):
    """KL divergence over the full vocabulary.

    `forward_kl` is KL(teacher || student), or soft targets; `reverse_kl` is KL(student || teacher).
    """

    kind: Literal["forward_kl", "reverse_kl"]
    sharpness: PositiveFloat = added_setting(1.0)
    """Factor on the teacher's logits alone. Above 1, the targets move toward its greedy tokens."""


class JsdLoss(DivergenceLoss):
    """GKD's generalized Jensen-Shannon divergence over the full vocabulary (arXiv:2306.13649)."""

    kind: Literal["jsd"] = "jsd"
    beta: Annotated[float, Field(ge=0, le=1)] = 0.5
    """Interpolation between the forward KL (0) and the reverse KL (1)."""


class TopKLoss(DivergenceLoss):
    """KL divergence restricted to the K most probable tokens of the teacher or the student."""

    kind: Literal["top_k"] = "top_k"
    size: PositiveInt = 32
    """The number of tokens, K."""
    side: Literal["teacher", "student"] = "teacher"
    """The model whose top K tokens are used."""
    direction: Literal["forward", "reverse"] = "reverse"
    """`forward` is KL(teacher || student), and `reverse` is KL(student || teacher)."""
    tail: bool = False
    """Put all other tokens in one extra bucket instead of renormalizing over the top K."""

    def contradictions(self) -> Iterator[str]:
        if self.size == 1 and not self.tail:
            yield (
                "size: found 1 without tail. Renormalized over one token, the divergence is always "
                "0. Use a size of at least 2, or set tail: true."
            )


class EntropyAwareLoss(DivergenceLoss):
    """Policy gradient, plus top-K forward KL where the teacher is uncertain (arXiv:2603.07079)."""

    kind: Literal["entropy_aware"] = "entropy_aware"
    size: PositiveInt = 16
    """Number of the teacher's most probable tokens in the forward KL."""
    above: PositiveFloat = 0.8
    """Teacher entropy in nats above which the forward KL is added."""


class CustomLoss(CustomConfig):
    """Your own per-token loss: a function from `LossInputs` to one value per sampled token."""

    checker = "megadistill.algorithms.losses.custom:check_loss"


LossConfig = Annotated[
    SampledLoss | FullVocabularyLoss | JsdLoss | TopKLoss | EntropyAwareLoss | CustomLoss,
    Field(discriminator="kind"),
]


class CrossEntropyLoss(Config):
    """Cross-entropy on the tokens of fixed answers, as in supervised fine-tuning."""

    kind: Literal["cross_entropy"] = "cross_entropy"
    weighting: Literal["uniform", "probability"] = "uniform"
    """`probability` multiplies each token's loss by the student's probability of that token,
    without gradient (DFT).
    """
    kl: Annotated[float, Field(ge=0)] = 0.0
    """Coefficient of an added KL(teacher || student) over the full vocabulary; alpha in anchored
    SFT. Above 0, the branch needs a teacher.
    """


FixedLoss = CrossEntropyLoss | FullVocabularyLoss | JsdLoss | TopKLoss

SAMPLED = ("sampled", "entropy_aware", "custom")
"""The losses that act on the sampled tokens, and so use advantages and importance weights."""

FOR_FIXED = "cross_entropy, forward_kl, reverse_kl, jsd or top_k"
TOOLS_TWICE = "tools: cannot be combined with `environment`. Move them to environment.tools."


class GenerateConfig(Config):
    """How a branch's teacher writes its fixed answers."""

    temperature: Annotated[float, Field(ge=0)] = 1.0
    """Sampling temperature. 0 is greedy, which suits facts that the teacher has memorized."""
    max_tokens: PositiveInt | None = None
    """Maximum length of an answer, in tokens, up to the default of `rollout.max_tokens`. A longer
    answer is trained on as far as it goes, without an end token.
    """


class FixedConfig(Config):
    """Training on stored answers, in place of responses that the student samples.

    They are the pool's own answers, or with `generate` those of the branch's teacher.
    """

    generate: GenerateConfig | None = added_setting(None)
    """Let the teacher answer the prompts on the run's rollout engines, once, before the first step.
    The pool then needs no answers. `{}` selects the default settings.
    """
    share: Annotated[float, Field(ge=0, le=1)] = 1.0
    """Fraction of the branch's prompts that use their stored answer; 1 - lambda in GKD. The student
    samples responses to the others.
    """
    warmup: Annotated[float, Field(ge=0, lt=1)] = added_setting(0.0)
    """Fraction of the run, in `steps` or `minutes`, during which every prompt uses its stored
    answer. `share` applies after that, and may then be 0.
    """
    loss: Annotated[FixedLoss, Field(discriminator="kind")] | None = None
    """The loss on these answers. If unset, it is `algorithm.loss` in a branch with a teacher, and
    cross-entropy in a branch without one.
    """

    @model_validator(mode="before")
    @classmethod
    def _reject_sampled_loss(cls, tree: object) -> object:
        loss = tree.get("loss") if isinstance(tree, dict) else None
        if isinstance(loss, dict) and loss.get("kind") in SAMPLED:
            raise ValueError(
                f"loss.kind: found {loss['kind']}, which is only valid on responses that the "
                f"student sampled. Use {FOR_FIXED}."
            )
        return tree

    def contradictions(self) -> Iterator[str]:
        if isinstance(self.loss, DivergenceLoss) and self.loss.importance:
            yield "loss.importance: found true, but fixed answers have no importance weights"
        if self.share == 0 and not self.warmup:
            yield "share: found 0, which uses no stored answer. Set `warmup`, or remove `fixed`."
        if self.share == 1 and self.warmup:
            yield f"warmup: found {self.warmup} with share 1, so nothing changes. Lower `share`."


class BranchConfig(Config):
    """A prompt pool, with the teacher and the rewards that score the student's responses to it."""

    pool: str
    """Name of the prompt pool in `data.pools`."""
    teacher: str | None = None
    """Name of the teacher in `teachers`. Several branches may share one. A branch with `rewards`
    needs none, and then does plain reinforcement learning. Neither does cross-entropy on `fixed`
    answers.
    """
    role: Literal["recover", "preserve"] = "recover"
    """How responses are scored for selection. `recover` uses the mean absolute gap, so any
    disagreement counts (CaMOPD Eq. 6). `preserve` uses the mean positive gap, so only tokens that
    the teacher prefers count (Eq. 7). The `counteraction` schedule and the report's warnings also
    depend on the role.
    """
    mass: Fraction | None = None
    """Fraction of the branch's total score that the selected samples must cover; rho_b in Eq. (8).
    If unset, every sample is kept.
    """
    scale: PositiveFloat = 1.0
    """Factor on the branch's loss; r_b in Eq. (9)."""
    rewards: dict[Name, BranchReward] = added_setting({})
    """Reward functions by name. Each adds weight x (reward - the mean reward of the responses to
    the same prompt) to the advantage of every token of a response.
    """
    fixed: FixedConfig | None = added_setting(None)
    """Train on the pool's stored answers, for all or a share of the prompts. `mass`, `rewards` and
    the algorithm's `tokens`, `advantage` and `importance` apply only to sampled responses.
    """
    tools: list[ImportPath] = added_setting([])
    """Functions that the student may call, each as `package.module:name`. This is short for
    `environment.tools`.
    """
    environment: EnvironmentConfig | None = added_setting(None)
    """The tools or the environment with which the student interacts over several turns. Only its
    own tokens are trained on, and `rollout.max_tokens` limits the whole trajectory.
    """
    teacher_context: TeacherContext | None = added_setting(None)
    """The prompt that the teacher sees before the response. If unset, it is the student's."""

    @property
    def resolved_environment(self) -> EnvironmentConfig | None:
        """The branch's `environment`, or one with its `tools`, or None for single turns."""
        return EnvironmentConfig(tools=self.tools) if self.tools else self.environment

    @property
    def reward_functions(self) -> dict[str, RewardConfig]:
        """The rewards other than the environment's, by name."""
        return {n: r for n, r in self.rewards.items() if not isinstance(r, EnvironmentReward)}

    @property
    def fixed_share(self) -> float:
        """The fraction of the prompts that use their stored answer, after any warmup."""
        return 0.0 if self.fixed is None else self.fixed.share

    @property
    def fixed_warmup(self) -> float:
        """The fraction of the run in which every prompt uses its stored answer."""
        return 0.0 if self.fixed is None else self.fixed.warmup

    @property
    def generate(self) -> GenerateConfig | None:
        """How the teacher writes the fixed answers, or None if it does not."""
        return None if self.fixed is None else self.fixed.generate

    @property
    def samples(self) -> bool:
        """Whether the student samples any responses in this branch."""
        return self.fixed_share < 1

    def contradictions(self) -> Iterator[str]:
        if self.tools and self.environment is not None:
            yield TOOLS_TWICE
        if self.teacher_context is not None and self.teacher is None:
            yield f"teacher_context: found {self.teacher_context.kind}, but there is no teacher"
        for name, reward in self.rewards.items():
            if isinstance(reward, EnvironmentReward) and self.environment is None:
                yield f"rewards.{name}.kind: found environment, but the branch has no `environment`"
        loss = self.fixed.loss if self.fixed else None
        if loss is not None and self.teacher is None and uses_teacher(loss):
            what = f"kl {loss.kl}" if isinstance(loss, CrossEntropyLoss) else f"kind {loss.kind}"
            yield f"teacher: missing, but fixed.loss has {what}, which needs one"
        elif not self.samples:
            yield from self._unused_without_sampling()
        elif self.teacher is None and not self.rewards:
            yield "teacher: missing. A branch that samples needs a teacher, rewards, or both."
        elif self.teacher is None and self.mass is not None:
            yield f"mass: found {self.mass}, but without a teacher there are no gaps to select by"

    def _unused_without_sampling(self) -> Iterator[str]:
        why = "with fixed.share 1, so the branch samples no responses"
        if self.mass is not None:
            yield f"mass: found {self.mass} {why} to select from. Remove it."
        if self.rewards:
            yield f"rewards: found {', '.join(self.rewards)} {why} to reward. Remove them."
        loss = self.fixed.loss if self.fixed else None
        if loss is not None and self.teacher and not (uses_teacher(loss) or self.generate):
            yield (
                f"teacher: found {self.teacher!r}, but cross-entropy on fixed answers uses none. "
                "Remove it, or set fixed.loss.kl."
            )


def uses_teacher(loss: FixedLoss) -> bool:
    """Return whether a loss on fixed answers compares the student with a teacher."""
    return not isinstance(loss, CrossEntropyLoss) or loss.kl > 0


class AllTokens(Config):
    """Train on every token of the response."""

    kind: Literal["all"] = "all"


class EntropyTokens(Config):
    """Train on the student's highest-entropy tokens (Relaxed OPD, arXiv:2603.11137)."""

    kind: Literal["entropy"] = "entropy"
    share: Probability = 0.2
    """Fraction of the branch's tokens to train on."""
    explore: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Initial fraction of the run that instead trains on every token whose gap is at or above the
    floor set by `advantage.floor`.
    """
    shorten: bool = False
    """Normalize by the number of selected tokens instead of by the response length."""


class AcceptedTokens(Config):
    """Down-weight tokens where the teacher rejects the student's proposal.

    This is SelecTKD, arXiv:2510.24021.
    """

    kind: Literal["accepted"] = "accepted"
    rule: Literal["greedy", "sampled"] = "greedy"
    """The acceptance test. `greedy` (Top-k) accepts if the student's most probable token is in the
    teacher's top K. `sampled` (Spec-k) accepts if any of K student samples passes, each with
    probability min(1, teacher / student).
    """
    size: PositiveInt = 5
    """The K of the acceptance test."""
    weight: Annotated[float, Field(ge=0, le=1)] = 0.01
    """Weight of a rejected token. Accepted tokens have weight 1."""


class PrefixTokens(Config):
    """Train only on the first tokens of each response (Fast OPD, arXiv:2602.15260)."""

    kind: Literal["prefix"] = "prefix"
    tokens: PositiveInt = 2048
    """Number of leading tokens to train on."""


class SkipTokens(Config):
    """Leave out the first tokens of each response (SDFT, arXiv:2601.19897).

    There, a teacher with a private context favors phrases such as "Based on the text".
    """

    kind: Literal["skip"] = "skip"
    tokens: PositiveInt = 3
    """Number of leading tokens that are not trained on."""


class TeacherEntropyTokens(Config):
    """Train on the tokens where the teacher's entropy is high."""

    kind: Literal["teacher_entropy"] = "teacher_entropy"
    above: PositiveFloat = 0.8
    """Entropy threshold in nats."""


Tokens = Annotated[
    AllTokens | EntropyTokens | AcceptedTokens | PrefixTokens | SkipTokens | TeacherEntropyTokens,
    Field(discriminator="kind"),
]


class AdvantageConfig(Config):
    """How a token's advantage is computed from its gap. Only losses on sampled tokens use it."""

    floor: Probability | None = None
    """Clip advantages from below at log(floor / (1 - floor)); lambda in Relaxed OPD."""
    reference: str | None = None
    """Name of the teacher to use as pi_ref of G-OPD (arXiv:2602.12125). The advantage is then scale
    x log(pi_T / pi_ref) - log(pi_student / pi_ref). If unset, it is scale x the gap.
    """
    scale: PositiveFloat = 1.0
    """Factor on the teacher's term; lambda in G-OPD. With a reference, values above 1 extrapolate
    beyond the teacher.
    """
    baseline: bool = False
    """Subtract each token's expected gap, -KL(student || teacher), as a baseline (vOPD,
    arXiv:2605.07865).
    """
    future: bool = False
    """Add the mean advantage of all later tokens, to credit a token for what follows it (MiniLLM,
    arXiv:2306.08543).
    """
    proximal: Fraction = added_setting(1.0)
    """The teacher's share alpha of the proximal teacher, alpha pi_T + (1 - alpha) pi_student
    (TROPD, arXiv:2607.04751). The gap becomes log(alpha exp(gap) + 1 - alpha), which is never below
    log(1 - alpha). 1 is the plain teacher.
    """
    early: Annotated[float, Field(ge=0)] = added_setting(0.0)
    """Extra weight for early tokens; gamma in IW-OPD (arXiv:2606.22600). A token's advantage is
    multiplied by 1 + gamma x the share of the response's absolute advantage from that token on.
    """

    def contradictions(self) -> Iterator[str]:
        if self.baseline and self.proximal < 1:
            yield (
                f"proximal: found {self.proximal} with baseline, which is the expected gap of the "
                "plain teacher. Use only one of them."
            )


BOUNDS: Mapping[str, tuple[float, float]] = {
    "mask": (0.5, 2.0),
    "truncate": (0.0, 2.0),
    "icepop": (0.5, 5.0),
    "mis": (0.5, 2.0),
    "sequence": (0.999, 1.002),
    "none": (0.0, math.inf),
}
"""The default bounds of the probability ratio for each kind of importance weight."""


class ImportanceConfig(Config):
    """Importance weights, which correct for the mismatch between rollout engine and trainer."""

    kind: Literal["mask", "truncate", "icepop", "mis", "sequence", "none"] = "mask"
    """Handling of a token whose probability ratio (trainer / rollout engine) is out of bounds.
    `mask` and `icepop` give it weight 0 but still count it in the response length. `mis` also
    removes it from the length. `truncate` clips the ratio. `sequence` drops a whole response if the
    geometric mean of its ratios is out of bounds. `none` disables the correction."""
    low: Annotated[float, Field(ge=0)] | None = None
    """Lower bound of the ratio. The default is 0.5, or 0.999 for `sequence` and 0 for
    `truncate`."""
    high: PositiveFloat | None = None
    """Upper bound of the ratio. The default is 2, or 5 for `icepop` and 1.002 for `sequence`."""
    veto: Decay = 1e-4
    """With `mis`, drop the whole response if any token's ratio is below this value."""

    @property
    def bounds(self) -> tuple[float, float]:
        """The effective (low, high) bounds."""
        low, high = BOUNDS[self.kind]
        return low if self.low is None else self.low, high if self.high is None else self.high

    def contradictions(self) -> Iterator[str]:
        low, high = self.bounds
        if self.kind == "none" and (self.low, self.high) != (None, None):
            yield f"low, high: found {low} and {high} with kind none, which takes no bounds"
        if self.kind != "mis" and self.veto != ImportanceConfig.model_fields["veto"].default:
            yield f"veto: found {self.veto} with kind {self.kind}, but only kind mis uses it"
        if self.kind != "none" and not low < 1 < high:
            yield f"low, high: found {low} and {high}, expected low < 1 < high"
