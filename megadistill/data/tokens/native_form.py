"""Rewrites a chat as the model would write it, so that its chat template adds nothing twice.

Datasets often hold what some other template has already rendered: the tools in the system prompt,
calls, results and thoughts in tags, and the tokens that end turns. These move to the fields that
the template reads. What cannot be moved raises `UnreadableTextError`.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from megadistill.config.notices import warn_once
from megadistill.config.rows import Message, Tool
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows.rendered import without_end
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.direct_answers import leading_block
from megadistill.data.tokens.template import CALLS, TOOLS, ChatTemplate, Turns
from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.data.tokens.written_calls import (
    TAG,
    WrittenCalls,
    find_calls,
    split_definitions,
    unwrapped_results,
    without_notation,
)

_FIRST_TAG = re.compile(rf"\s*({TAG})")
_OFFER = re.compile(r"[{(]|tool|function", re.IGNORECASE)
_SKIP = "skip up to N such records with data.unusable=N"
_KEEP_OWN = "To train on the row's own wording, set `ignore: [tools]` in its source"
_CHECK = "Check the result with `megadistill data show`."


def in_native_form(
    record: Record, template: ChatTemplate, *, with_answer: bool, trains_earlier: bool
) -> Record:
    """Return the record in the form that the template expects. Raises `UnreadableTextError`.

    Without `with_answer`, the answer stays as it is, as a reference. `trains_earlier` says whether
    the assistant turns before it are trained on.
    """
    with_answer &= record.answer is not None and not record.prefill
    given = record.conversation if with_answer else record.messages
    turns = _without_end_tokens([dict(turn) for turn in given], template)
    trained = trainable_turns(turns) if trains_earlier else [len(record.messages)]
    turns, tools = _with_one_tool_list(turns, record.tools, template)
    if record.tools or any(map(_shows_tool_use, turns)):
        shift = len(given) - len(turns)
        converter = _CallConverter(turns, tools, template, is_structured=record.is_structured)
        turns = converter.converted({index - shift for index in trained})
    turns = [_with_one_thought(turn, _opening(turns), template) for turn in turns]
    if tools is record.tools and tuple(turns) == given:
        return record
    if with_answer:
        fields = turns.pop()
        del fields["role"]
        record = replace(record, answer=fields.pop("content"), answer_fields=fields)
    if tuple(turns) != record.messages:
        record = replace(record, prompt=tuple(turns), options=None)
    return replace(record, tools=tools)


def _shows_tool_use(turn: Message) -> bool:
    """Return whether a turn is a call, a result, or a system prompt that may offer tools."""
    if turn["role"] == "system":
        return _OFFER.search(turn["content"]) is not None
    return turn["role"] == "tool" or "tool_calls" in turn


def check_tags(answer: Message, target: str) -> None:
    """Raise `UnreadableTextError` if the template has added a tag that an answer starts with."""
    start = _FIRST_TAG.match(answer["content"])
    if start and target.count(start[1]) > str(answer).count(start[1]):
        raise UnreadableTextError(
            f"an answer starts with {start[1]}, which the chat template adds again. Remove that "
            f"tag, close it if it opens a thought, or {_SKIP}."
        )


def _without_end_tokens(turns: Turns, template: ChatTemplate) -> Turns:
    """Remove the tokens that end a chat's answers from all its turns, unless it is about them."""
    if not any(turn["content"].rstrip().endswith((">", "]")) for turn in turns):
        return turns
    own = [template.ending[0].strip(), template.tokenizer.eos_token or ""]
    bodies = [without_end(turn["content"], own) for turn in turns]
    endings = {
        turn["content"].removeprefix(body).strip()
        for turn, body in zip(turns, bodies, strict=True)
        if turn["role"] == "assistant" and (body or turn.get("tool_calls"))
    }
    text = "".join(bodies)
    # `</s>` also closes an element of HTML or SSML.
    endings = {end for end in endings if end not in text and end.replace("/", "") not in text}
    for turn, body in zip(turns, bodies, strict=True):
        if (ending := turn["content"].removeprefix(body).strip()) in endings:
            turn["content"] = body
            warn_once(
                f"Some answers end with {ending}, which is removed, since the chat template ends "
                "each turn. If an answer is about that token, put it in backticks."
            )
    return turns


