"""Turns records into tokenized examples: it selects their turns, and fits them to length limits."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace

from megadistill.config.data import DataConfig, TurnChoice
from megadistill.config.rows import TeacherPrompt
from megadistill.data.images.store import images_in
from megadistill.data.records import TURN, Record, trainable_turns, uses_all_turns
from megadistill.data.shortening import without_lost_turns
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.direct_answers import DIRECT
from megadistill.data.tokens.encoding import Encoder, Encoding, num_common
from megadistill.data.tokens.native_form import check_tags, in_native_form
from megadistill.data.tokens.prefills import with_prefill
from megadistill.data.tokens.targets import Chat, Span, first_target
from megadistill.data.tokens.template import CALLS, REASONING, ChatTemplate, Turns, parts_in
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.types import ChatOptions, Int32Array

PROMPT_TOO_LONG = "the prompt is longer than data.max_prompt_tokens"
ANSWER_TOO_LONG = "the prompt and its answer are too long together"
MASKED = "every answer is masked or labeled as bad"
CALL_OMITTED = "the chat template cannot render tool calls"
NO_ANSWER = "the record has no answer"
UNUSABLE = "the chat template or the tokenizer rejects the record"
"""The reasons for which an example is dropped."""

MAX_CHARS_PER_TOKEN = 64
"""A text with more characters than this per allowed token is too long without being tokenized,
which would take about a hundred times its size in memory.
"""
BATCH_CHARS = 4 << 20
BATCH_RECORDS = 4096
"""The most rendered text and the most records that are tokenized at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """How the records of one pool become examples."""

    data: DataConfig
    turns: TurnChoice | None
    needs_answers: bool
    """Whether answers are trained on, so that a prompt without one is of no use."""
    max_answered: float | None
    """Token limit for a prompt plus its answer. If None, answers are not tokenized."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingExample:
    """One turn of a conversation that the model is trained to write."""

    record: Record
    """The record whose prompt is the turn's history, shortened if necessary."""
    options: ChatOptions
    prompt_ids: Int32Array
    """The history and the generation prompt."""
    answered_ids: Int32Array | None = None
    """The history and the answer, if answers are tokenized."""
    spans: tuple[Span, ...] = ()
    """The trained parts of `answered_ids`."""
    given_prompts: Mapping[str, TeacherPrompt] = field(default_factory=dict)
    """The record's `teacher_prompts` before any shortening, which stored fingerprints cover."""


@dataclass(slots=True, kw_only=True)
class RecordExamples:
    """One record's examples, with the reasons for any that were dropped or changed."""

    record: Record
    examples: list[TrainingExample] = field(default_factory=list)
    dropped: list[str] = field(default_factory=list)
    """The reason for each example that was dropped."""
    error: UnreadableTextError | None = None
    ignored: set[str] = field(default_factory=set)
    """The parts of the record that the chat template leaves out."""
    is_shortened: bool = False
    """Whether the oldest turns were removed from a prompt."""
    leaves_prompt: bool = False
    """Whether an answer's rendering does not begin with the generation prompt, or has a thought
    although that prompt turns thinking off.
    """


def read_examples(
    records: Iterable[Record], template: ChatTemplate, settings: Settings
) -> Iterator[RecordExamples]:
    """Yield the outcome of each record, in order."""
    remaining = iter(records)
    batch, encoder = _render_batch(remaining, template, settings)
    with ThreadPoolExecutor(1) as thread:
        while batch:
            # The tokenizer releases the GIL, so the next batch is rendered in the meantime.
            tokenized = thread.submit(encoder.flush)
            next_batch, encoder = _render_batch(remaining, template, settings)
            tokenized.result()
            yield from (conversation.finish() for conversation in batch)
            batch = next_batch


def _render_batch(
    records: Iterator[Record], template: ChatTemplate, settings: Settings
) -> tuple[list[_Conversation], Encoder]:
    """Render the next records, and return them with the encoder in which their texts wait."""
    batch: list[_Conversation] = []
    encoder = Encoder(template)
    num_chars = 0
    for record in records:
        batch.append(_Conversation(record, template, encoder, settings))
        with suppress(UnreadableTextError):  # `finish` meets the same error, and reports it.
            num_chars += batch[-1].submit()
        if num_chars >= BATCH_CHARS or len(batch) >= BATCH_RECORDS:
            break
    return batch, encoder


