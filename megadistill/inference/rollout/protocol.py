"""What the trainer and its `EnginePool` exchange: orders for responses, and tickets for them."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from megadistill.inference.rollout import wire
from megadistill.types import Prompt

if TYPE_CHECKING:
    from megadistill.data.pools import PromptPool

FIRST_TEACHER_VERSION = 1_000_000
"""Larger than any weights version of the student, which is its step count."""


def teacher_version(index: int) -> int:
    """Return the weights version under which teacher `index` is synced to sample held-out text."""
    return FIRST_TEACHER_VERSION + index


@dataclass(frozen=True, slots=True, kw_only=True)
class Ticket:
    """A rollout's size and location. `Fetcher.fetch` exchanges it for the rollout."""

    pool: str
    prompt_id: str
    num_prompt_tokens: int
    num_response_tokens: int
    finish_reason: wire.FinishReason
    versions: tuple[int, ...]
    """The distinct weights versions of its tokens, oldest first."""
    engine: int = 0
    """Index of the engine that holds it."""
    key: int = 0
    """That engine's name for it."""
    branch: str = ""
    """The branch that drew its prompt, which `Sampler.take_tickets` fills in."""

    @classmethod
    def held(cls, engine: int, header: wire.Header, *, pool: str, prompt_id: str) -> Self:
        """Return the ticket of a sequence that `engine` has announced."""
        return cls(
            pool=pool,
            prompt_id=prompt_id,
            num_prompt_tokens=header.num_prompt_tokens,
            num_response_tokens=header.num_response_tokens,
            finish_reason=header.finish_reason,
            versions=header.versions,
            engine=engine,
            key=header.key,
        )

    @property
    def num_tokens(self) -> int:
        return self.num_prompt_tokens + self.num_response_tokens


@dataclass(frozen=True, slots=True, kw_only=True)
class DrawnPrompt:
    """A prompt that stays in its pool until it is sent, so that rank 0 holds no batch of them."""

    id: str
    pool: str
    prompts: Sequence[Prompt]
    row: int
    """Its index in `prompts`."""
    branch: str
    """The branch that drew it, which its response keeps if it is carried to a later step."""

    @classmethod
    def draw(cls, pool: PromptPool, positions: range, branch: str) -> Iterator[Self]:
        """Yield the prompts that `PromptPool.draw` returns at these positions."""
        for row in pool.rows(positions.start, len(positions)):
            prompt = pool.train[row]
            yield cls(id=prompt.id, pool=prompt.pool, prompts=pool.train, row=row, branch=branch)

    def load(self) -> Prompt:
        """Read the prompt from its pool."""
        return self.prompts[self.row]


Source = Prompt | DrawnPrompt | Ticket
"""A new prompt, or the partial rollout to continue."""


def loaded(source: Source) -> Prompt | Ticket:
    """Return `source`, with a drawn prompt read from its pool."""
    return source.load() if isinstance(source, DrawnPrompt) else source


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """A response to sample."""

    source: Source
    seed: int
    max_tokens: int | None = None
    """The limit on the whole response. None means `rollout.max_tokens`."""
    turn: int | None = None
    """Its turn in round-robin dispatch. None means its position among the orders."""
    episode: wire.EpisodeStart | None = None
    """The episode to play, or None for a single turn."""

    @property
    def pool(self) -> str:
        return self.source.pool

    @property
    def prompt_id(self) -> str:
        return self.source.prompt_id if isinstance(self.source, Ticket) else self.source.id


@dataclass(frozen=True, slots=True, kw_only=True)
class Quota:
    """The point at which to cut a batch, in terms of its orders' positions."""

    count: int
    """How many of `among` must finish."""
    among: frozenset[int]
    required: frozenset[int]
    """The orders that must all finish."""