def _with_one_tool_list(
    turns: Turns, tools: tuple[Tool, ...], template: ChatTemplate
) -> tuple[Turns, tuple[Tool, ...]]:
    """Leave it to the template to list the tools and to say how to call them, if it can."""
    if not tools:
        return turns, tools
    if template.ignored & {TOOLS, CALLS}:
        is_listed = any(_lists(turn["content"], tools) for turn in _opening(turns))
        return turns, () if is_listed else tools
    if turns[0]["role"] == "system":
        text, listed = split_definitions(turns[0]["content"])
        if listed or _asks_for_other_notation(turns, tools, template):
            names = {tool["function"]["name"] for tool in tools}
            tools = (*tools, *(tool for tool in listed if tool["function"]["name"] not in names))
            text = without_notation(text, template.tool_prompt)
            turns = [turns[0] | {"content": text}, *turns[1:]] if text else turns[1:]
            warn_once(
                "Some rows with tools also list them, or say how to write calls, in their system "
                "prompts. Those passages are removed, since the chat template has its own. "
                f"{_CHECK} {_KEEP_OWN}."
            )
    for turn in _opening(turns):
        if _lists(turn["content"], tools):
            raise UnreadableTextError(
                f"its {turn['role']} turn already describes the tools, which the chat template "
                f"would list again. Remove them from that turn. {_KEEP_OWN}."
            )
    return turns, tools


def _opening(turns: Turns) -> Turns:
    """Return the turns up to the first question, which is where datasets describe their tools."""
    return turns[: 2 if turns[0]["role"] == "system" else 1]


def _lists(text: str, tools: Sequence[Tool]) -> bool:
    """Return whether a text defines all tools, in any format. Their names alone do not count."""
    functions = [tool["function"] for tool in tools]
    if not all(function["name"] in text for function in functions):
        return False
    defined = {tool["function"]["name"] for tool in split_definitions(text)[1]}
    return all(one["name"] in defined or _describes(text, one) for one in functions)


def _describes(text: str, function: dict[str, Any]) -> bool:
    description = str(function.get("description") or "").strip()
    parameters = function.get("parameters")
    names = parameters.get("properties") or () if isinstance(parameters, dict) else ()
    return " " in description and all(str(part) in text for part in (description, *names))


def _asks_for_other_notation(turns: Turns, tools: Sequence[Tool], template: ChatTemplate) -> bool:
    """Return whether the system prompt names the tag of a notation other than the template's."""
    system = turns[0]["content"]
    if "<" not in system and "[" not in system:
        return False
    texts = [turn["content"] for turn in turns if turn["role"] == "assistant"]
    return any(
        one.marker and one.marker in system and not one.is_written_like(template.sample_call)
        for text in (system, *texts)
        if (one := find_calls(text, tools))
    )


