"""The HTTP protocol between the trainer and an engine process. Both sides validate messages.

    GET  /health            -> Health
    POST /open     Open     -> Opened; then Header, Paused and Snapshot as they occur; then End
    POST /add      Add      -> Done; adds to, resumes, interrupts or closes an open batch
    POST /fetch    Keys     -> one Held per key, in order, then End
    POST /release  Keys     -> Done
    POST /hold     Hold     -> one Header per sequence, in order, then End
    POST /meet     Meeting  -> Done, once all ranks have joined the weight sync group
    POST /stream   Stream   -> Loaded
    POST /weights  Weights  -> Loaded
    POST /sleep  /wake      -> Done

An engine holds the sequences of an open batch, and announces each with a `Header`. Any rank can
fetch them until they are released. New weights take effect between two steps of the engine, even
while batches are open. A trajectory is one sequence, whose turns the engine plays on its own.

A teacher's server has only one route.

    POST /score    Score    -> one Scores per sequence, then End

A request's body is one binary frame (see `frames`), and a response is a stream of `Line`s, one per
frame. A batch's response also has `Alive` heartbeats. A `Failure` may replace any line and ends the
response.

Shape suffixes: P prompt tokens, R response tokens, N all tokens but the last, L layers, E experts
per token.
"""

from typing import Annotated, Literal, Self

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, model_validator

from megadistill.inference.rollout.frames import BoolVector, Float32Vector, Int32Vector, Uint16Cube

MAX_BODY_BYTES = 256 << 20
"""The largest request that an engine accepts; enough for 512 prompts of 64k tokens."""

HEARTBEAT_S = 1.0
"""Seconds between heartbeats while an engine generates."""

EPISODES_PER_SLOT = 4
"""The trajectories that an engine plays at once, per sequence that it can decode. The others wait
for their environments meanwhile.
"""

FinishReason = Literal["stop", "length", "loop", "cut"]
Seed = Annotated[int, Field(ge=0, lt=1 << 31)]


class RequestError(ValueError):
    """The engine cannot serve this request, but it remains usable."""


class Message(BaseModel):
    """Base class of all messages: immutable, and rejects unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Sampling(Message):
    """Sampling parameters, shared by a whole batch."""

    temperature: Annotated[float, Field(gt=0)]
    top_p: Annotated[float, Field(gt=0, le=1)]
    top_k: Annotated[int, Field(ge=0)]
    """0 disables top-k sampling."""


class Tokens(Message):
    """The tokens of a response, each with the log-prob and the weights version that sampled it."""

    ids_R: Int32Vector
    logprobs_R: Float32Vector
    """log mu, after temperature, top-p and top-k."""
    versions_R: Int32Vector

    @model_validator(mode="after")
    def _check_lengths(self) -> Self:
        if not len(self.ids_R) == len(self.logprobs_R) == len(self.versions_R):
            raise ValueError(
                f"found {len(self.ids_R)} tokens, {len(self.logprobs_R)} log-probs and "
                f"{len(self.versions_R)} versions, expected the same number of each"
            )
        return self


class EpisodeStart(Message):
    """The episode in which to play a trajectory."""

    branch: str
    """The engine looks up this branch's environment in the run's config."""
    seed: Seed
    """The environment's seed, which the responses to one prompt share."""


class Start(Message):
    """A sequence to sample in an open batch."""

    id: int
    """The caller's name for it, unique among the batch's unfinished sequences."""
    note: str = ""
    """Anything that the caller wants to get back with the fetched sequence. For an episode, it is
    the prompt as `pool.notes` encodes it, and comes back as the environment's reset left it.
    """
    prompt_ids_P: Int32Vector
    prefix: Tokens | None = None
    """The response so far, if it began on another engine or before a checkpoint."""
    seed: Seed
    max_tokens: Annotated[int, Field(ge=1)]
    """The limit on the whole response, including `prefix` and an environment's replies."""
    episode: EpisodeStart | None = None
    """None samples a single turn."""


class Resume(Message):
    """A cut sequence that this engine holds, to be continued. This releases its key."""

    id: int
    key: int
    seed: Seed
    max_tokens: Annotated[int, Field(ge=1)]
    """The limit on the whole response, including the tokens that it already has."""


class Until(Message):
    """The point at which a batch pauses. It depends only on counts, so runs are repeatable.

    The batch pauses once both conditions hold, or nothing is left to sample.
    """

    num_finished: Annotated[int, Field(ge=0)] = 0
    """Sequences finished since the batch was opened. Cut ones do not count."""
    among: list[int] | None = None
    """If given, `num_finished` instead counts which of these IDs are no longer unfinished."""
    ids: list[int] = []
    """Sequences that must no longer be unfinished."""


