"""The messages between `EnginePool` and an engine process, validated on both sides.

    GET  /health            -> Health
    POST /generate Generate -> NDJSON of Line: Sequences as they finish, Alive between, then End
    POST /more     More     -> NDJSON of Line: Done; into the batch under way
    POST /meet     Meeting  -> NDJSON of Line: Done, once all have met
    POST /stream   Stream   -> NDJSON of Line: Loaded
    POST /weights  Weights  -> NDJSON of Line: Loaded
    POST /sleep  /wake      -> NDJSON of Line: Done

A Failure may take the place of any line and is then the last one.
"""

from typing import Annotated, Literal

from pydantic import Base64Bytes, BaseModel, ConfigDict, Field, TypeAdapter

MAX_BODY_BYTES = 256 << 20
"""Largest request an engine reads: 512 prompts of 64k tokens fit."""

HEARTBEAT_S = 1.0
"""Seconds between signs of life while an engine generates."""


class Message(BaseModel):
    """Immutable, without unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Request(Message):
    """One prompt to continue."""

    id: int
    """Position in the caller's batch; echoed in the `Sequence`."""
    token_ids: Annotated[list[int], Field(min_length=1)]
    seed: Annotated[int, Field(ge=0, lt=1 << 31)]
    max_tokens: Annotated[int, Field(ge=1)]


class Sampling(Message):
    """How tokens are drawn; the same for a whole batch."""

    temperature: Annotated[float, Field(gt=0)]
    top_p: Annotated[float, Field(gt=0, le=1)]
    top_k: Annotated[int, Field(ge=0)]
    """0 switches top-k sampling off."""


class Generate(Message):
    """A batch; all of it is queued before the engine's first step."""

    requests: Annotated[list[Request], Field(min_length=1)]
    sampling: Sampling
    version: int
    """The weights version the caller expects; an engine with another one refuses."""
    last: bool = True
    """Whether these are all; else more follow, and the engine waits for them."""
    cuttable: bool = False
    """Whether `More.cut` may come."""


class More(Message):
    """Further requests of the batch that an engine has in work; their `Sequence`s come with the others."""

    requests: list[Request] = []
    last: bool = False
    """As in `Generate`."""
    cut: bool = False
    """Send every sequence as far as it has come."""


class Weights(Message):
    """Safetensors files, readable by the engine, that hold every tensor of the model; or the one file of an
    adapter to the weights that the engine has."""

    version: int
    files: Annotated[list[str], Field(min_length=1)]
    checksum: str
    """`megadistill.weight_sync.checksum` of the files' tensors."""


class Meeting(Message):
    """Where the trainer and the workers of all engines make a group of their own."""

    host: str
    port: int
    """Of the store at which the trainers have met."""
    key: str
    """Precedes all that the group puts there."""
    num_workers: int
    """Of all engines together."""
    timeout_s: float
    """The longest silence of any of them."""
    mapped: bool = False
    """Whether the workers map the trainer's memory, all on one machine, instead of being sent it."""
    own_host: str
    """Address of the receiver of this message, on the job's network."""
    first_worker: int = 0
    """Number of its first worker."""


class Stream(Message):
    """Weights that the trainer sends through the group from now on."""

    version: int


class Empty(Message):
    """The body of a request that needs none."""


class Routing(Message):
    """The experts to which an engine sent the tokens that it read."""

    shape: tuple[int, int, int]
    """Tokens, layers, experts of a token."""
    experts: Base64Bytes
    """Their numbers, in two bytes each, the lower first."""


class Sequence(Message):
    """A finished response, or one that was cut."""

    kind: Literal["sequence"] = "sequence"
    id: int
    token_ids: list[int]
    logprobs: list[float]
    """log mu of each sampled token, after temperature, top-p and top-k."""
    finish_reason: Literal["stop", "length", "cut"]
    version: int
    routing: Routing | None = None


class Alive(Message):
    """The engine is at work."""

    kind: Literal["alive"] = "alive"


class End(Message):
    """All `count` sequences were sent."""

    kind: Literal["end"] = "end"
    count: int


class Loaded(Message):
    """The engine now samples with this version."""

    kind: Literal["loaded"] = "loaded"
    version: int
    checksum: str
    """Computed by the engine's workers over the tensors they received."""


class Done(Message):
    """What was asked is done."""

    kind: Literal["done"] = "done"


class Failure(Message):
    """Why the engine could not do what was asked."""

    kind: Literal["failure"] = "failure"
    message: str
    status: int = 500
    """HTTP status, where nothing was sent yet."""


Line = Annotated[Sequence | Alive | End | Loaded | Done | Failure, Field(discriminator="kind")]


class Health(Message):
    """The state of an engine."""

    version: int
    checksum: str | None
    """Absent until weights were published into this engine."""
    busy: bool


class EngineAddress(Message):
    """What an engine writes into the run directory once it listens, or when it cannot start."""

    host: str
    """Where others reach it."""
    port: int
    node: str
    """Name of its machine, for people."""
    error: str | None = None
    """Why it could not start; `port` is 0 then."""


Body = Generate | More | Weights | Meeting | Stream | Empty
LINE: TypeAdapter[Line] = TypeAdapter(Line)
