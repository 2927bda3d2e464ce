"""The data types that pass between prompt pools, rollout engines, scoring and training.

Shape suffixes: N prompt and response tokens, R response tokens, T packed tokens, W rows that enter
the loss, S a subset of those rows, K token IDs, M per-token constants, D hidden size, V vocabulary
rows of one rank, L layers, E experts per token.

A trajectory's `Rollout` has all of its response tokens, and a mask of those that the model sampled.
Only these are scored, so in its scores and samples, R counts the model's own tokens.
"""

import datetime
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np
import numpy.typing as npt

from megadistill.config.rows import Message, TeacherPrompt, Tool

if TYPE_CHECKING:
    import torch

Int32Array = npt.NDArray[np.int32]
Int64Array = npt.NDArray[np.int64]
BoolArray = npt.NDArray[np.bool_]
FloatArray = npt.NDArray[np.float32]
Routing = npt.NDArray[np.uint16]
"""`[N, L, E]`: the experts to which each MoE layer routes each token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatOptions:
    """The inputs of a chat template other than the messages."""

    tools: tuple[Tool, ...] = ()
    variables: Mapping[str, Any] = field(default_factory=dict)
    """Template variables, such as `enable_thinking`."""
    date: datetime.date | None = None
    """The date that the template sees as today. None means the real date."""
    max_image_tokens: int | None = None
    """The limit on each image's tokens. None means that a chat must have no images."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The part of a rendered conversation from its first trained token to its last."""

    token_ids: tuple[int, ...]
    weights: tuple[float, ...]
    """Each token's turn weight, usually 1. It is 0 for the context between two trained turns."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompt:
    """A prompt, rendered with the student's chat template and tokenized."""

    id: str
    pool: str
    messages: tuple[Message, ...]
    token_ids: tuple[int, ...]
    """The tokens of an image have negative IDs (see `megadistill.data.images`)."""
    answer: str | None = None
    """The reference answer, used by SFT, RAFT, fixed answers and the held-out NLL. It is never
    part of `messages` or `token_ids`.
    """
    answer_fields: Mapping[str, Any] = field(default_factory=dict)
    """The answer turn's other keys, such as its reasoning, tool calls and weight."""
    chat: ChatOptions = field(default_factory=ChatOptions)
    """The chat template's inputs besides the messages."""
    target: Target | None = None
    """The tokens to train on, which follow `token_ids`. `data.tokens.targets` sets them."""
    columns: Mapping[str, Any] = field(default_factory=dict)
    """The row's other fields as JSON values, if rewards or an environment may need them."""
    teacher_prompts: Mapping[str, TeacherPrompt] = field(default_factory=dict)
    """The prompts that the row gives its teachers for this answer, by the name of their column."""


