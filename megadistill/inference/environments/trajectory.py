"""The tokens of an episode: a state machine that training and evaluation both drive.

The caller samples after `token_ids`, passes the result to `add_turn`, asks the environment, passes
its messages to `add_reply`, and repeats. Sampled tokens are only ever appended. They are parsed for
the environment, but never rendered again.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal

from megadistill.config.rows import Message, Tool
from megadistill.data.tokens.joints import Joints
from megadistill.data.tokens.template import Turns
from megadistill.data.tokens.thoughts import response_text, split_thought
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.inference.call_format import (
    CallParser,
    call_parser,
    ends_in_thought,
    shows_tools,
    text_before_calls,
    with_tools_in_turns,
)
from megadistill.types import ChatOptions

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


HEADER_TOKENS = 64
"""Number of tokens before a turn that its parser sees. They contain the generation prompt."""


class PromptTooLongError(ValueError):
    """An episode's opening leaves no room in the context for a turn."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenLimits:
    """The length limits of a trajectory, in tokens."""

    turn: int
    """One sampled turn."""
    total: int
    """Everything after the opening prompt, including the environment's replies."""
    context: int
    """The opening prompt and everything after it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """A turn of the model, parsed for the environment."""

    text: str
    """The answer without the thought. In a turn with calls, it is the text before them."""
    calls: tuple[ToolCall, ...] = ()
    thought: str | None = None
    is_cut: bool = False
    """Whether the turn was truncated before the model ended it."""

    @property
    def message(self) -> Message:
        """The turn as a chat message."""
        message: dict[str, Any] = {"role": "assistant", "content": self.text}
        if self.thought:
            message["reasoning_content"] = self.thought
        if self.calls:
            calls = [{"type": "function", "function": call.as_json()} for call in self.calls]
            message["tool_calls"] = calls
        return message


class _AdaptedJoints(Joints):
    """Joints that also suit the templates that read calls only as text."""

    def _render(self, exchange: Turns, options: ChatOptions) -> str:
        turns = with_tools_in_turns(exchange, (), self._tokenizer)
        return super()._render(list(map(dict, turns)), options)


class TurnFormat:
    """How one model's turns are parsed and joined. All its trajectories share it."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, stop_ids: Collection[int] = ()) -> None:
        """Inspect the chat template, given the tokens at which the engine stops."""
        self.tokenizer = tokenizer
        self.joints = _AdaptedJoints(tokenizer, stop_ids)
        self.stop_ids = self.joints.stop_ids
        """The tokens at which to stop sampling a turn."""

    def check(self, *, tools: bool) -> None:
        """Raise `ValueError` if the model cannot play an environment with, or without, tools."""
        try:
            self.joints.check("user")
        except ValueError as error:
            raise ValueError(f"{error}. Use a model with a multi-turn chat template.") from None
        if tools:
            _ = self._parse_calls

    def parse(
        self, header_ids: Sequence[int], turn_ids: Sequence[int], tools: Sequence[Tool]
    ) -> Turn:
        """Parse a turn, given the tokens just before it. Without tools, nothing is a call."""
        is_cut = turn_ids[-1] not in self.stop_ids
        body_ids = turn_ids if is_cut else turn_ids[:-1]
        calls = self._parse_calls(header_ids, body_ids, tools) if tools else ()
        if calls and is_cut and ends_in_thought(self.tokenizer, header_ids, body_ids):
            calls = ()
        decode = text_before_calls if calls else response_text
        split = split_thought(decode(self.tokenizer, header_ids, body_ids))
        return Turn(text=split.answer, calls=calls, thought=split.thought, is_cut=is_cut)

    @cached_property
    def _parse_calls(self) -> CallParser:
        try:
            if not shows_tools(self.tokenizer):
                raise ValueError("the chat template leaves out tool definitions")
            self.joints.check("tool")
            return call_parser(self.tokenizer)
        except ValueError as error:
            raise ValueError(
                f"{error}. Use a model that supports tool calls, or an environment that has a "
                "text `step` and no tools."
            ) from None


