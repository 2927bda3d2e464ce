"""Locates the tokens to train on inside a conversation that the chat template rendered whole.

An assistant turn is rendered as the last turn of its conversation, which is how the model sees it
while writing it. Its target starts where the generation prompt ends, and includes the token that
ends the turn.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from megadistill.config.rows import Message
from megadistill.data.records import Record
from megadistill.data.tokens.channels import HEADER, channels_as_tags
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.direct_answers import (
    CLOSING,
    DIRECT,
    direct_text,
    leading_block,
    thinking_off,
)
from megadistill.data.tokens.encoding import Encoder, num_common
from megadistill.data.tokens.prefills import continuation, prefill_of
from megadistill.data.tokens.template import CALLS, EMPTY_THOUGHT, ChatTemplate, Turns, template_of
from megadistill.data.tokens.tokenizer import end_token
from megadistill.types import ChatOptions, Int32Array, Prompt, Target

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_PLACE = "megadistill-answer"
"""A word that shows where a template renders an answer's text."""
STAND_IN = {"role": "user", "content": "?"}
"""The question before the answer of a prompt that has only token IDs."""


@dataclass(frozen=True, slots=True)
class Span:
    """The tokens from `start` up to `end` that belong to one trained turn."""

    start: int
    end: int
    weight: float


