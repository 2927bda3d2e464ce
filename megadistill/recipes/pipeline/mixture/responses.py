"""A model's response, with its tokens."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from megadistill.data.records import Record
from megadistill.data.tokens.thoughts import response_text, split_thought
from megadistill.evaluate.answers.calls import text_with_calls
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Exchange, Respondent


@dataclass(frozen=True, slots=True, kw_only=True)
class SampledResponse:
    """A model's response to one prompt."""

    token_ids: tuple[int, ...]
    text: str
    ended: bool
    thought_tokens: int = 0
    """The number of its tokens that belong to a thought, with the markers around it."""

    @classmethod
    def of(cls, model: Respondent, exchange: Exchange) -> Self:
        """Decode a response, and count the tokens of its thought."""
        prompt, response = exchange
        tokenizer, token_ids = model.tokenizer, response.token_ids
        ended = response.finish_reason == "stop"
        parts = split_thought(response_text(tokenizer, prompt, token_ids))
        thought_tokens = 0
        if parts.thought is not None:
            answer_tokens = len(tokenizer.encode(parts.answer, add_special_tokens=False)) + ended
            thought_tokens = max(1, len(token_ids) - answer_tokens)
        text = text_with_calls(tokenizer, prompt, token_ids)
        return cls(
            token_ids=tuple(token_ids), text=text, ended=ended, thought_tokens=thought_tokens
        )

    @property
    def is_thinking(self) -> bool:
        """Whether the length limit ended it before its answer began."""
        return not self.ended and 0 < len(self.token_ids) == self.thought_tokens

    @property
    def answer_tokens(self) -> int:
        return len(self.token_ids) - self.thought_tokens


def greedy_responses(
    model: Respondent, records: Sequence[Record], answer_tokens: int, thought_tokens: int
) -> list[SampledResponse]:
    """Answer each record. Only a response that thinks gets the room for a thought."""
    questions = [(Item.of(one, reference=None), answer_tokens) for one in records]
    exchanges = model.responses(questions, answer_tokens + thought_tokens)
    return [SampledResponse.of(model, exchange) for exchange in exchanges]