class Trajectory:
    """An opening prompt, the model's turns, and the joints between them."""

    def __init__(
        self,
        turn_format: TurnFormat,
        messages: Sequence[Message],
        options: ChatOptions,
        limits: TokenLimits,
    ) -> None:
        """Render the opening.

        Raises `PromptTooLongError`, `UnreadableTextError` if the template rejects these messages,
        or `ValueError` if it is not supported.
        """
        turn_format.check(tools=bool(options.tools))
        messages = with_tools_in_turns(messages, options.tools, turn_format.tokenizer)
        self.prompt_ids = tuple(generation_ids(messages, turn_format.tokenizer, options))
        if len(self.prompt_ids) >= limits.context:
            raise PromptTooLongError(
                f"the opening prompt has {len(self.prompt_ids)} tokens with its tools, which "
                f"leaves no room in a context of {limits.context}"
            )
        self.response_ids: list[int] = []
        """The tokens after the opening. The last one is always the model's own."""
        self.mask: list[bool] = []
        """For each of `response_ids`, whether the model sampled it."""
        self.messages: list[Message] = []
        """The turns and replies after the opening, for display and for reward functions."""
        self.num_turns = 0
        self.finish_reason: Literal["stop", "length"] = "stop"
        """`length` if the last turn was truncated, or if the reply to it did not fit."""
        self._format = turn_format
        self._options = options
        self._max_turn = limits.turn
        self._max_response = min(limits.total, limits.context - len(self.prompt_ids))
        # A reply becomes part of the response only together with the turn that follows it.
        self._joint_ids: list[int] = []
        self._reply: Sequence[Message] = ()
        self._awaits_turn = True

    @property
    def token_ids(self) -> list[int]:
        """The prompt of the next turn."""
        return [*self.prompt_ids, *self.response_ids, *self._joint_ids]

    @property
    def max_tokens(self) -> int:
        """The length limit of the next turn."""
        room = self._max_response - len(self.response_ids) - len(self._joint_ids)
        return min(self._max_turn, room)

    def add_turn(self, sampled_ids: Sequence[int]) -> Turn:
        """Append a turn and parse it. It counts as truncated unless it ends with a stop token."""
        assert self._awaits_turn, "the previous turn has no reply"
        assert 0 < len(sampled_ids) <= self.max_tokens, "the turn is empty or exceeds its limit"
        turn_ids = list(map(int, sampled_ids))
        turn = self._format.parse(self.token_ids[-HEADER_TOKENS:], turn_ids, self._options.tools)
        self.response_ids += self._joint_ids + turn_ids
        self.mask += [False] * len(self._joint_ids) + [True] * len(turn_ids)
        self.messages += [*self._reply, turn.message]
        self.num_turns += 1
        self.finish_reason = "length" if turn.is_cut else "stop"
        self._joint_ids = []
        self._awaits_turn = False
        return turn

    def add_reply(self, messages: Sequence[Message], recorded: Sequence[Message] = ()) -> bool:
        """Add one result per call in order, or a user's message, and return whether to go on.

        A reply that leaves no room for another turn is dropped, and the trajectory ends. If
        `recorded` is given, it stands for the reply in `self.messages`.
        """
        assert not self._awaits_turn, "a reply must follow a turn"
        joint_ids = self._format.joints.after(self.response_ids[-1], messages, self._options)
        if len(self.response_ids) + len(joint_ids) >= self._max_response:
            self.finish_reason = "length"
            return False
        self._joint_ids = joint_ids
        self._reply = recorded or messages
        self._awaits_turn = True
        return True

    def spread[Value](self, values: Iterable[Value], fill: Value) -> list[Value]:
        """Align one value per sampled token with `response_ids`, with `fill` in the joints."""
        remaining = iter(values)
        return [next(remaining) if is_sampled else fill for is_sampled in self.mask]