def merge_turns(examples: Sequence[TrainingExample]) -> list[TrainingExample]:
    """Merge each turn into a later one whose tokens begin with its own, so both train in one pass.

    A template that rewrites earlier turns, such as by removing their thoughts, leaves them apart.
    """
    merged: list[TrainingExample] = []
    for example in reversed(examples):
        ids = example.answered_ids
        later = merged[-1] if merged else None
        if (
            ids is not None
            and later is not None
            and later.answered_ids is not None
            and num_common(ids, later.answered_ids[: later.spans[0].start]) == len(ids)
        ):
            merged[-1] = replace(later, spans=example.spans + later.spans)
        else:
            merged.append(example)
    return merged[::-1]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Rendering:
    """The texts of one turn. One that is far too long has no encoding."""

    prompt: Encoding | None
    context: Encoding | None = None
    whole: Encoding | None = None
    num_chars: int = 0
    is_direct: bool = False
    """Whether `data.keep_thinking` changed the text before the answer."""
    has_second_thought: bool = False
    """Whether the answer begins with a thought after the prompt's empty one."""


class _Conversation:
    """One record on its way to examples. `submit` renders it, and `finish` uses the tokens."""

    def __init__(
        self, record: Record, template: ChatTemplate, encoder: Encoder, settings: Settings
    ) -> None:
        self._outcome = RecordExamples(record=record)
        self._template = template
        self._encoder = encoder
        self._settings = settings
        self._record = self._without_unsupported_calls(self._in_native_form(record))
        self._messages = self._record.conversation
        data = settings.data
        self._options = chat_options(
            self._record, data.enable_thinking, data.date, data.max_image_tokens
        )
        self._first = 1 if self._messages[0]["role"] == "system" else 0
        self._indices = [] if self._outcome.error else self._select_turns()
        self._chat: Chat | None = None
        self._inlines_reasoning = False
        self._submitted: dict[int, _Rendering] = {}

    def submit(self) -> int:
        """Queue the record's texts for batched tokenization, and return their length."""
        num_chars = 0
        for index in self._indices:
            self._submitted[index] = self._render(self._first, index)
            num_chars += self._submitted[index].num_chars
            if num_chars >= BATCH_CHARS:  # The turns of a very long conversation go one by one.
                break
        return num_chars

    def finish(self) -> RecordExamples:
        """Build the record's examples."""
        outcome = self._outcome
        try:
            for index in self._indices:
                self._add_example(index)
        except UnreadableTextError as error:
            outcome.error = error
        if outcome.error:
            return RecordExamples(record=outcome.record, dropped=[UNUSABLE], error=outcome.error)
        answers = self._indices if self._settings.needs_answers else []
        outcome.ignored |= self._template.ignored.intersection(
            parts_in(self._messages, answers, self._options)
        )
        if self._inlines_reasoning:
            outcome.ignored.discard(REASONING)
        return outcome

    def _in_native_form(self, record: Record) -> Record:
        """Undo what another chat template has rendered, or note in the outcome why that fails."""
        settings = self._settings
        if settings.data.is_lenient:
            return record
        uses_all = uses_all_turns(record, settings.turns, needs_answers=settings.needs_answers)
        try:
            return in_native_form(
                record,
                self._template,
                with_answer=settings.max_answered is not None,
                trains_earlier=uses_all and settings.needs_answers,
            )
        except UnreadableTextError as error:
            self._outcome.error = error
            return record

    def _without_unsupported_calls(self, record: Record) -> Record:
        """Cut a conversation before its first tool call if the template would omit the call."""
        if record.call_text is not None and CALLS in self._template.ignored:
            record = record.with_call_text()
        messages = record.conversation
        calls = [index for index, turn in enumerate(messages) if turn.get("tool_calls")]
        if not calls or CALLS not in self._template.ignored:
            return record
        self._outcome.ignored.add(CALLS)
        if calls[0] < len(record.messages):  # The final turn is cut off.
            record = replace(record, teacher_prompts={}, prefill="")
        return replace(record, prompt=messages[: max(calls[0], 1)], answer=None, answer_fields={})

    def _select_turns(self) -> list[int]:
        """List the positions in the conversation at which the model writes a turn."""
        record = self._record
        last = len(record.messages)
        settings = self._settings
        uses_all = uses_all_turns(record, settings.turns, needs_answers=settings.needs_answers)
        # `prepare` may already have written a record for each of the earlier turns.
        takes_earlier = uses_all and TURN not in record.id
        earlier = trainable_turns(record.messages) if takes_earlier else []
        if record.answer is None and self._settings.needs_answers:
            if record.masked or CALLS in self._outcome.ignored:
                self._outcome.dropped.append(MASKED if record.masked else CALL_OMITTED)
                return earlier
            if earlier:
                return earlier
        return [*earlier, last]

    def _add_example(self, index: int) -> None:
        outcome = self._outcome
        start = self._first
        rendering = self._submitted.pop(index, None) or self._render(start, index)
        if not self._fits(rendering.prompt):
            # The shortened conversation keeps its system message, and starts with a user turn.
            # It also keeps its images, without which the answer would be made up.
            end = next((i + 1 for i in range(index) if images_in(self._messages[i : i + 1])), index)
            starts = [i for i in range(start + 1, end) if self._messages[i]["role"] == "user"]
            first_fit = bisect_left(
                starts, True, key=lambda i: self._fits(self._render(i, index).prompt)
            )
            if first_fit == len(starts):
                outcome.dropped.append(PROMPT_TOO_LONG)
                return
            start = starts[first_fit]
            rendering = self._render(start, index)
        assert rendering.prompt is not None
        record = (
            self._record if index == len(self._record.messages) else self._record.at_turn(index)
        )
        given = record.teacher_prompts
        if start != self._first:
            outcome.is_shortened = True
            record = self._shortened(record, start, index)
        if rendering.is_direct:
            record = replace(record, answer_fields={**record.answer_fields, DIRECT: True})
        prefill = self._prefill(index)
        example = TrainingExample(
            record=record,
            options=with_prefill(self._options, prefill) if prefill else self._options,
            prompt_ids=rendering.prompt.ids,
            given_prompts=given,
        )
        limit = self._settings.max_answered
        if limit is not None and record.answer is not None:
            if (
                rendering.context is None
                or rendering.whole is None
                or len(rendering.whole.ids) > limit
            ):
                outcome.dropped.append(ANSWER_TOO_LONG)
                return
            ids = rendering.whole.ids
            weight = record.answer_fields.get("weight", 1.0)
            first = first_target(rendering.context.ids, ids, self._template.tokenizer)
            span = Span(first, len(ids), weight)
            example = replace(example, answered_ids=ids, spans=(span,))
            if not (rendering.is_direct or prefill):
                outcome.leaves_prompt |= rendering.context is not rendering.prompt
            outcome.leaves_prompt |= rendering.has_second_thought
        outcome.examples.append(example)

    def _shortened(self, record: Record, start: int, index: int) -> Record:
        """Remove the turns before `start` from the student's prompt and from the teachers'."""
        lost = self._messages[self._first : start]
        kept = self._messages[start:index]
        shown = {
            name: without_lost_turns(prompt, lost, kept)
            for name, prompt in record.teacher_prompts.items()
        }
        return replace(record, prompt=self._messages[: self._first] + kept, teacher_prompts=shown)

    def _prefill(self, index: int) -> str:
        """Return the text that the turn at `index` starts with, which is only context."""
        return self._record.prefill if index == len(self._record.messages) else ""

    def _fits(self, prompt: Encoding | None) -> bool:
        return prompt is not None and len(prompt.ids) <= self._settings.data.max_prompt_tokens

    def _render(self, start: int, index: int) -> _Rendering:
        """Render the turn at `index`, with the system message and the history from `start`."""
        if self._chat is None:
            self._chat = Chat(self._template, self._messages, self._options)
        chat = self._chat
        history: Turns = chat.turns[: self._first] + chat.turns[start:index]
        text = chat.prompt(history)
        self._inlines_reasoning = self._template.inlines_reasoning(text)
        prefill = self._prefill(index)
        begun = self._template.with_prefill(text, prefill)
        prompt = self._submit(begun, self._settings.data.max_prompt_tokens)
        limit = self._settings.max_answered
        if prompt is None or limit is None or index == len(chat.turns):
            return _Rendering(prompt=prompt, num_chars=len(text))
        keep_thinking = self._settings.data.keeps_thinking and not prefill
        is_direct = False
        if keep_thinking:
            context, whole, is_direct = chat.answered_directly(history, index, text)
        else:
            context, whole = chat.answered(history, index, text, prefill)
        if not (self._settings.data.is_lenient or prefill):
            check_tags(chat.turns[index], whole[len(context) :])
        has_thought = whole.startswith("<think>", len(context))
        return _Rendering(
            prompt=prompt,
            context=prompt if context is text else self._submit(context, limit),
            whole=self._submit(whole, limit),
            num_chars=len(whole),
            is_direct=is_direct,
            has_second_thought=has_thought and self._template.repeats_thought(text),
        )

    def _submit(self, text: str, max_tokens: float) -> Encoding | None:
        return None if len(text) > max_tokens * MAX_CHARS_PER_TOKEN else self._encoder.submit(text)
