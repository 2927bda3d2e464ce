"""The HTTP protocol between `EnginePool` and an engine process. Both sides validate messages.

    GET  /health            -> Health
    POST /generate Generate -> Sequences as they finish, with Alive in between, then End
    POST /more     More     -> Done; adds to or interrupts the running batch
    POST /meet     Meeting  -> Done, once all ranks have joined the weight sync group
    POST /stream   Stream   -> Loaded
    POST /weights  Weights  -> Loaded
    POST /sleep  /wake      -> Done

Every POST returns newline-delimited JSON, one `Line` per line. A `Failure` may replace any line and
ends the response.
"""

from typing import Annotated, Literal

from pydantic import Base64Bytes, BaseModel, ConfigDict, Field, TypeAdapter

MAX_BODY_BYTES = 256 << 20
"""The largest request that an engine accepts; enough for 512 prompts of 64k tokens."""

HEARTBEAT_S = 1.0
"""Seconds between heartbeats while an engine generates."""


class Message(BaseModel):
    """Base class of all messages: immutable, and rejects unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Request(Message):
    """One prompt to continue."""

    id: int
    """Position in the caller's batch; echoed in the `Sequence`."""
    token_ids: Annotated[list[int], Field(min_length=1)]
    seed: Annotated[int, Field(ge=0, lt=1 << 31)]
    max_tokens: Annotated[int, Field(ge=1)]


class Sampling(Message):
    """Sampling parameters, shared by a whole batch."""

    temperature: Annotated[float, Field(gt=0)]
    top_p: Annotated[float, Field(gt=0, le=1)]
    top_k: Annotated[int, Field(ge=0)]
    """0 disables top-k sampling."""


class Generate(Message):
    """A batch of requests, all of which are queued before the engine's first step."""

    requests: Annotated[list[Request], Field(min_length=1)]
    sampling: Sampling
    version: int
    """The weights version that the caller expects. An engine with another one rejects the batch."""
    last: bool = True
    """Whether the batch is complete. If not, the engine waits for `More`."""
    cuttable: bool = False
    """Whether the batch may be interrupted with `More.cut`."""


class More(Message):
    """Additional requests for the running batch, whose response carries their `Sequence`s."""

    requests: list[Request] = []
    last: bool = False
    """Whether these are the last requests of the batch."""
    cut: bool = False
    """Whether to interrupt the batch and return every unfinished sequence as it is."""


class Weights(Message):
    """A weight sync from safetensors files that the engine can read.

    The files hold either the whole model or one LoRA adapter for the engine's current weights.
    """

    version: int
    files: Annotated[list[str], Field(min_length=1)]
    checksum: str
    """`megadistill.weight_sync.checksum` of the files' tensors."""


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
    own_host: str
    """The address of this message's recipient on the job's network."""
    first_worker: int = 0
    """Index of the recipient's first worker among all workers."""


class Stream(Message):
    """An announcement that the trainer is about to send weights through the weight sync group."""

    version: int


class Empty(Message):
    """The body of a request without parameters."""


class Routing(Message):
    """The MoE experts to which an engine routed each token that it processed."""

    shape: tuple[int, int, int]
    """(tokens, layers, experts per token)."""
    experts: Base64Bytes
    """Expert indices as little-endian uint16."""


class Sequence(Message):
    """A finished or interrupted response."""

    kind: Literal["sequence"] = "sequence"
    id: int
    token_ids: list[int]
    logprobs: list[float]
    """log mu of each sampled token, after temperature, top-p and top-k."""
    finish_reason: Literal["stop", "length", "cut"]
    version: int
    routing: Routing | None = None


class Alive(Message):
    """A heartbeat during generation."""

    kind: Literal["alive"] = "alive"


class End(Message):
    """All `count` sequences were sent."""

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


Line = Annotated[Sequence | Alive | End | Loaded | Done | Failure, Field(discriminator="kind")]


class Health(Message):
    """The state of an engine."""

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
    """Its host name, for messages."""
    error: str | None = None
    """The reason why it could not start. In that case `port` is 0."""


Body = Generate | More | Weights | Meeting | Stream | Empty
LINE: TypeAdapter[Line] = TypeAdapter(Line)