class Open(Message):
    """A batch that stays open across steps and weight syncs. Several can be open at once.

    If the caller disconnects or the batch fails, the engine drops all of its sequences, including
    the held ones. After `End`, they stay until they are released.
    """

    session: str
    """Identifies the trainer process. A new session drops everything that earlier ones left."""
    batch: str
    """The batch's name in `Add`."""
    requests: list[Start | Resume] = []
    """All of these are queued before the engine's next step."""
    sampling: Sampling
    version: int
    """The weights version that the caller expects. An engine with another one rejects the batch."""
    until: Until | None = None
    """Where to pause. None runs freely."""
    last: bool = False
    """Whether the batch ends once nothing is unfinished, instead of waiting for `Add`."""
    cuttable: bool = True
    """Whether to track tokens after every step. If not, the engine does less work per step, but
    a cut, a snapshot or a weight sync finds the unfinished sequences without their new tokens.
    """
    heartbeat_s: Annotated[float, Field(gt=0)] = HEARTBEAT_S
    """Seconds between heartbeats. They go on during weight syncs, but stop if a step hangs."""
    repeatable: bool = True
    """Whether the timing of environments must not change which sequences are batched together."""


class Add(Message):
    """A change to an open batch. Its fields take effect in order, between two engine steps."""

    batch: str
    snapshot: bool = False
    """Whether to hold a copy of every unfinished sequence and announce them in a `Snapshot`."""
    cut: bool = False
    """Whether to interrupt every unfinished sequence, and hold and announce it as `cut`."""
    requests: list[Start | Resume] = []
    until: Until | None = None
    """The next pause, which replaces the previous one. None runs freely."""
    last: bool = False


class Keys(Message):
    """Held sequences to fetch or release. Fetching an unknown key fails; releasing it does not."""

    keys: list[int]


class Weights(Message):
    """A weight sync from safetensors files that the engine can read.

    The files hold either the whole model or one LoRA adapter for the engine's current weights.
    """

    version: int
    files: Annotated[list[str], Field(min_length=1)]
    checksum: str
    """`megadistill.inference.weight_sync.checksum` of the files' tensors."""


class Meeting(Message):
    """The rendezvous of the weight sync group, which joins the trainer and all engine workers."""

    host: str
    port: int
    """Port of the trainers' rendezvous store on `host`."""
    key: str
    """Prefix of the group's keys in the store."""
    num_workers: int
    """Total number of workers across all engines."""
    timeout_s: float
    """How long to wait for any member of the group."""
    mapped: bool = False
    """Whether workers map the trainer's memory (IPC, single node) instead of receiving a copy."""
    shares_gpu: bool = False
    """Whether the first worker is on the trainer's GPU. It then maps the memory in any case."""
    own_host: str
    """The address of this message's recipient on the job's network."""
    first_worker: int = 0
    """Index of the recipient's first worker among all workers."""


class Stream(Message):
    """An announcement that the trainer is about to send weights through the weight sync group."""

    version: int


class Empty(Message):
    """The body of a request without parameters."""


SleepingWeights = Literal["keep", "offload", "discard"]
"""The location of a sleeping engine's weights: the GPU, host memory, or none until a sync."""


class Sleep(Message):
    """A request to release the GPU memory of the KV cache, and perhaps that of the weights."""

    weights: SleepingWeights = "offload"


class Opened(Message):
    """Confirmation that the batch is open and accepts `Add`."""

    kind: Literal["opened"] = "opened"


class Header(Message):
    """The announcement of a sequence that the engine holds."""

    kind: Literal["header"] = "header"
    id: int
    key: int
    """The engine's name for it in `Keys` and `Resume`. An engine never reuses a key."""
    num_prompt_tokens: int
    num_response_tokens: int
    finish_reason: FinishReason
    version: int
    """The engine's weights version when the sequence ended."""
    versions: tuple[int, ...]
    """The distinct weights versions of its tokens, in increasing order."""


class Paused(Message):
    """The batch has reached its `Until`, and waits for `Add`. It keeps its KV cache."""

    kind: Literal["paused"] = "paused"
    num_finished: int


class Snapshot(Message):
    """Held copies, marked `cut`, of all sequences whose `Header` has not been sent before this.

    The originals keep running. The copies have their own keys, which the caller must release.
    """

    kind: Literal["snapshot"] = "snapshot"
    headers: list[Header]


class Played(Message):
    """The fields of a trajectory that a single turn lacks."""

    sampled_R: BoolVector
    """Whether the model sampled each response token."""
    summary: str
    """The fields of an `EpisodeSummary`, as JSON."""


