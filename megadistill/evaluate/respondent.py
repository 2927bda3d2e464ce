"""Turns conversations into an offline engine's requests."""

import datetime
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Self

from megadistill.config.inference import ServedConfig
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.evaluate.answers.calls import text_with_calls
from megadistill.evaluate.local_models import prompt_ids, within_limit
from megadistill.evaluate.protocol import Item
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.engine import BatchEngine
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.inference.thought_limits import generate_with_thoughts

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Exchange = tuple[Sequence[int], BatchResponse]
"""The tokens of a prompt, and the response whose `key` is the position of its question."""


@dataclass(frozen=True, slots=True)
class Question:
    """A conversation to continue. Its request does not depend on the others in its batch."""

    item: Item
    sampling: SamplingParams
    seed: int = 0
    prompt_tokens: int | None = None
    """The length beyond which the prompt is shortened, so that every model has every item."""


@dataclass(frozen=True, slots=True)
class Reply:
    """A response with its thought, and whether it ended before the length limit."""

    text: str
    ended: bool
    exchange: Exchange | None = field(default=None, compare=False)
    """Its tokens, unless it was read from stored text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Respondent:
    """A model in an engine, with its own tokenizer and chat template."""

    engine: BatchEngine
    tokenizer: PreTrainedTokenizerBase
    context: int
    enable_thinking: bool | None = None
    date: datetime.date | None = None

    @classmethod
    def of(
        cls, offline: OfflineModel, enable_thinking: bool | None, date: datetime.date | None
    ) -> Self:
        """Wrap an offline model, with these options for its chat template."""
        return cls(
            engine=offline.engine,
            tokenizer=offline.tokenizer,
            context=offline.settings.max_model_len,
            enable_thinking=enable_thinking,
            date=date,
        )

    def can_read(self, items: Sequence[Item]) -> bool:
        """Return whether the chat template and the tokenizer accept all of these items."""
        try:
            for item in items:
                self._encode(item)
        except UnreadableTextError:
            return False
        return True

    def stream(self, questions: Iterable[Question], thinking_tokens: int = 0) -> Iterator[Exchange]:
        """Yield responses as they finish. One that thinks may have up to `thinking_tokens`."""
        requests = (self._request(key, question) for key, question in enumerate(questions))
        return generate_with_thoughts(
            self.engine, self.tokenizer, requests, SamplingParams(), thinking_tokens
        )

    def sample(self, questions: Iterable[Question], thinking_tokens: int = 0) -> list[Exchange]:
        """Return the results of `stream` in the order of the questions."""
        return sorted(self.stream(questions, thinking_tokens), key=lambda pair: pair[1].key)

    def responses(
        self, questions: Sequence[tuple[Item, int]], thinking_tokens: int
    ) -> list[Exchange]:
        """Return each item's prompt and greedy response. Its limit holds unless it thinks."""
        greedy = (
            Question(
                item,
                SamplingParams(max_tokens=max_tokens),
                prompt_tokens=max(self.context - max_tokens - 1, self.context // 2),
            )
            for item, max_tokens in questions
        )
        return self.sample(greedy, thinking_tokens)

    def replies(self, questions: Sequence[tuple[Item, int]], thinking_tokens: int) -> list[Reply]:
        """Return the decoded `responses`."""
        return [
            Reply(
                text_with_calls(self.tokenizer, prompt, one.token_ids),
                ended=one.finish_reason == "stop",
                exchange=(prompt, one),
            )
            for prompt, one in self.responses(questions, thinking_tokens)
        ]

    def _encode(self, item: Item) -> list[int]:
        return prompt_ids(item, self.tokenizer, self.enable_thinking, self.date)

    def _request(self, key: int, question: Question) -> BatchRequest:
        token_ids = within_limit(question.item, self._encode, question.prompt_tokens)
        return BatchRequest(
            key=key, token_ids=token_ids, seed=question.seed, sampling=question.sampling
        )


@contextmanager
def open_respondent(
    model: ServedConfig, *, gpu: bool, date: datetime.date | None = None
) -> Iterator[Respondent]:
    """Start an engine that caches prefixes."""
    with OfflineModel(EngineSettings.of(model, gpu=gpu).with_prefix_cache()) as offline:
        yield Respondent.of(offline, model.thinking, date)
