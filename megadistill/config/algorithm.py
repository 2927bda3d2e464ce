"""The `algorithm` section: the training method, and the pools and teachers that it uses."""

from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, ClassVar, Literal, cast

from pydantic import Discriminator, Field, Tag, model_validator

from megadistill.config.custom import CustomConfig, ImportPath
from megadistill.config.distillation import (
    FOR_FIXED,
    SAMPLED,
    TOOLS_TWICE,
    AdvantageConfig,
    AllTokens,
    BranchConfig,
    CrossEntropyLoss,
    DivergenceLoss,
    EntropyTokens,
    FixedConfig,
    FixedLoss,
    GapSchedule,
    ImportanceConfig,
    LossConfig,
    MixedSchedule,
    SampledLoss,
    Schedule,
    SharesSchedule,
    Tokens,
    apportion,
    uses_teacher,
)
from megadistill.config.environments import EnvironmentConfig
from megadistill.config.fields import (
    Config,
    Fraction,
    Name,
    PositiveFloat,
    PositiveInt,
    added_setting,
)
from megadistill.config.teacher_context import AnswerContext, AnswerStyle, TeacherContext

TEACHER_WORDS = 64
"""Upper bound on the template tokens around the question and answer in RAFT's teacher prompt."""


class ScheduleConfig(Config):
    """CaMOPD's alternating schedule, Eq. (5)."""

    general: PositiveInt = 3
    """Number of consecutive steps of the general branch."""
    domain: PositiveInt = 1
    """Number of steps of the domain branch that follow them."""