class Chat:
    """A conversation that is ready to be rendered up to any of its turns."""

    def __init__(
        self, template: ChatTemplate, messages: Sequence[Message], options: ChatOptions
    ) -> None:
        """Raise `UnreadableTextError` if the options are not valid."""
        self._template = template
        self._messages = messages
        self._options = options
        self.turns = template.turns(messages)
        self._arguments = template.arguments(options)

    def prompt(self, history: Turns) -> str:
        """Render some of `turns`, followed by the generation prompt."""
        return self._render(history, add_generation_prompt=True)

    def answered(
        self, history: Turns, index: int, prompt: str, prefill: str = ""
    ) -> tuple[str, str]:
        """Render `history` and the answer at `index`, given the rendered `prompt`.

        Returns the text before the answer, and the whole text up to the end of the answer's turn.
        The answer continues `prefill`, which is not part of `prompt`.
        """
        if self._template.omits_answers:
            raise UnreadableTextError("the chat template leaves out the text of answers")
        if prefill:
            return self._continued(history, index, prompt, prefill)
        answer = self._template.answer_after(prompt, self.turns[index])
        whole = self._through_turn_end(self._render([*history, answer]), answer)
        if whole.startswith(prompt):
            return prompt, whole
        return whole[: self._answer_start(history, prompt, whole)], whole

    def answered_directly(self, history: Turns, index: int, prompt: str) -> tuple[str, str, bool]:
        """Do what `answered` does, but so that the answer does not teach skipping a thought.

        Also returns whether that changed the text before the answer. It does not if the model's own
        thought is rendered, or if the template does not ask for one.
        """
        template = self._template
        if not template.mentions_thoughts:
            return *self.answered(history, index, prompt), False
        text = direct_text(self._messages[index])
        direct = copy(self)
        direct.turns = [self.turns[index]]
        if text is not None:
            direct.turns[0] = direct.turns[0] | {
                "content": template.controls.escape(text, by_model=True)
            }
        else:
            context, whole = self.answered(history, index, prompt)
            if self._shows_own_thought(self.turns[index], whole[len(context) :]):
                return context, whole, False
        direct._arguments = template.arguments(thinking_off(self._options))
        with suppress(UnreadableTextError):  # A template may refuse to turn thinking off.
            is_off = direct._arguments == self._arguments
            if not is_off and (direct_prompt := direct.prompt(history)) != prompt:
                return *direct.answered(history, 0, direct_prompt), True
        context, whole = self.answered(history, index, prompt)
        before, target = self._after_empty_thought(prompt, context, whole[len(context) :])
        return (context, whole, False) if before == context else (before, before + target, True)

    def _shows_own_thought(self, answer: Message, target: str) -> bool:
        """Return whether the template kept an answer's thought, in markers that the model uses."""
        thought = (answer.get("reasoning_content") or "").strip()
        if not thought and (block := leading_block(answer["content"])):
            if not self._template.knows(block.marker):
                return False
            thought = block.thought
        return thought.partition("\n")[0].strip() in target

    def _after_empty_thought(self, prompt: str, context: str, target: str) -> tuple[str, str]:
        """Put whatever skips the thought before the target, where thinking cannot be turned off."""
        template = self._template
        if closing := CLOSING.match(target):
            return context + closing[0], target[closing.end() :]
        if prompt.rstrip().endswith("</think>"):
            return context, target
        if prompt.rstrip().endswith("<think>"):  # The template did not close it, as with OLMo 3.
            return f"{prompt}\n</think>\n\n", EMPTY_THOUGHT.sub("", target)
        if (opening := template.direct_opening) and target.startswith(opening):
            return context + opening, target.removeprefix(opening)
        if template.channels:  # The header of a call names the tool, so it must be trained.
            return context + template.channels.empty_thought, target
        return context + template.empty_thought, target  # SmolLM3's `/think` overrides the switch.

    def _continued(self, history: Turns, index: int, prompt: str, prefill: str) -> tuple[str, str]:
        """Put an answer after the text that a rollout continues. The template only ends it."""
        message = self._messages[index]
        (answer,) = self._template.turns([{**message, "content": _PLACE, "reasoning_content": ""}])
        answer = self._template.answer_after(prompt, answer)
        whole = self._through_turn_end(self._render([*history, answer]), answer)
        _, is_shown, ending = whole.rpartition(_PLACE)
        if not is_shown:
            raise UnreadableTextError("the chat template cannot put a tool call after a prefill")
        if self._template.channels and HEADER.match(prefill):
            prefill = channels_as_tags(prefill)
        opens_thought = prompt.rstrip().endswith("<think>")
        given, written = continuation(prefill, message, prompt_opens_thought=opens_thought)
        context = self._template.with_prefill(prompt, given)
        return context, self._template.with_prefill(prompt, given + written) + ending

    def _render(self, turns: Turns, *, add_generation_prompt: bool = False) -> str:
        return self._template.render(
            turns, add_generation_prompt=add_generation_prompt, **self._arguments
        )

    def _through_turn_end(self, text: str, answer: Message) -> str:
        """Cut off what follows the last turn, such as a line break or Phi's end of text."""
        turn_end, rest = self._template.ending
        text = text.removesuffix(rest)
        if not turn_end:  # The template leaves it to a stop token to end the turn.
            return text + (self._template.stop_after(answer) or end_token(self._template.tokenizer))
        return text if text.endswith(turn_end) else text.rstrip()

    def _answer_start(self, history: Turns, prompt: str, whole: str) -> int:
        """Find the answer in a rendering that does not begin with the generation prompt."""
        header = prompt[_num_shared(prompt, self._render(history)) :]
        shared = _num_shared(prompt, whole)
        # The first character that depends on the answer. Two stand-ins rule out a chance match.
        others = [self._render([*history, {"role": "assistant", "content": c}]) for c in "ab"]
        content = _num_shared(whole, *others)
        if shared >= len(prompt) - len(header):
            # The prompt opens or closes a thought, and this answer does otherwise.
            return min(shared, content)
        # The history is rendered differently once it is answered, as by Mistral's templates.
        position = whole.rfind(header, shared, content + len(header)) if header else -1
        return content if position < 0 else position + len(header)


def _num_shared(*texts: str) -> int:
    """Count the leading characters that all texts have in common."""
    return len(os.path.commonprefix(texts))  # noqa: RUF071 - these are not paths


