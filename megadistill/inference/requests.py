"""The request and response types of offline and HTTP generation."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from megadistill.config.rows import Message, Tool
from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tool_parsers import ToolCall


def calls_of(turn: Message) -> tuple[ToolCall, ...]:
    """Return the tool calls of a recorded turn."""
    functions = (call["function"] for call in turn.get("tool_calls") or ())
    return tuple(ToolCall.of(function["name"], function.get("arguments")) for function in functions)


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingParams:
    """Sampling parameters."""

    samples: int = 1
    """Answers per prompt. The caller sends that many requests, since each has one answer."""
    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    """0 disables top-k sampling."""
    repetition_penalty: float = 1.0
    max_tokens: int = 32768


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatRequest:
    """A conversation for the model to continue with one turn."""

    messages: Sequence[Message]
    sampling: SamplingParams
    seed: int | None = None
    tools: Sequence[Tool] = ()
    template_kwargs: Mapping[str, Any] = field(default_factory=dict)
    """Variables for the server's chat template. They override those in the model's config."""
    thinking_max_tokens: int = 0
    """If a reply that thinks is truncated by a lower limit, the request is repeated with this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatResponse:
    """The turn that a model wrote."""

    text: str
    cut: bool
    """Whether the reply was truncated by a length limit."""
    out_of_context: bool = False
    """Whether it was truncated below its cap because the prompt took most of the context."""
    tool_calls: tuple[ToolCall, ...] = ()
    """The calls that the server parsed out of the text."""
    reasoning: str | None = None
    """The thought that the server took out of the text. It is empty if the server withholds it."""

    @property
    def is_thinking(self) -> bool:
        return self.reasoning is not None or split_thought(self.text).is_thinking

    @property
    def is_cut_in_thought(self) -> bool:
        """Whether the reply was truncated before its answer began."""
        has_answer = self.tool_calls or split_thought(self.text).answer
        return self.cut and self.is_thinking and not has_answer


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRequest:
    """One prompt for the offline engine, as token IDs."""

    key: int
    """Identifies the request in its response."""
    token_ids: Sequence[int]
    seed: int
    stop_ids: Sequence[int] = ()
    """Tokens that end the answer, in addition to the model's EOS tokens."""
    logprobs: bool = False
    """Whether to return the log-probabilities of the answer's tokens."""
    sampling: SamplingParams | None = None
    """Parameters that replace those of the batch for this request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchResponse:
    """The offline engine's answer to one prompt, as token IDs."""

    key: int
    token_ids: Sequence[int]
    finish_reason: Literal["stop", "length"]
    logprobs: Sequence[float] = ()
    """Each token's log-probability at temperature 1, if the request asked for them."""


def without_thinking(text: str) -> str:
    """Strip the reasoning and surrounding whitespace. Unterminated reasoning leaves nothing.

    If the prompt opened the reasoning block, `text` must include its marker (see `open_thought`).
    """
    return split_thought(text).answer
