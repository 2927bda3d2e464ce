"""Turns conversations into the items that models are measured on, and counts their tokens."""

import math
import os
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from megadistill.data.records import TURN, Record, trainable_turns
from megadistill.data.split import record_key
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import answered_ids, record_target
from megadistill.data.tokens.template import CALLS, RESULTS, template_of
from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tokenizer import chat_options, generation_ids
from megadistill.evaluate.answers.calls import are_valid, reference_calls, text_with_calls
from megadistill.inference.call_format import shows_tools, with_written_calls

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class TokenCounts:
    """The lengths of some texts, in tokens."""

    mean: float
    p95: int
    longest: int

    @classmethod
    def of(cls, sample: Sequence[int], outliers: Sequence[int]) -> TokenCounts:
        """Summarize a fair sample. The `outliers` count only toward the longest length."""
        if not sample:
            return cls(0, 0, 0)
        p95 = sorted(sample)[math.ceil(0.95 * len(sample)) - 1]
        return cls(statistics.fmean(sample), p95, max([*sample, *outliers]))


@dataclass(frozen=True, slots=True)
class Items:
    """Selects and tokenizes the turns of a conversation that a model is asked to write."""

    tokenizer: PreTrainedTokenizerBase
    enable_thinking: bool | None
    scores_calls: bool = False
    """Whether the turns that call tools are measured as well as the last one."""

    def adapted(self, record: Record) -> Record:
        """Give a record's tool calls a form that both the chat template and the metric can use."""
        if self.scores_calls:
            return with_written_calls(record, self.tokenizer)
        return record.with_call_text()

    def hidden_calls_caveat(self, count: int) -> str | None:
        """Say what is lost of `count` rows whose calls the chat template does not render."""
        if not self.scores_calls:
            return (
                f"The chat template does not render tool calls, so the {count} rows that have them "
                "are scored only before their first call. To score the calls, leave out --metric."
            )
        sentences = []
        if not shows_tools(self.tokenizer):
            sentences.append(
                f"The chat template does not support tools, so the calls of {count} rows are "
                "written as text, and the models do not see the tools' definitions. If the "
                "specialist was trained with them, put them in the rows' system prompts."
            )
        if RESULTS in template_of(self.tokenizer).ignored:
            sentences.append(
                "The chat template does not render tool results, so a conversation ends with its "
                "first call."
            )
        return " ".join(sentences) or None

    def turns(self, record: Record) -> list[Record]:
        """Return a conversation's last turn, and then the earlier ones that are measured."""
        last = self.last_turn(record)
        # With a turn in its ID, `prepare` gave the earlier turns rows of their own.
        if not self.scores_calls or TURN in record.id:
            return [last]
        earlier = filter(_has_calls, map(last.at_turn, trainable_turns(last.messages)))
        return [last, *(replace(turn, split_key=record_key(last)) for turn in earlier)]

    def hides_calls(self, record: Record) -> bool:
        """Return whether a conversation has tool calls that the chat template does not render."""
        has_calls = any(turn.get("tool_calls") for turn in record.conversation)
        return has_calls and CALLS in template_of(self.tokenizer).ignored

    def last_turn(self, record: Record) -> Record:
        """Cut a conversation at the last answer that a run would train on, if it has one."""
        turns = record.conversation
        if self.hides_calls(record):
            first = next(index for index, turn in enumerate(turns) if turn.get("tool_calls"))
            turns = turns[: max(first, 1)]
        if answers := trainable_turns(turns):
            return replace(record.at_turn(answers[-1]), id=record.id, masked=False)
        return replace(
            record,
            prompt=turns[: len(record.messages)],
            answer=None,
            answer_fields={},
            masked=False,
        )

    def item(self, record: Record, *, answered: bool) -> Record:
        """Return a record with at most one turn to write, which is its reference if `answered`."""
        record = self.last_turn(record)
        history = tuple(
            {**turn, "weight": 0} if turn["role"] == "assistant" else turn
            for turn in record.messages
        )
        if not answered or record.answer is None:
            return replace(record, prompt=history, answer=None, answer_fields={})
        if "tool_calls" not in record.answer_fields:
            return replace(record, prompt=history)
        # A model writes its tool calls as text, so they are compared as the template renders them.
        call = replace(record, answer_fields={"tool_calls": record.answer_fields["tool_calls"]})
        options = chat_options(call, self.enable_thinking)
        prompt, ids = answered_ids(record_target(call, self.tokenizer, options), self.tokenizer)
        text = text_with_calls(self.tokenizer, prompt.token_ids, ids)
        reference = split_thought(text).answer
        return replace(record, prompt=history, answer=reference, answer_fields={})

    def prompt_ids(self, record: Record) -> list[int]:
        """Tokenize a record's prompt. Raises `UnreadableTextError`."""
        options = chat_options(record, self.enable_thinking)
        try:
            return generation_ids(record.messages, self.tokenizer, options)
        except UnreadableTextError as error:
            raise UnreadableTextError(f"record {record.id!r}: {error}") from None

    def answer_ids(self, record: Record) -> list[int]:
        """Tokenize a record's answer and the end of its turn. Raises `UnreadableTextError`."""
        prompt = record_target(record, self.tokenizer, chat_options(record, self.enable_thinking))
        return list(answered_ids(prompt, self.tokenizer)[1])

    def prompt_lengths(
        self, sample: Sequence[Record], outliers: Sequence[Record]
    ) -> tuple[TokenCounts, int]:
        """Return the lengths of the prompts, and of the prefix that all of them share."""
        prompts = [self.prompt_ids(record) for record in (*sample, *outliers)]
        lengths = list(map(len, prompts))
        prefix = os.path.commonprefix(prompts)  # noqa: RUF071 - these are not paths
        return TokenCounts.of(lengths[: len(sample)], lengths), len(prefix)

    def answer_lengths(self, sample: Sequence[Record], outliers: Sequence[Record]) -> TokenCounts:
        """Return the lengths of the answers, skipping rows that have none."""

        def lengths(records: Sequence[Record]) -> list[int]:
            return [len(self.answer_ids(r)) for r in records if r.answer is not None]

        return TokenCounts.of(lengths(sample), lengths(outliers))


def _has_calls(turn: Record) -> bool:
    if turn.answer_fields.get("tool_calls"):
        return True
    return are_valid(reference_calls(split_thought(turn.raw_answer).answer))