class Held(Message):
    """A fetched sequence."""

    kind: Literal["held"] = "held"
    key: int = -1
    """Assigned by the engine when it stores the sequence."""
    note: str = ""
    prompt_ids_P: Int32Vector
    response: Tokens
    finish_reason: FinishReason
    version: int
    """The engine's weights version when the sequence ended."""
    routing_NLE: Uint16Cube | None = None
    """The MoE routing, if it is recorded. A cut sequence has none."""
    played: Played | None = None

    @model_validator(mode="after")
    def _check_response(self) -> Self:
        num_tokens = len(self.response.ids_R)
        if not num_tokens and self.finish_reason != "cut":
            raise ValueError(f"found no tokens with finish reason {self.finish_reason}")
        if self.played is not None and len(self.played.sampled_R) != num_tokens:
            raise ValueError(
                f"found a mask for {len(self.played.sampled_R)} tokens, expected {num_tokens}"
            )
        num_routed = len(self.prompt_ids_P) + num_tokens - 1
        if self.routing_NLE is not None and len(self.routing_NLE) != num_routed:
            raise ValueError(
                f"found routing for {len(self.routing_NLE)} tokens, expected {num_routed}"
            )
        return self

    def header(self, request_id: int) -> Header:
        """Build the announcement of this sequence."""
        return Header(
            id=request_id,
            key=self.key,
            num_prompt_tokens=len(self.prompt_ids_P),
            num_response_tokens=len(self.response.ids_R),
            finish_reason=self.finish_reason,
            version=self.version,
            versions=tuple(np.unique(self.response.versions_R).tolist()),
        )


class Hold(Message):
    """Sequences from a checkpoint for the engine to hold. Each `Header.id` is a position here."""

    session: str
    """As in `Open`."""
    sequences: list[Held]


class ScoredSpan(Message):
    """A sequence whose last `num_scored` tokens are to be scored."""

    token_ids_N: Int32Vector
    """All of its tokens."""
    num_scored: Annotated[int, Field(ge=1)]

    @model_validator(mode="after")
    def _check_length(self) -> Self:
        if self.num_scored >= len(self.token_ids_N):
            raise ValueError(
                f"found {self.num_scored} scored tokens, expected fewer than all "
                f"{len(self.token_ids_N)}"
            )
        return self


class ScoreBatch(Message):
    """Sequences for a teacher to score as one batch."""

    sequences: Annotated[list[ScoredSpan], Field(min_length=1)]
    top_k: Annotated[int, Field(ge=0)] = 0
    """Number of most probable tokens to return at each position."""


class SequenceScores(Message):
    """A teacher's log-probs of one sequence."""

    kind: Literal["scores"] = "scores"
    id: int
    """The sequence's position in the request."""
    logprobs_R: Float32Vector
    top_ids: Int32Vector
    """The top K IDs of each position in descending order, flattened from `[R, K]`."""
    top_logprobs: Float32Vector


class Alive(Message):
    """A heartbeat during generation."""

    kind: Literal["alive"] = "alive"


class End(Message):
    """All `count` sequences were sent or announced. The copies in a `Snapshot` do not count."""

    kind: Literal["end"] = "end"
    count: int


class Loaded(Message):
    """Confirmation that the engine now samples with this weights version."""

    kind: Literal["loaded"] = "loaded"
    version: int
    checksum: str
    """Computed by the engine's workers over the tensors they received."""


class Done(Message):
    """Confirmation that the request succeeded."""

    kind: Literal["done"] = "done"


class Failure(Message):
    """The reason why a request failed."""

    kind: Literal["failure"] = "failure"
    message: str
    status: int = 500
    """The HTTP status, used if this is the first line of the response."""


class Health(Message):
    """The state of an engine."""

    kind: Literal["health"] = "health"
    version: int
    checksum: str | None
    """None until the first weight sync to this engine."""
    busy: bool


class EngineAddress(Message):
    """The record that an engine writes to the run directory once it listens or fails to start."""

    host: str
    """The address at which clients reach it."""
    port: int
    node: str
    """Its host name."""
    error: str | None = None
    """The reason why it could not start. In that case `port` is 0."""


BatchLine = Opened | Header | Paused | Snapshot | End | Failure
Line = Annotated[
    BatchLine | Held | SequenceScores | Alive | Loaded | Done | Health,
    Field(discriminator="kind"),
]
LINE: TypeAdapter[Line] = TypeAdapter(Line)
Body = Open | Add | Keys | Hold | Weights | Meeting | Stream | Sleep | Empty | ScoreBatch