class SelectiveBranchConfig(Config):
    """One of CaMOPD's two branches. The general branch recovers and the domain branch preserves."""

    pool: str
    """Name of the prompt pool in `data.pools`."""
    teacher: str
    """Name of the teacher in `teachers`."""
    mass: Fraction = 0.8
    """Fraction of the branch's total gap score that the selected samples must cover; rho_b in Eq.
    (8).
    """
    scale: PositiveFloat = 1.0
    """Factor on the branch's advantages; r_b in Eq. (9)."""
    fixed: FixedConfig | None = added_setting(None)
    """Train on the pool's stored answers for a share of the prompts, which must be below 1.
    Selection keeps them all.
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

    def contradictions(self) -> Iterator[str]:
        if self.tools and self.environment is not None:
            yield TOOLS_TWICE
        if self.fixed is not None and self.fixed.share == 1:
            yield (
                "fixed.share: found 1, which leaves CaMOPD no sampled responses to select from. "
                "Lower it, or use kind mopd with a cycle schedule."
            )


class BaseAlgorithmConfig(Config):
    """The properties of an algorithm that the rest of a run depends on."""

    decisions: ClassVar[str]
    """The module of `megadistill.algorithms` whose `make` function constructs the algorithm."""
    needs_rollouts: ClassVar[bool] = True
    """Whether the algorithm trains on the student's own responses."""
    branch_key: ClassVar[str] = "{}"
    """Format string for a branch's config key, relative to `algorithm`."""

    def all_branches(self) -> Mapping[str, BranchConfig]:
        """Return each branch's settings, by the name that it has in the metrics."""
        return {}

    @property
    def pools(self) -> dict[str, str]:
        """The prompt pools in use, by their config key relative to `algorithm`."""
        return {self.branch_key.format(n) + ".pool": b.pool for n, b in self.all_branches().items()}

    @property
    def teachers(self) -> dict[str, str]:
        """The teachers in use, by their config key relative to `algorithm`."""
        branches = self.all_branches().items()
        return {
            self.branch_key.format(name) + ".teacher": branch.teacher
            for name, branch in branches
            if branch.teacher is not None
        }

    @property
    def rewarded_pools(self) -> set[str]:
        """The pools of the branches that have rewards."""
        return {branch.pool for branch in self.all_branches().values() if branch.rewards}

    @property
    def environments(self) -> dict[str, EnvironmentConfig]:
        """The environment of each branch that has `tools` or an `environment`, by branch name."""
        resolved = {name: b.resolved_environment for name, b in self.all_branches().items()}
        return {name: found for name, found in resolved.items() if found is not None}

    def environment_key(self, branch: str) -> str:
        """Return the full config key of the section with a branch's `tools` or `import_path`."""
        key = f"algorithm.{self.branch_key.format(branch)}"
        return key if self.all_branches()[branch].tools else f"{key}.environment"

    @property
    def environment_pools(self) -> set[str]:
        """The pools of the branches that have an environment."""
        return {self.all_branches()[name].pool for name in self.environments}

    @property
    def reset_pools(self) -> set[str]:
        """The pools whose rows are passed to an environment's `reset`, which sets up their task."""
        branches = self.all_branches()
        return {branches[name].pool for name, one in self.environments.items() if one.import_path}

    @property
    def pools_with_columns(self) -> set[str]:
        """The pools whose rows' other fields are passed to rewards or to an environment."""
        return self.rewarded_pools | self.environment_pools

    @property
    def teacher_contexts(self) -> dict[str, TeacherContext]:
        """The context of each branch whose teacher does not see the student's prompt."""
        return {n: b.teacher_context for n, b in self.all_branches().items() if b.teacher_context}

    @property
    def teacher_columns(self) -> dict[str, list[str]]:
        """The columns that teachers' contexts read, by the name of their pool."""
        columns: dict[str, set[str]] = {}
        for name, context in self.teacher_contexts.items():
            columns.setdefault(self.all_branches()[name].pool, set()).update(context.columns)
        return {pool: sorted(names) for pool, names in columns.items() if names}

    def context_key(self, branch: str) -> str:
        """Return the full config key of a branch's `teacher_context`."""
        return f"algorithm.{self.branch_key.format(branch)}.teacher_context"

    @property
    def distilled_pools(self) -> set[str]:
        """The pools whose answers are used only in divergences, which need not see them end."""
        losses = self.fixed_losses()
        branches = self.all_branches()
        stored = {
            name: one.pool for name, one in branches.items() if one.fixed and not one.generate
        }
        whole = {pool for name, pool in stored.items() if losses[name].kind == "cross_entropy"}
        whole |= {branch.pool for branch in self.conditioned_branches}
        return set(stored.values()) - whole - self.rewarded_pools

    @property
    def generating_branches(self) -> dict[str, BranchConfig]:
        """The branches whose teacher writes their fixed answers, by name."""
        return {name: branch for name, branch in self.all_branches().items() if branch.generate}

    def generate_key(self, branch: str) -> str:
        """Return the full config key of a branch's `fixed.generate`."""
        return f"algorithm.{self.branch_key.format(branch)}.fixed.generate"

    @property
    def conditioned_branches(self) -> list[BranchConfig]:
        """The branches whose teacher sees a reference answer."""
        contexts = self.teacher_contexts.items()
        return [self.all_branches()[name] for name, context in contexts if context.shows_answer]

    def misfits(self, prompts: int, responses: int) -> Iterator[str]:
        """Yield conflicts with the batch size and the number of responses per prompt."""
        if responses > 1 and not self.needs_rollouts:
            yield (
                f"batch.responses: found {responses}, expected 1, because this run trains on "
                "stored answers and samples no responses"
            )

    def fixed_losses(self) -> dict[str, FixedLoss]:
        """Return the loss of each branch that trains on fixed answers, by the branch's name."""
        return {}

    @property
    def fixed_teachers(self) -> dict[str, str]:
        """The teachers that score fixed answers, by the name of their branch."""
        branches = self.all_branches()
        return {
            name: teacher
            for name, loss in self.fixed_losses().items()
            if (teacher := branches[name].teacher) is not None and uses_teacher(loss)
        }

    @property
    def scores_student(self) -> bool:
        """Whether the student scores its responses in a separate forward pass before the step."""
        return False

    @property
    def goes_by_steps(self) -> bool:
        """Whether the algorithm's behavior depends on the run's total number of steps."""
        return False

    @property
    def longest_answered(self) -> int | None:
        """The maximum tokens of a prompt plus its answer, or None if answers are not used."""
        return None

    @property
    def answers_in_context(self) -> int:
        """The number of maximum-length answers that the teacher's prompt needs room for."""
        return 1 if self.conditioned_branches else 0

    @property
    def answered_pools(self) -> Collection[str]:
        """The pools in which every training prompt must have an answer."""
        return () if self.longest_answered is None else self.pools.values()


