"""The request and response types of offline and HTTP generation."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from megadistill.config.rows import Message

THOUGHT = "<think>"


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


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatResponse:
    """The turn that a model wrote."""

    text: str
    cut: bool
    """Whether the reply was truncated by a length limit."""
    out_of_context: bool = False
    """Whether it was truncated below its cap because the prompt took most of the context."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRequest:
    """One prompt for the offline engine, as token IDs."""

    key: int
    """Identifies the request in its response."""
    token_ids: Sequence[int]
    seed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchResponse:
    """The offline engine's answer to one prompt, as token IDs."""

    key: int
    token_ids: Sequence[int]
    finish_reason: Literal["stop", "length"]


def without_thinking(text: str) -> str:
    """Strip the reasoning and surrounding whitespace. Unterminated reasoning leaves nothing.

    If the prompt opened the reasoning block, `text` must include that tag (see `open_thought`).
    """
    return text.rpartition("</think>")[2].partition(THOUGHT)[0].strip()


def open_thought(prompt: str, written: str) -> str:
    """Prepend `<think>` to the generated text if the prompt ends with that tag."""
    return f"{THOUGHT}{written}" if prompt.rstrip().endswith(THOUGHT) else written