FIXED_VERSION = -1
"""The `policy_version` of a fixed answer, which no version of the student sampled."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EpisodeSummary:
    """A summary of the episode behind one trajectory."""

    seed: int = 0
    """The seed of the environment's reset, which the responses of a group share."""
    reward: float | None = None
    """The environment's reward, or None if it gave none."""
    num_turns: int
    """Number of turns that the model took."""
    num_calls: int = 0
    """Number of tool calls, including the failed ones."""
    num_errors: int = 0
    """Number of calls that were malformed, raised an exception, timed out or crashed."""
    tool_outcomes: Mapping[str, Sequence[str | None]] = field(default_factory=dict, compare=False)
    """For each tool, the exception, timeout or crash of each valid call, or None if it worked."""
    end_reason: str
    """Why it ended: `done`, `max_turns`, `length`, `loop` or `error`."""
    error: str | None = None
    """The reason, if the environment failed outside a tool call."""
    messages: tuple[Message, ...] = ()
    """The parsed turns and their replies after the prompt, for display and reward functions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollout:
    """One sampled response to one prompt, or the prompt's stored answer in its place."""

    prompt: Prompt
    response_ids_R: Int32Array
    """The sampled token IDs, including the end-of-sequence token if it was sampled."""
    logprobs_R: FloatArray
    """log mu: the rollout engine's log-probs of the sampled tokens. NaN for a fixed answer."""
    policy_version: int
    """The version of the weights that the engine reported while sampling."""
    finish_reason: Literal["stop", "length", "loop", "cut"]
    """`loop` marks a response that was ended for repeating itself. `cut` marks a partial rollout,
    which is continued in a later step.
    """
    versions_R: Int32Array | None = None
    """The weights version of each token, if `policy_version` sampled only the last ones."""
    routing_NLE: Routing | None = None
    """The engine's MoE routing of every token but the last, or None if it was not recorded."""
    sampled_R: BoolArray | None = None
    """In a trajectory, the tokens that the model sampled; None for a single turn. The others are
    the environment's replies and the template's tokens between turns, with a log-prob of 0.
    """
    episode: EpisodeSummary | None = None
    """The reward and counts of a trajectory; None for a single turn."""

    @property
    def is_fixed(self) -> bool:
        """Whether the response is the prompt's stored answer."""
        return self.policy_version == FIXED_VERSION

    @property
    def sampled_logprobs_R(self) -> FloatArray:  # noqa: N802 - R is a shape
        """`logprobs_R` at the model's own tokens, which lines up with the scores of `span`."""
        return self.logprobs_R if self.sampled_R is None else self.logprobs_R[self.sampled_R]

    @property
    def span(self) -> TokenSpan:
        """The prompt and the response as one sequence. Every model scores these same token IDs."""
        prompt_ids = np.asarray(self.prompt.token_ids, dtype=np.int32)
        return TokenSpan(
            token_ids_N=np.concatenate([prompt_ids, self.response_ids_R]),
            num_scored=len(self.response_ids_R),
            routing_NLE=self.routing_NLE,
        ).with_mask(self.sampled_R)


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenSpan:
    """A model's input sequence, with `num_scored` scored tokens: the last ones, or a mask's."""

    token_ids_N: Int32Array
    num_scored: int
    routing_NLE: Routing | None = None
    """MoE routing for the student to replay on the leading tokens, or None to route normally."""
    for_teacher: TokenSpan | None = None
    """The same scored tokens after another prompt, which the teacher of a divergence reads."""
    response_mask: BoolArray | None = None
    """The scored tokens among the last `len(response_mask)`, if context lies between them."""

    def with_mask(self, response_mask: BoolArray | None) -> TokenSpan:
        """Return the span that scores the tokens of `response_mask`. None changes nothing."""
        if response_mask is None:
            return self
        return replace(self, num_scored=int(response_mask.sum()), response_mask=response_mask)

    @property
    def num_response_tokens(self) -> int:
        """The number of tokens after the prompt, scored or not."""
        return self.num_scored if self.response_mask is None else len(self.response_mask)

    @property
    def scored_positions_R(self) -> Int64Array:  # noqa: N802 - R is a shape
        """The indices of the scored tokens in `token_ids_N`, in ascending order."""
        end = len(self.token_ids_N)
        positions = np.arange(end - self.num_response_tokens, end, dtype=np.int64)
        return positions if self.response_mask is None else positions[self.response_mask]