class SftConfig(BaseAlgorithmConfig):
    """Supervised fine-tuning on the reference answers of one pool."""

    kind: Literal["sft"] = "sft"
    pool: str
    """Name of the pool in `data.pools`. Its records must have answers."""
    max_tokens: PositiveInt = 8192
    """Maximum tokens of a prompt plus its answer, capped at the model's context length. Longer
    records are dropped and counted.
    """

    decisions = "sft"
    needs_rollouts = False

    @property
    def pools(self) -> dict[str, str]:
        return {"pool": self.pool}

    @property
    def longest_answered(self) -> int:
        return self.max_tokens


class DistillationConfig(BaseAlgorithmConfig):
    """The settings that MOPD and CaMOPD share."""

    loss: LossConfig = Field(default_factory=SampledLoss)
    """The distillation loss. The default is the policy gradient on the sampled tokens."""
    tokens: Tokens = Field(default_factory=AllTokens)
    """The token rule, which masks or down-weights tokens of a response."""
    advantage: AdvantageConfig = Field(default_factory=AdvantageConfig)
    """How a token's advantage is computed from its gap."""
    importance: ImportanceConfig = Field(default_factory=ImportanceConfig)
    """The off-policy correction for differences between the rollout engine and the trainer."""
    normalise: Literal["sequence", "token", "share"] = "sequence"
    """How the loss is averaged. `sequence` averages over each response's tokens, then over each
    branch's selected responses, and sums the branches (CaMOPD Eq. 2 and 3). `token` averages over
    all selected tokens of the step. `share` is like `token`, but reweights the branches so that
    each one's share of the tokens equals its share of the prompts (Open-MOPD)."""
    selection: Literal["scored", "rollout"] = "scored"
    """Source of the student log-probs for selection by `mass`. `scored` runs a separate
    forward pass. `rollout` uses the rollout engine's log-probs, which are free but slightly off."""
    max_tokens: PositiveInt = added_setting(8192)
    """Maximum tokens of a prompt plus its answer in the pools of branches with `fixed` answers,
    or whose teacher sees the answer. It is capped at the models' context lengths. Longer records
    are dropped and counted."""

    decisions = "mopd"

    @property
    def needs_rollouts(self) -> bool:  # type: ignore[override]
        """Whether any branch trains on the student's own responses."""
        return any(branch.samples for branch in self.all_branches().values())

    @property
    def longest_answered(self) -> int | None:
        return self.max_tokens if self.answered_pools else None

    @property
    def answered_pools(self) -> Collection[str]:
        fixed = [b for b in self.all_branches().values() if b.fixed and not b.generate]
        return {branch.pool for branch in (*fixed, *self.conditioned_branches)}

    def fixed_losses(self) -> dict[str, FixedLoss]:
        losses = {}
        for name, branch in self.all_branches().items():
            if branch.fixed is not None:
                default = CrossEntropyLoss() if branch.teacher is None else self.loss
                # `_fixed_conflicts` rejects the other losses.
                losses[name] = cast(FixedLoss, branch.fixed.loss or default)
        return losses

    @property
    def mixes_branches(self) -> bool:
        """Whether one step has prompts from several branches."""
        return False

    @property
    def selects(self) -> bool:
        """Whether the algorithm trains on only a selection of the samples."""
        return any(branch.mass is not None for branch in self.all_branches().values())

    @property
    def scores_student(self) -> bool:
        """Whether selection or the token weights need the student's scores before the step."""
        is_needed = (self.selects and self.selection != "rollout") or self._needs_student_scores
        return is_needed and self.needs_rollouts

    @property
    def goes_by_steps(self) -> bool:
        explores = isinstance(self.tokens, EntropyTokens) and self.tokens.explore > 0
        return explores or any(branch.fixed_warmup for branch in self.all_branches().values())

    @property
    def _needs_student_scores(self) -> bool:
        """Whether a step needs scores of the student that its training pass cannot supply."""
        return (
            self.loss.kind == "top_k"
            # Beside a divergence, the rewards' importance weights are computed before the step.
            or (self.loss.kind not in SAMPLED and bool(self.rewarded_pools))
            or (isinstance(self.loss, DivergenceLoss) and self.loss.importance)
            or self.tokens.kind in ("entropy", "accepted")
            or self.importance.kind in ("mis", "sequence")
            or self.advantage.baseline
            or self.advantage.future
            or self.advantage.early > 0
        )

    @property
    def teachers(self) -> dict[str, str]:
        reference = self.advantage.reference
        extra = {} if reference is None else {"advantage.reference": reference}
        return super().teachers | extra

    def contradictions(self) -> Iterator[str]:
        advantage = self.advantage
        changed = advantage.model_dump(exclude_defaults=True)
        if changed and self.loss.kind not in SAMPLED:
            yield (
                f"advantage: found {', '.join(changed)} with loss.kind {self.loss.kind}, which "
                "uses no advantages. Remove these settings, or use a loss on sampled tokens."
            )
        if isinstance(self.tokens, EntropyTokens) and self.tokens.explore and not advantage.floor:
            yield "tokens.explore: needs advantage.floor, below which tokens are masked"
        if self.normalise == "share" and not self.mixes_branches:
            yield "normalise: found share, but each step has only one branch. Use token instead."
        if self.selection != "scored" and not self.selects:
            yield (
                f"selection: found {self.selection}, but no branch has a `mass`, so every sample "
                "is kept. Use scored instead."
            )
        elif self.selection == "rollout" and self._needs_student_scores:
            yield (
                "selection: found rollout, but the student needs a scoring pass anyway because of "
                "loss, tokens, importance, advantage or a custom algorithm. Use scored instead."
            )
        yield from self._unused_importance()
        yield from self._fixed_conflicts()

    def _fixed_conflicts(self) -> Iterator[str]:
        losses = self.fixed_losses()
        changed = self.model_dump(exclude_defaults=True)
        if not self.answered_pools and "max_tokens" in changed:
            yield (
                f"max_tokens: found {self.max_tokens}, but no branch uses its pool's answers. The "
                "limit on sampled responses is rollout.max_tokens."
            )
        for name, loss in losses.items():
            if loss.kind in SAMPLED:
                yield (
                    f"{self.branch_key.format(name)}.fixed.loss: missing, and the algorithm's "
                    f"loss.kind {loss.kind} is only valid on responses that the student sampled. "
                    f"Set its kind to {FOR_FIXED}."
                )
        if self.needs_rollouts:
            return
        unused = sorted(changed.keys() & {"tokens", "advantage", "importance"})
        if "loss" in changed and not any(loss is self.loss for loss in losses.values()):
            unused.append("loss")
        elif isinstance(self.loss, DivergenceLoss) and self.loss.importance:
            unused.append("loss.importance")
        for key in unused:
            yield f"{key}: this applies to sampled responses, but no branch samples any. Remove it."

    def _unused_importance(self) -> Iterator[str]:
        changed = self.importance.model_dump(exclude_defaults=True)
        is_enabled = self.importance.kind != "none"
        weighs_divergence = isinstance(self.loss, DivergenceLoss) and self.loss.importance
        is_used = weighs_divergence or self.loss.kind in SAMPLED or self.rewarded_pools
        if changed and is_enabled and not is_used:
            yield (
                f"importance: found {', '.join(changed)} with loss.kind {self.loss.kind}, which "
                "ignores importance weights. Remove these settings, or set loss.importance: true."
            )
        if weighs_divergence and not is_enabled:
            yield "loss.importance: found true with importance.kind none, expected another kind"