def first_target(context: Int32Array, whole: Int32Array, tokenizer: PreTrainedTokenizerBase) -> int:
    """Return the index of an answer's first token, given the tokens of the text before it.

    A token that spans the boundary belongs to the answer. Raises `UnreadableTextError`.
    """
    start = num_common(context, whole)
    if start < len(context):  # The end of the context is split differently when text follows it.
        rest = "".join(tokenizer.convert_ids_to_tokens(context[start:].tolist()))
        for piece in tokenizer.convert_ids_to_tokens(whole[start : start + len(rest)].tolist()):
            if not rest.startswith(piece):
                break
            rest = rest.removeprefix(piece)
            start += 1
    if not 0 < start < len(whole):
        raise UnreadableTextError("the chat template does not render the answer after its prompt")
    return start


def target_of(token_ids: Int32Array, spans: Sequence[Span]) -> Target:
    """Build the target that covers `spans`, which are in order and end with the sequence."""
    weights = np.zeros(len(token_ids))
    for span in spans:
        weights[span.start : span.end] = span.weight
    first = spans[0].start
    return Target(
        token_ids=tuple(token_ids[first:].tolist()), weights=tuple(weights[first:].tolist())
    )


def with_target(prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> Prompt:
    """Return the prompt with its `target`, and with the `token_ids` that precede the target.

    Together they are the template's rendering of the conversation. These `token_ids` can differ
    from those for sampling, for example if thinking is off and the answer has a thought. Raises
    `ValueError` if there is no answer, or the template cannot render it.
    """
    if prompt.target is not None:
        return prompt
    if prompt.answer is None:
        raise missing_answer(prompt.pool, prompt.id)
    template = template_of(tokenizer)
    answer = {"role": "assistant", "content": prompt.answer, **prompt.answer_fields}
    encoder = Encoder(template)
    try:
        if answer.get("tool_calls") and CALLS in template.ignored:
            raise UnreadableTextError("the answer is a tool call, which the chat template omits")
        chat = Chat(template, [*(prompt.messages or [STAND_IN]), answer], prompt.chat)
        history = chat.turns[:-1]
        text = chat.prompt(history)
        if answer.get(DIRECT):
            texts = chat.answered_directly(history, -1, text)[:2]
        else:
            texts = chat.answered(history, -1, text, prefill_of(prompt.chat))
        context, whole = map(encoder.submit, texts)
        start = first_target(context.ids, whole.ids, tokenizer)
    except UnreadableTextError as error:
        raise UnreadableTextError(f"{describe(prompt.pool, prompt.id)}: {error}") from None
    # A program may have rendered the prompt itself, with options that `prompt.chat` lacks.
    if num_common(np.asarray(prompt.token_ids), whole.ids[:-1]) == len(prompt.token_ids):
        start = max(start, len(prompt.token_ids))
    span = Span(start, len(whole.ids), prompt.answer_fields.get("weight", 1.0))
    token_ids = tuple(whole.ids[:start].tolist()) if prompt.messages else prompt.token_ids
    return replace(prompt, token_ids=token_ids, target=target_of(whole.ids, [span]))


def record_target(
    record: Record, tokenizer: PreTrainedTokenizerBase, options: ChatOptions
) -> Prompt:
    """Render a record that has an answer, as `with_target` renders a prompt."""
    prompt = Prompt(
        id=record.id,
        pool="",
        messages=record.messages,
        token_ids=(),
        answer=record.answer,
        answer_fields=record.answer_fields,
        chat=options,
    )
    return with_target(prompt, tokenizer)


def answered_ids(
    prompt: Prompt, tokenizer: PreTrainedTokenizerBase
) -> tuple[Prompt, tuple[int, ...]]:
    """Return the result of `with_target` and its target's token IDs."""
    prompt = with_target(prompt, tokenizer)
    assert prompt.target is not None
    return prompt, prompt.target.token_ids


def describe(pool: str, record_id: str) -> str:
    """Name a record at the start of an error message."""
    return f"data.pools.{pool}: record {record_id!r}" if pool else f"record {record_id!r}"


def missing_answer(pool: str, record_id: str) -> ValueError:
    """Build the error for a record that has no answer to train on."""
    return ValueError(
        f"{describe(pool, record_id)} has no answer, which this run trains on. Set "
        "`answer` in its source, remove the record, or skip up to N such records with "
        "data.unusable=N."
    )