ABSENT_ID = -1
ABSENT_LOGPROB = -1e4
"""The ID and log-prob of an entry of `TopK` for a token that only one of the models has. The
probability is exactly 0 in floating point, while the log-prob stays finite.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopK:
    """K token IDs at each of R scored positions, with their log-probs.

    These are usually a model's K most probable tokens. In a `Sample`, the log-probs are the
    teacher's.
    """

    ids_RK: Int32Array
    logprobs_RK: FloatArray
    """Normalized over the full vocabulary, at the requested temperature."""

    @classmethod
    def present(cls, ids_RK: Int32Array, logprobs_RK: FloatArray) -> TopK:
        """Build a table whose entries with `ABSENT_ID` have no probability."""
        logprobs_RK = np.where(ids_RK == ABSENT_ID, ABSENT_LOGPROB, logprobs_RK)
        return cls(ids_RK=ids_RK, logprobs_RK=logprobs_RK.clip(min=ABSENT_LOGPROB))


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreRequest:
    """The quantities to compute at each scored token, in addition to its log-prob."""

    entropy: bool = False
    """Whether to return the entropy of the distribution, in nats."""
    top_k: int = 0
    """Number of most probable tokens to return."""
    temperature: float = 1.0
    """Temperature for the top-K and for log-probs at given IDs. The scored token's own log-prob and
    the entropy always use temperature 1.
    """
    hidden: bool = False
    """Whether to return the hidden state that predicts each token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenScores:
    """One model's results for the scored tokens of one span. Unrequested fields are None."""

    logprobs_R: FloatArray
    entropy_R: FloatArray | None = None
    top_k: TopK | None = None
    """In descending order, so column 0 is the argmax."""
    at_ids_RK: FloatArray | None = None
    """Log-probs at the requested token IDs."""
    hidden_RD: torch.Tensor | None = None
    """On the CPU, in the model's dtype. `Replica.read` returns only this rank's columns: D is split
    over the ranks of the last pipeline stage, and the other stages get `[R, 0]`.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Scored:
    """A rollout with the student's and the teacher's scores of its response tokens."""

    rollout: Rollout
    branch: str
    student: TokenScores
    """Without a scoring pass, this holds the rollout engine's log-probs until the step has run."""
    teacher: TokenScores
    """Scores of the teacher's input, whose prompt may differ from the student's."""
    reference_logprobs_R: FloatArray | None = None
    """log pi_ref under the reference model, if the advantage uses one."""
    expected_gap_R: FloatArray | None = None
    """-KL(student || teacher) at each token, if the advantage uses a baseline."""
    overlap_R: FloatArray | None = None
    """sum_v min(student, teacher) at each token: the probability that the teacher accepts a token
    sampled from the student.
    """
    aligned_R: BoolArray | None = None
    """The tokens that the teacher scored, or None for all. A teacher with its own tokenizer skips
    some, and in a branch without a teacher all are false. `teacher` holds the rollout engine's
    log-probs for skipped tokens.
    """
    rewards: Mapping[str, float | None] = field(default_factory=dict)
    """The value of each of the branch's reward functions, or None where one could not score."""
    reward_advantage: float = 0.0
    """The weighted rewards relative to the prompt's other responses. It is set during selection."""

    @property
    def gap_R(self) -> FloatArray:  # noqa: N802 - R is a shape
        """The gap Delta = log pi_T - log pi_theta of CaMOPD section 3, or 0 if unscored."""
        return self.masked(self.teacher.logprobs_R - self.student.logprobs_R)

    def masked(self, values_R: FloatArray) -> FloatArray:
        """Return `values_R` with zeros for the tokens that the teacher did not score."""
        return values_R if self.aligned_R is None else np.where(self.aligned_R, values_R, 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """A training sequence with per-token weights on its scored tokens.

    Its loss is -sum_t weights_t log pi(y_t) + sum_t divergence_weights_t D_t, where D is a
    divergence from a teacher. The weights already include mask, advantage, scale and normalizer, so
    losses only sum.
    """

    span: TokenSpan
    weights_R: FloatArray
    known_RM: FloatArray | None = None
    """Per-token constants from which the loss computes its own weights, in place of `weights_R`,
    using the student's log-probs from the training forward pass.
    """
    branch: str | None = None
    """The branch under whose name the loss's metrics are also reported."""
    divergence_weights_R: FloatArray | None = None
    """Divergence weight of each scored token; None means 0. Tokens of weight 0 are skipped."""
    top_k: TopK | None = None
    """The token IDs of a top-K divergence, with the teacher's log-probs."""
    teacher: str | None = None
    """Name of the teacher that produced `hidden_RD`."""
    hidden_RD: torch.Tensor | None = None
    """The teacher's hidden states at the scored tokens, for full-vocabulary divergences: all D
    columns, or those that `Replica.read` returned on this rank.
    """

    @property
    def counts(self) -> bool:
        """Whether any token may have a nonzero weight."""
        divergence_R = self.divergence_weights_R
        return (
            self.known_RM is not None
            or bool(self.weights_R.any())
            or (divergence_R is not None and bool(divergence_R.any()))
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class TeacherRows:
    """The rows of a micro-batch that are compared with one teacher's full distribution."""

    rows_S: torch.Tensor
    """Indices into the W rows."""
    hidden_SD: torch.Tensor
    weight_VD: torch.Tensor | None = None
    """This rank's shard of the teacher's LM head weight, filled in by the replica. With
    `student.offload`, it may be in host memory.
    """
    soft_cap: float | None = None
    """The soft cap of the teacher's logits, filled in by the replica."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MicroBatch:
    """One rank's view of several sequences, packed without padding between them."""

    token_ids_T: torch.Tensor
    position_ids_T: torch.Tensor
    cu_seqlens: torch.Tensor
    """int32 `[sequences + 1]`: sequence boundaries among A, the tokens of all sequences. A equals T
    unless the sequences share prefixes.
    """
    computed_T: torch.Tensor | None = None
    """With shared prefixes, the position in A of each token that is computed."""
    copies_A: torch.Tensor | None = None
    """With shared prefixes, the position in T that computes each token of A."""
    rows_W: torch.Tensor
    """Positions whose hidden state predicts a scored token."""
    targets_W: torch.Tensor
    """The scored tokens' IDs."""
    weights_W: torch.Tensor
    """fp32 token weights; all zero when only scoring."""
    known_WM: torch.Tensor | None = None
    """fp32 `Sample.known_RM` of all rows, or None if the samples have fixed weights."""
    divergence_weights_W: torch.Tensor | None = None
    """fp32; 0 for samples without divergence weights, and None if no sample has them."""
    teachers: Mapping[str, TeacherRows] = field(default_factory=dict)
    """Each teacher's rows by its name. Rows with divergence weight 0 are omitted."""
    sample_ids: tuple[int, ...]
    """Index of each packed sequence in the list that was packed."""
    rows_per_sample: tuple[int, ...] = ()
    """Number of rows that each packed sequence contributes, in order."""
    branches: Mapping[str, torch.Tensor] = field(default_factory=dict)
    """Branch name -> bool `[W]` mask of its rows."""
    top_ids_WK: torch.Tensor | None = None
    """Token IDs of a top-K divergence; -1 for samples without them, and None if none has any."""
    top_logprobs_WK: torch.Tensor | None = None
    """The teacher's fp32 log-probs at those IDs; 0 for samples without them."""
    routing_TLE: torch.Tensor | None = None
    """Experts to replay per token and layer; -1 lets the router choose. None replays nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepResult:
    """The outcome of one optimizer step."""

    loss: float
    grad_norm: float
    """Global gradient norm before clipping."""
    learning_rate: float
    num_tokens: int
    """Tokens that went through the forward and backward passes, summed over all ranks."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    logprobs: Sequence[FloatArray] = ()
    """The student's log-probs `[R]` of each sample from the training forward pass. Empty if the
    loss does not report them.
    """
    experts: Mapping[str, float] = field(default_factory=dict)
    """Load-balance metrics of an MoE model's experts."""
    taken: bool = True
    """Whether the weights were updated. False for a skipped step."""


Residency = Literal["all", "weights", "none"]
"""The tensors that stay in GPU memory between the phases of a step.

With `weights`, only colocated engines' KV cache and the trainer's activations take turns. With
`none`, so do the teachers, the gradients and those engines' weights.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Switch:
    """One transfer of an offloaded model to the device."""

    model: str
    num_bytes: int
    """Size of this rank's shard."""
    seconds: float
    """Duration of the copy."""
    waited_s: float
    """Seconds spent waiting for the copy, which prefetching reduces."""


class Scorer(Protocol):
    """Scores token sequences with models identified by name. Every method is collective."""

    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        """Return the log-probs of each span's scored tokens, on every rank."""

    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        """Return each span's mean KL(teacher || student) and KL(student || teacher)."""


class Peers(Protocol):
    """One data-parallel replica's connection to the others. Every method is collective."""

    @property
    def index(self) -> int:
        """This replica's position among the replicas."""

    @property
    def count(self) -> int:
        """The number of replicas."""

    def gather[Value](self, value: Value) -> list[Value]:
        """Return the small `value` of each replica's leader, in replica order, on every rank."""

    def exchange[Value](self, outgoing: Mapping[int, Value]) -> dict[int, Value]:
        """Send values to the replicas that are their keys; return those received, by sender.

        Each rank sends to its counterpart, the rank with the same position in the other replica.
        """


class Rebalanced(Protocol):
    """A replica's samples after some have moved between replicas to balance a step."""

    @property
    def samples(self) -> Sequence[Sample]:
        """The samples to train on here."""

    def send_back[Value](self, values: Sequence[Value]) -> list[Value]:
        """Turn one value per item of `samples` into one per sample that was passed to `rebalance`.

        If every replica passes no values, as for a loss without log-probs, the result is empty.
        Must be called on all ranks.
        """


class Replica(Scorer, Protocol):
    """One data-parallel replica, which scores and trains: the TP x CP x PP ranks of one DP index.

    Every method but `assign` must be called on all trainer ranks, with the same models and requests
    and in the same order. The ranks of a replica pass the same items, possibly none, and get
    results for those items only. Losses, metrics and gradients are sums over all replicas.
    """

    @property
    def index(self) -> int:
        """This replica's position among the replicas."""

    @property
    def count(self) -> int:
        """The number of replicas."""

    @property
    def is_leader(self) -> bool:
        """Whether this is the replica's first rank. Rank 0 leads replica 0."""

    def assign(
        self,
        lengths: Sequence[int],
        loads: Sequence[int] = (),
        prompts: Sequence[Hashable] = (),
    ) -> list[list[int]]:
        """Balance sequences of these `lengths` over the replicas; return each replica's indices.

        `loads` are the tokens that the replicas already hold. If prefixes are shared, sequences
        with equal `prompts` stay together.
        """

    def share[Value](self, value: Value) -> Value:
        """Return the leader's `value` on the ranks of its replica."""

    def gather[Value](self, value: Value) -> list[Value]:
        """Return the small `value` of each replica's leader, in replica order, on every rank."""

    def rebalance(self, samples: Sequence[Sample]) -> Rebalanced:
        """Move as few samples as a balanced step needs."""

    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
    ) -> list[TokenScores]:
        """Return each span's `request` results and its log-probs at `ids` `[R, K]`."""

    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        """Compare the two models' full distributions at each scored token.

        Returns `[R, 3]` per span: KL(teacher || student), KL(student || teacher) and sum_v
        min(student, teacher).
        """

    def measure(self, samples: Sequence[Sample], loss: Callable[..., Any]) -> dict[str, float]:
        """Compute the named sums that `step` would report for `loss`, without training."""

    def sketch(
        self, samples: Sequence[Sample], loss: Callable[..., Any], *, exact: bool = False
    ) -> FloatArray:
        """Return a CountSketch of the gradient of `loss`, or the full gradient if `exact`."""

    def step(
        self,
        samples: Sequence[Sample],
        loss: Callable[..., Any],
        *,
        learning_rate: float,
        accepts: Callable[[float, float], bool] = ...,
    ) -> StepResult:
        """Take one optimizer step. Only the result's `logprobs` are local to the replica."""


class Trainer(Protocol):
    """One trainer rank's models, checkpoints and collectives. Only its replicas score and step."""

    scores_fp8: bool
    """Whether any model has FP8 precision and also scores in FP8 rather than bf16."""

    @property
    def replica(self) -> Replica:
        """This rank's data-parallel replica, which works on its own share of a batch."""

    @property
    def whole_batch(self) -> Replica:
        """All ranks as one replica, which takes a whole batch and returns the whole result."""

    @property
    def is_writer(self) -> bool:
        """Whether this is rank 0, which writes the run's files."""

    @property
    def rank(self) -> int:
        """This process's rank among the trainers."""

    @property
    def size(self) -> int:
        """The number of trainer processes."""

    def prefetch(self, model: str) -> None:
        """Start copying an offloaded teacher to the device. Does nothing without offloading."""

    def switches(self) -> list[Switch]:
        """Return the teacher transfers to this rank's device since the last call."""

    def save(
        self,
        directory: Path,
        extra: Mapping[str, Any],
        complete: Callable[[Mapping[str, str]], None],
    ) -> None:
        """Start saving the weights, optimizer state, RNG states and rank 0's JSON `extra`.

        Once everything is in `directory`, `complete` is called once with the CRC-32 of the large
        files, possibly in another process.
        """

    def await_save(self, *, wait: bool) -> None:
        """Raise `OSError` if the pending save has failed. With `wait`, first let it end."""

    def load(self, directory: Path) -> dict[str, Any]:
        """Restore a checkpoint saved in any parallel layout, and return its `extra`."""

    def barrier(self) -> None:
        """Wait for every rank."""

    def broadcast[Value](self, value: Value) -> Value:
        """Return rank 0's value on every rank."""

    def join[Value](self, values: Sequence[Value]) -> list[Value]:
        """Return the concatenated values of all ranks, on every rank."""