class MopdConfig(DistillationConfig):
    """Multi-teacher on-policy distillation with any number of branches, schedule and loss.

    The defaults are vanilla MOPD (CaMOPD Eq. 2 and 3): every step mixes all branches and trains on
    every sample.
    """

    kind: Literal["mopd"] = "mopd"
    branches: dict[Name, BranchConfig] = Field(min_length=1)
    """The branches by name. Several branches may share a teacher."""
    schedule: Schedule = Field(default_factory=MixedSchedule)
    """Which branches each step draws prompts from, and how many."""

    branch_key = "branches.{}"

    def all_branches(self) -> Mapping[str, BranchConfig]:
        return self.branches

    @property
    def mixes_branches(self) -> bool:
        return isinstance(self.schedule, SharesSchedule) and len(self.branches) > 1

    def misfits(self, prompts: int, responses: int) -> Iterator[str]:
        yield from super().misfits(prompts, responses)
        schedule = self.schedule
        counts = dict.fromkeys(self.branches, prompts)
        if self.mixes_branches and prompts < len(self.branches):
            yield (
                f"batch.size: found {prompts}, expected at least {len(self.branches)}, because "
                "every step needs a prompt from each branch"
            )
        elif isinstance(schedule, MixedSchedule | GapSchedule):
            shares = schedule.first_shares(list(self.branches))
            counts = apportion(prompts, shares)
            if idle := sorted(self.branches.keys() - counts):
                yield (
                    f"algorithm.schedule.shares: found {shares}, which gives {idle} none of the "
                    f"batch.size = {prompts} prompts of a step. Raise the share or the batch size."
                )
        for name, branch in self.branches.items():
            if branch.mass not in (None, 1.0) and counts.get(name) == responses == 1:
                yield (
                    f"algorithm.branches.{name}.mass: found {branch.mass}, but a step has only one "
                    "response of this branch to select from. Raise the batch size, or remove mass."
                )

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        drawn = self.schedule.branches(list(self.branches))
        if unknown := sorted(drawn - self.branches.keys()):
            yield f"schedule: found {unknown}, expected branch names from {sorted(self.branches)}"
        if idle := sorted(self.branches.keys() - drawn):
            yield f"schedule: no step trains on {idle}. Schedule every branch, or remove it."
        if self.schedule.kind in ("gap", "velocity") and len(self.branches) == 1:
            yield (
                f"schedule: found {self.schedule.kind} with one branch. It needs several; add "
                "another branch, or use kind mixed."
            )
        roles = {branch.role for branch in self.branches.values()}
        if self.schedule.kind == "counteraction" and len(roles) == 1:
            yield (
                f"schedule: found counteraction, but every branch has the role {roles.pop()}. It "
                "needs at least one branch with role recover and one with role preserve."
            )
        unsampled = [n for n, b in self.branches.items() if b.fixed_warmup or not b.samples]
        if unsampled and self.schedule.kind in ("gap", "velocity"):
            yield (
                f"schedule: found {self.schedule.kind}, which follows the gaps of sampled "
                f"responses, but branch {unsampled[0]!r} starts without any. Use cycle or mixed."
            )
        yield from self._reward_conflicts()

    def _reward_conflicts(self) -> Iterator[str]:
        if self.rewarded_pools and self.schedule.kind == "counteraction":
            yield (
                "schedule: found counteraction, which compares gradients on one response per "
                "prompt and so cannot measure rewards. Use cycle or mixed."
            )
        sampling = {name: branch for name, branch in self.branches.items() if branch.samples}
        untaught = [name for name, branch in sampling.items() if branch.teacher is None]
        if not untaught:
            return
        why = f"which needs a teacher, but branch {untaught[0]!r} has none"
        if self.schedule.kind in ("gap", "velocity"):
            yield f"schedule: found {self.schedule.kind}, {why}. Use cycle or mixed."
        if self.tokens.kind in ("accepted", "teacher_entropy"):
            yield f"tokens.kind: found {self.tokens.kind}, {why}"
        if len(untaught) < len(sampling):
            return
        why = "but no branch that samples has a teacher"
        if self.loss.kind not in ("sampled", "custom"):
            yield f"loss.kind: found {self.loss.kind}, {why}. Use sampled."
        if changed := self.advantage.model_dump(exclude_defaults=True):
            yield f"advantage: found {', '.join(changed)}, {why}"