class _CallConverter:
    """Moves the calls in a chat's text to `tool_calls`, and takes its results out of their tags."""

    def __init__(
        self, turns: Turns, tools: Sequence[Tool], template: ChatTemplate, *, is_structured: bool
    ) -> None:
        self._turns = turns
        self._template = template
        self._is_structured = is_structured
        self._prompt = "\n".join(turn["content"] for turn in _opening(turns))
        self._tools = tools
        self._renders_calls = CALLS not in template.ignored
        self._is_asked_by_template = bool(tools) and not template.ignored & {TOOLS, CALLS}
        self._has_results = any(turn["role"] == "tool" for turn in turns)

    def converted(self, trained: set[int]) -> Turns:
        """Return the chat, given the indices of the turns that are trained on."""
        turns: Turns = []
        caller: Message = {}
        for index, turn in enumerate(self._turns):
            if turn["role"] == "assistant":
                caller = self._with_calls(turn, index, is_trained=index in trained)
                turns.append(dict(caller))
            else:
                results = self._results(turn, caller)
                caller = caller if results[0]["role"] == "tool" else {}
                turns += results
        return turns

    def _with_calls(self, turn: dict[str, Any], index: int, *, is_trained: bool) -> Message:
        found = find_calls(turn["content"], self._tools)
        if "tool_calls" in turn:
            return self._without_repeated_calls(turn, found) if found else turn
        is_answered = any(map(self._is_result, self._turns[index + 1 : index + 2]))
        if found is None:
            if is_answered and self._is_asked_by_template and self._has_results:
                raise self._unreadable(turn["content"])
            return turn
        if not self._should_convert(found, is_answered=is_answered):
            return turn
        is_own = found.is_written_like(self._template.sample_call)
        fits = len(found.calls) == 1 or self._template.renders_parallel_calls
        if found.calls and (fits or not is_own):
            calls = [{"type": "function", "function": call.as_json()} for call in found.calls]
            return turn | {"content": found.before, "tool_calls": calls}
        if is_answered or (is_trained and not is_own):
            raise self._unreadable(found.written)
        if is_trained:  # A response that the model itself wrote may be flawed in this way.
            warn_once(
                "Some answers have a tool call in the model's own notation that is malformed, or "
                f"that text follows. They are trained as they are written. {_CHECK}"
            )
        return turn

    def _should_convert(self, found: WrittenCalls, *, is_answered: bool) -> bool:
        """Return whether these are calls, and the row's own prompt does not ask for this form."""
        if not self._renders_calls:
            return False
        names = [call.name for call in found.calls]
        if self._is_asked_by_template:
            if found.marker or is_answered:
                return True
            # A list in JSON is an ordinary structured answer, which `answer_form` decides on.
            is_data = self._is_structured or re.match(r"\[\s*\{", found.written)
            offered = {tool["function"]["name"] for tool in self._tools}
            return bool(names) and offered.issuperset(names) and (self._has_results or not is_data)
        if not found.marker or found.marker in self._prompt:
            return False
        is_offered = bool(names) and all(name in self._prompt for name in names)
        return is_offered or self._has_results or bool(self._tools)

    def _without_repeated_calls(self, turn: dict[str, Any], found: WrittenCalls) -> Message:
        given = {_comparable(ToolCall(**call["function"])) for call in turn["tool_calls"]}
        if not found.calls or not given.issuperset(map(_comparable, found.calls)):
            raise UnreadableTextError(
                f"a turn has calls in `tool_calls`, and {found.written[:80]!r} in its text, which "
                f"is not the same. Put all its calls in `tool_calls`, or {_SKIP}."
            )
        return turn | {"content": found.before}

    def _is_result(self, turn: Message) -> bool:
        """Return whether a turn is a result. Qwen's logs have them in tags in a user turn."""
        if turn["role"] != "user":
            return bool(turn["role"] == "tool")
        return unwrapped_results(turn["content"], None) is not None

    def _results(self, turn: dict[str, Any], caller: Message) -> Turns:
        """Return a turn, or the results in it without tags that the template adds or replaces."""
        has_calls = "tool_calls" in caller and self._renders_calls
        if not (turn["role"] == "tool" or (has_calls and self._is_result(turn))):
            return [turn]
        if not has_calls and self._template.omits_results_without_call:
            raise UnreadableTextError(
                "the chat template leaves out a tool result unless the turn before it has "
                "`tool_calls`. Give the row's tools in a `tools` field, so that the calls in its "
                f"text are converted, or {_SKIP}."
            )
        tags = self._template.result_tags
        texts = unwrapped_results(turn["content"], tags)
        if texts is None or not (has_calls or (tags and tags[0] in turn["content"])):
            return [turn]
        fields = turn if len(texts) == 1 else {}
        return [fields | {"role": "tool", "content": text} for text in texts]

    def _unreadable(self, text: str) -> UnreadableTextError:
        return UnreadableTextError(
            f"the tool call {text[:80]!r} cannot be converted to the chat template's form, because "
            "it is malformed, its notation is unknown, or text follows it. Put the call in "
            f"`tool_calls`, or {_SKIP}." + f" {_KEEP_OWN}." * self._is_asked_by_template
        )


def _comparable(call: ToolCall) -> str:
    return json.dumps(call.as_json(), sort_keys=True)


def _with_one_thought(
    turn: dict[str, Any], opening: Turns, template: ChatTemplate
) -> dict[str, Any]:
    """Give an answer one thought, in a place where the template shows it as the model's own."""
    if turn["role"] != "assistant":
        return turn
    text = turn["content"]
    field = turn.get("reasoning_content", "")
    block = leading_block(text)
    if block is None:
        # The prompt may have opened the thought, or its markers may be ordinary text.
        parts = split_thought(text) if field else None
        if not (parts and parts.thought and parts.thought.split() == field.split()):
            return turn
        return _with_thought(turn, field, parts.answer, template)
    is_kept = template.knows(block.marker) or any(
        block.marker in one["content"] for one in opening if one["role"] != "assistant"
    )
    if not field and is_kept and not (block.marker == "<think>" and template.adds_second_thought):
        return turn
    if field and block.thought and block.thought.split() != field.split():
        raise UnreadableTextError(
            "a turn has one thought in its text, and another in `reasoning_content`. Remove one of "
            f"them, or {_SKIP}."
        )
    return _with_thought(turn, field or block.thought, block.answer, template)


def _with_thought(
    turn: dict[str, Any], thought: str, answer: str, template: ChatTemplate
) -> dict[str, Any]:
    """Move the thought in a turn's text to its field, unless the template reads only the text."""
    fields = {key: value for key, value in turn.items() if key != "reasoning_content"}
    if template.reads_reasoning:
        return fields | {"content": answer} | ({"reasoning_content": thought} if thought else {})
    is_shown = not thought or bool(split_thought(turn["content"]).thought)
    return fields if is_shown else turn
