"""The requests and replies of an environment, at the level of chat messages."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

from megadistill.config.rows import Message, Tool

End = Literal["done", "max_turns", "error"]
"""Why an environment ended an episode."""


class Call(Protocol):
    """A tool call that was parsed from the model's turn."""

    @property
    def name(self) -> str:
        """The name of the tool."""

    @property
    def arguments(self) -> Mapping[str, Any] | str:
        """The arguments by name, or the text that the model wrote if the call is malformed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """The tools and optional methods of an environment."""

    tools: tuple[Tool, ...]
    """The JSON schemas of its tools, for the chat template."""
    checked_tools: tuple[Tool, ...] = ()
    """The schemas against which an episode checks calls."""
    has_step: bool
    """Whether it replies to a turn that calls no tool."""
    has_reward: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Opening:
    """The prompt of an episode."""

    messages: tuple[Message, ...]
    """The row's messages, with the result of `reset` appended to the last one."""
    tools: tuple[Tool, ...] = ()
    error: str | None = None
    """The reason, if `reset` failed. The episode then ends after the model's first turn."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """The answer to a turn: either messages or the end of the episode."""

    messages: tuple[Message, ...] = ()
    """One `tool` message for each call, in order, or one `user` message."""
    for_rewards: tuple[Message, ...] = ()
    """The same messages, except that a list that a tool returned is not converted to text."""
    end: End | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EpisodeResult:
    """The reward and the counts of a finished episode."""

    reward: float | None = None
    """None if the environment has no reward, declined to give one, or failed."""
    num_calls: int = 0
    num_errors: int = 0
    """Number of calls whose result was an error."""
    tool_outcomes: Mapping[str, Sequence[str | None]] = field(default_factory=dict, compare=False)
    """For each tool, the exception, timeout or crash of each valid call, or None if it worked."""
    error: str | None = None
    """The reason, if `reset`, `step` or the reward failed, or if the instance was lost."""