class CamopdConfig(DistillationConfig):
    """CaMOPD, Eq. (5)-(9): two alternating branches, gap-mass selection, scaled recovery."""

    kind: Literal["camopd"] = "camopd"
    general: SelectiveBranchConfig
    """The branch that recovers general ability."""
    domain: SelectiveBranchConfig
    """The branch that preserves the domain skill."""
    schedule: ScheduleConfig = Field(default_factory=ScheduleConfig)
    """How the two branches alternate."""

    def all_branches(self) -> Mapping[str, BranchConfig]:
        return {
            "general": BranchConfig(role="recover", **dict(self.general)),
            "domain": BranchConfig(role="preserve", **dict(self.domain)),
        }


class RaftConfig(BaseAlgorithmConfig):
    """RAFT, stage 2: SFT on refined answers plus answer-conditioned distillation, Eq. (6)-(12)."""

    kind: Literal["raft"] = "raft"
    pool: str
    """Name of the pool in `data.pools`. Its records must have answers, normally refined ones."""
    teacher: str
    """Name of the teacher in `teachers`, which starts as a copy of the original model."""
    max_tokens: PositiveInt = 8192
    """Maximum tokens of a prompt plus its answer, capped so that a response still fits in the
    context. Longer records are dropped and counted."""
    sft: bool = True
    """Whether to train on the reference answers as well as on the distillation loss."""
    context: Literal["answer", "none", "other"] = "answer"
    """The teacher's context for a question: its reference answer, nothing, or another
    question's answer (an ablation)."""
    teacher_prompt_style: AnswerStyle = "unframed"
    """How the teacher is shown the answer. `unframed` puts it before the question, with no other
    words. `chat` and `raw` use the paper's wording, with and without the chat template. That calls
    the answer a reference, which the student then learns to cite."""
    teacher_context: TeacherContext | None = added_setting(None)
    """A prompt for the teacher in place of that one, such as one that also has a document."""
    temperature: PositiveFloat = 1.5
    """Softmax temperature of both distributions in the distillation loss."""
    top_k: PositiveInt = 512
    """Number of the teacher's most probable tokens over which both distributions are
    renormalized."""
    tail_bucket: bool = False
    """Put all other tokens in one extra bucket instead of renormalizing, as SDPO does."""
    balance: Literal["ema", "fixed"] = "fixed"
    """How lambda, the weight of the distillation loss, is set: to `weight`, or as in the paper to
    the ratio of the two losses' moving averages. That ratio makes the distillation gradient
    several times the other, and so keeps the student from learning facts. Setting `beta`,
    `lambda_mode` or `lambda_max` implies `ema`."""
    weight: PositiveFloat | None = None
    """The value of lambda with `balance: fixed`. The default is 0.3."""
    beta: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Decay of the moving averages of both losses, with `balance: ema`."""
    lambda_mode: Literal["exact", "lagged"] = "lagged"
    """With `balance: ema`, `lagged` computes lambda from earlier steps. `exact` includes the
    current step's losses, at the cost of one more forward pass."""
    lambda_max: PositiveFloat = 100.0
    """Upper bound on lambda, which would otherwise diverge as the distillation loss goes to 0."""

    decisions = "raft"

    @model_validator(mode="before")
    @classmethod
    def _imply_ema(cls, tree: object) -> object:
        """Choose the moving averages if one of their settings is given, and `balance` is not."""
        if isinstance(tree, dict) and tree.keys() & {"beta", "lambda_mode", "lambda_max"}:
            return {"balance": "ema"} | tree
        return tree

    def all_branches(self) -> Mapping[str, BranchConfig]:
        return {"domain": BranchConfig(pool=self.pool, teacher=self.teacher)}

    @property
    def pools(self) -> dict[str, str]:
        return {"pool": self.pool}

    @property
    def teachers(self) -> dict[str, str]:
        return {"teacher": self.teacher}

    @property
    def longest_answered(self) -> int:
        return self.max_tokens

    @property
    def teacher_contexts(self) -> dict[str, TeacherContext]:
        # The branch has none of its own, because `Raft.teacher_spans` chooses the answer to show.
        if self.context == "none":
            return {}
        return {"domain": self.teacher_context or AnswerContext(style=self.teacher_prompt_style)}

    def context_key(self, branch: str) -> str:
        return "algorithm.teacher_context"

    @property
    def answers_in_context(self) -> int:
        return 2 if self.context == "other" else super().answers_in_context

    def contradictions(self) -> Iterator[str]:
        # `chat` may come from the paper's settings, to which a run adds its own context.
        for key, default in (("context", "answer"), ("teacher_prompt_style", "unframed")):
            if self.teacher_context and (value := getattr(self, key)) not in (default, "chat"):
                yield f"{key}: found {value}, but teacher_context replaces it. Remove one."
        if not self.sft and self.balance == "ema":
            yield "balance: found ema with sft: false, which leaves only one loss. Use fixed."
        if self.balance == "ema" and self.weight not in (None, 1.0):
            yield f"weight: found {self.weight}, but balance ema ignores it. Set balance: fixed."


class CustomMopdConfig(CustomConfig, MopdConfig):  # type: ignore[misc]
    """On-policy distillation with a custom algorithm.

    `import_path` names a subclass of `megadistill.algorithms.Mopd`. The other keys are those of
    `kind: mopd`.
    """

    checker = "megadistill.algorithms.custom:load_algorithm"
    decisions = "custom"

    @property
    def selects(self) -> bool:
        return True

    @property
    def _needs_student_scores(self) -> bool:
        # The subclass may read the student's log-probs anywhere, so they must be the real ones.
        return True


class CustomSftConfig(CustomConfig, SftConfig):  # type: ignore[misc]
    """Supervised fine-tuning with a custom algorithm.

    `import_path` names a subclass of `megadistill.algorithms.Sft`. The other keys are those of
    `kind: sft`.
    """

    checker = "megadistill.algorithms.custom:load_algorithm"
    decisions = "custom"


def _custom_base(value: object) -> str:
    """Tell the two custom algorithms apart: only supervised fine-tuning has a `pool` key."""
    has_pool = "pool" in value if isinstance(value, Mapping) else hasattr(value, "pool")
    return "custom_sft" if has_pool else "custom_mopd"


CustomAlgorithmConfig = Annotated[
    Annotated[CustomMopdConfig, Tag("custom_mopd")] | Annotated[CustomSftConfig, Tag("custom_sft")],
    Discriminator(_custom_base),
]

AlgorithmConfig = Annotated[
    SftConfig | MopdConfig | CamopdConfig | RaftConfig | CustomAlgorithmConfig,
    Field(discriminator="kind"),
]
