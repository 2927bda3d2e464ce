"""Renders conversations with a model's chat template, and finds out what the template supports."""

import json
import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jinja2

from megadistill.common.utils.signatures import signature_of
from megadistill.config.rows import Message, define_tool
from megadistill.data.images.store import images_in
from megadistill.data.tokens.channels import HEADER, channels_as_tags, channels_in
from megadistill.data.tokens.controls import (
    NONCE,
    Controls,
    UnreadableTextError,
    any_of,
    listed_stop_ids,
)
from megadistill.data.tokens.images import render_with_images, without_labels
from megadistill.data.tokens.prefills import prefill_of
from megadistill.data.tokens.template_date import on_date
from megadistill.types import ChatOptions

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SYSTEM = "system prompts"
REASONING = "the reasoning of answers"
INLINE_THOUGHT = "the <think> block of answers"
TOOLS = "tool definitions"
CALLS = "tool calls"
CALL_TEXT = "the text of turns that call tools"
RESULTS = "tool results"

Turns = list[dict[str, Any]]

_MARKER = "megadistill"
"""A word whose place in a rendered chat shows how the template treats the field that holds it."""
_USER: dict[str, Any] = {"role": "user", "content": "?"}
_ANSWER = {"role": "assistant", "content": "!"}
_RESULT = {"role": "tool", "name": "f", "content": "."}
_NO_OPTIONS = ChatOptions()
EMPTY_THOUGHT = re.compile(r"\A\s*<think>\s*</think>\s*")
"""Matches an empty thought at the start of an answer."""
_FINAL_THOUGHT = re.compile(r"<think>\s*(?:</think>\s*)?\Z")
"""Matches a thought that a generation prompt opens, or leaves empty."""
_RESULT_TAGS = re.compile(rf"(<[^<>\s]+>|\[\w+\])\s*{_MARKER}\s*(<[^<>\s]+>|\[/\w+\])")
_LEADING_THOUGHT = re.compile(r"\s*<think>(.*?)</think>\s*", re.DOTALL)


def template_of(tokenizer: PreTrainedTokenizerBase) -> ChatTemplate:
    """Return the chat template of a tokenizer, which is inspected only once."""
    return _template_of(tokenizer, str(tokenizer.chat_template))


@lru_cache(maxsize=8)
def _template_of(tokenizer: PreTrainedTokenizerBase, source: str) -> ChatTemplate:
    return ChatTemplate(tokenizer, source)


def render(
    messages: Sequence[Message],
    tokenizer: PreTrainedTokenizerBase,
    options: ChatOptions = _NO_OPTIONS,
    *,
    add_generation_prompt: bool = False,
) -> str:
    """Return the text of a conversation. Raises `UnreadableTextError` if the template rejects it.

    The text is for display. Tokenizing it would turn control tokens in users' text into real ones.
    """
    template = template_of(tokenizer)
    text = template.render(
        template.turns(messages),
        add_generation_prompt=add_generation_prompt,
        **template.arguments(options),
    )
    if add_generation_prompt:
        text = template.with_prefill(text, prefill_of(options))
    return template.controls.unescape(without_labels(text))


class ChatTemplate:
    """A tokenizer's chat template."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, source: str) -> None:
        self.tokenizer = tokenizer
        self._source = source
        # gpt-oss reads reasoning from `thinking`, and Gemma 4 from `reasoning`.
        self._reasoning_keys = [
            key for key in ("thinking", "reasoning") if re.search(rf"""[.'"]{key}\b""", source)
        ]
        self._needs_parts = False
        plain, parted = (
            self._try([_USER | {"content": text}]) for text in (_MARKER, _part(_MARKER))
        )
        self._needs_parts = _MARKER in parted and _MARKER not in plain  # As in SmolVLM's template.
        self._two_answers = self._try_plain([_USER, _ANSWER, _USER, _ANSWER])
        self.controls = Controls(tokenizer, self._two_answers)
        self._answered = self._try_plain([_USER, {"role": "assistant", "content": _MARKER}])
        self.omits_answers = bool(self._answered) and _MARKER not in self._answered
        self.channels = channels_in(self._answered)
        """The headers of a reply's messages, if it has any."""

    def render(self, turns: Turns, *, max_image_tokens: int | None = None, **arguments: Any) -> str:
        """Render the results of `turns` and `arguments`. Raises `UnreadableTextError`."""
        if images_in(turns):
            model = Path(self.tokenizer.name_or_path)
            render_parts = partial(self.render, **arguments)
            return render_with_images(render_parts, turns, model, max_image_tokens)
        if self._needs_parts:
            turns = [turn | {"content": _part(turn["content"])} for turn in turns]
        try:
            return str(self.tokenizer.apply_chat_template(turns, tokenize=False, **arguments))
        except (jinja2.TemplateError, TypeError) as error:  # Such as adding a dict to a string.
            raise UnreadableTextError(f"rejected by the chat template: {error}") from None

    def turns(self, messages: Sequence[Message]) -> Turns:
        """Escape messages, and put their reasoning and tool calls where this template looks."""
        turns: Turns = []
        for message in map(_with_thought_in_field, messages) if self.channels else messages:
            by_model = message["role"] in ("system", "assistant")
            turn = {
                key: value if key == "role" else self.controls.escape(value, by_model=by_model)
                for key, value in message.items()
                if key != "weight"
            }
            turns.append(self._with_reasoning_keys(turn))
        if any(len(turn.get("tool_calls") or ()) > 1 for turn in turns) and self._omits_later_calls:
            raise UnreadableTextError(
                "a turn has several tool calls, but the chat template renders only the first. Give "
                "each call its own turn, followed by its result."
            )
        if any("tool_calls" in turn for turn in turns) and self._adapt_calls is not None:
            return self._adapt_calls(turns)
        return turns

    def arguments(self, options: ChatOptions) -> dict[str, Any]:
        """Convert options to escaped keyword arguments of `apply_chat_template`."""
        if reserved := sorted(options.variables.keys() & self._reserved_variables):
            raise UnreadableTextError(f"chat_template_kwargs may not set {reserved[0]!r}")
        arguments: dict[str, Any] = self.controls.escape(dict(options.variables))
        if options.max_image_tokens:
            arguments["max_image_tokens"] = options.max_image_tokens
        if options.tools:
            arguments["tools"] = self.controls.escape([dict(tool) for tool in options.tools])
        if options.date is not None:
            source = self.tokenizer.get_chat_template(tools=arguments.get("tools"))
            arguments["chat_template"] = on_date(source, options.date)
        return arguments

    def answer_after(self, prompt: str, turn: dict[str, Any]) -> dict[str, Any]:
        """Return an answer's turn with its thought as the model writes it after `prompt`."""
        if turn.get("tool_calls") and self._omits_final_calls:
            turn = self._with_calls_as_text(turn)
        if self.answers_in_thought and not _closes_thought(prompt):
            return turn | {"content": _after_opening(turn)}
        if self.repeats_thought(prompt):
            return turn | {"content": EMPTY_THOUGHT.sub("", turn["content"])}
        reasoning = (turn.get("reasoning_content") or "").strip()
        if reasoning and self.inlines_reasoning(prompt) and "</think>" not in turn["content"]:
            return turn | {"content": f"<think>\n{reasoning}\n</think>\n{turn['content']}"}
        return turn

    def with_prefill(self, prompt: str, prefill: str) -> str:
        """Append the start of a response to a rendered generation prompt.

        `continue_final_message` would render it as a finished answer, before which templates such
        as Qwen3's insert an empty thought.
        """
        if not prefill:
            return prompt
        if self.channels:
            text = channels_as_tags(prefill) if HEADER.match(prefill) else prefill
            return prompt + self.channels.begun(self.controls.escape(text, by_model=True))
        if "<think>" in prefill:  # It replaces the template's own.
            prompt = _FINAL_THOUGHT.sub("", prompt)
        gap = "" if prefill[0].isspace() else self._answer_gap
        return prompt + gap + str(self.controls.escape(prefill, by_model=True))

    @cached_property
    def _answer_gap(self) -> str:
        """The whitespace between the generation prompt and an answer, such as Mistral's space."""
        prompt = self._try([_USER], add_generation_prompt=True)
        answered = self._try([_USER, {"role": "assistant", "content": _MARKER}])
        gap = answered.partition(_MARKER)[0].removeprefix(prompt)
        return gap if gap.isspace() else ""

    @cached_property
    def answers_in_thought(self) -> bool:
        """Whether the last answer is rendered inside an open thought, as by Nemotron Nano 2."""
        before, shown, after = self._answered.partition(_MARKER)
        return bool(shown) and before.rstrip().endswith("<think>") and "</think>" not in after

    def inlines_reasoning(self, prompt: str) -> bool:
        """Return whether `answer_after` moves an answer's reasoning field into its text."""
        return self._reads_only_inline_thoughts and not _closes_thought(prompt)

    def repeats_thought(self, prompt: str) -> bool:
        """Return whether a thought in an answer's text would follow an empty one in `prompt`."""
        return _closes_thought(prompt) and self._reads_only_inline_thoughts

    @cached_property
    def _reads_only_inline_thoughts(self) -> bool:
        """Whether the model thinks, but its template has no reasoning field, as with SmolLM3."""
        # `ignored` cannot tell, since a template may read the field only with thinking on.
        has_field = self._reasoning_keys or "reasoning_content" in self._source
        return "<think>" in self._source and not has_field and INLINE_THOUGHT not in self.ignored

    @cached_property
    def reads_reasoning(self) -> bool:
        """Whether an answer's reasoning field is rendered, by the template or by `answer_after`."""
        reasoned = self._with_reasoning_keys({**_ANSWER, "reasoning_content": _MARKER})
        is_rendered = _MARKER in self._try([_USER, reasoned], enable_thinking=True)
        return is_rendered or self._reads_only_inline_thoughts

    @cached_property
    def adds_second_thought(self) -> bool:
        """Whether the template puts an empty thought before one in an answer's text."""
        answer = {**_ANSWER, "content": f"<think>{_MARKER}</think>!"}
        text = self._try([_USER, answer], enable_thinking=True)
        return _closes_thought(text.partition(f"<think>{_MARKER}")[0])

    @cached_property
    def mentions_thoughts(self) -> bool:
        """Whether the template can treat an answer as one without a thought."""
        return bool(self.channels or re.search("think|thought", self._source, re.IGNORECASE))

    def knows(self, marker: str) -> bool:
        """Return whether a thought that starts with this marker is rendered as the model's own."""
        if self.channels:
            return marker == "<think>" or marker in self._source
        return marker in self._source or marker in self._added_tokens

    @cached_property
    def _added_tokens(self) -> set[str]:
        return {token.content for token in self.controls.added.values()}

    @cached_property
    def direct_opening(self) -> str:
        """The prefix of an answer that has no thought, such as a channel header."""
        prompt = self._try([_USER], add_generation_prompt=True)
        before = self._try([_USER, {"role": "assistant", "content": _MARKER}]).partition(_MARKER)[0]
        is_chosen = before.startswith(prompt) and REASONING not in self.ignored
        return before.removeprefix(prompt).rstrip() if is_chosen else ""

    @cached_property
    def empty_thought(self) -> str:
        """The empty thought with which the generation prompt ends if thinking is off, if any."""
        on, off = (
            self._try([_USER], add_generation_prompt=True, enable_thinking=thinks)
            for thinks in (True, False)
        )
        match = _FINAL_THOUGHT.search(off)
        return match[0] if match and not _FINAL_THOUGHT.search(on) else ""

    @cached_property
    def tool_prompt(self) -> str:
        """A rendered question with a tool, which has the template's instructions for calls."""
        return self._try([_USER], tools=[sample_tool("f")])

    @cached_property
    def sample_call(self) -> str:
        """The text that follows a question if it is answered with a call."""
        chat = (self._adapt_calls or list)([_USER | {"content": _MARKER}, _call("f")])
        return self._try(chat, tools=[sample_tool("f")]).rpartition(_MARKER)[2]

    @cached_property
    def result_tags(self) -> tuple[str, str] | None:
        """The tags that the template puts right before and after a tool result, if it has any."""
        chat = (self._adapt_calls or list)([_USER, _call("f"), _RESULT | {"content": _MARKER}])
        match = _RESULT_TAGS.search(self._try(chat, tools=[sample_tool("f")]))
        return (match[1], match[2]) if match else None

    @cached_property
    def omits_results_without_call(self) -> bool:
        """Whether only a result that follows `tool_calls` is rendered, as by Gemma 4's template."""
        text = self._try([_USER, _ANSWER, _RESULT | {"content": _MARKER}])
        return bool(text) and _MARKER not in text and RESULTS not in self.ignored

    @cached_property
    def renders_parallel_calls(self) -> bool:
        """Whether a turn may have several calls."""
        chat = (self._adapt_calls or list)([_USER, _two_calls(), _RESULT, _RESULT])
        return _MARKER in self._try(chat, tools=[sample_tool("f")])

    @cached_property
    def ending(self) -> tuple[str, str]:
        """The text after an answer, split into the end of the turn and what follows it.

        A turn ends with the EOS token if every turn has one, and otherwise with its first control
        token. The first part is empty if no control token follows an answer.
        """
        tail = self._answered.partition(_MARKER)[2]
        before, eos, rest = tail.partition(self.tokenizer.eos_token or _MARKER)
        if eos and self._two_answers.count(before + eos) > 1:
            return before + eos, rest
        match = self.controls.pattern.search(tail)
        end = match.end() if match else 0
        return tail[:end], tail[end:]

    def stop_after(self, turn: Message) -> str:
        """Return the stop token that ends this turn by opening the next, or "" if there is none.

        GLM's turns have no end of their own. It stops at `<|user|>`, or at `<|observation|>`.
        """
        return self._opening_stops[bool(turn.get("tool_calls"))]

    @cached_property
    def _opening_stops(self) -> tuple[str, str]:
        """The results of `stop_after` for an answer and for a call."""
        stop_ids = listed_stop_ids(self.tokenizer)
        stops = any_of(text for i, text in self.controls.by_id.items() if i in stop_ids)

        def find(turn: dict[str, Any], reply: dict[str, Any]) -> str:
            ended = self._try([_USER, turn]).rstrip()
            rest = self._try([_USER, turn, reply]).removeprefix(ended)
            match = stops.match(rest.lstrip())
            return match[0] if match else ""

        return find(_ANSWER, _USER), find(_call("f"), _RESULT)

    @cached_property
    def segment_start(self) -> re.Pattern[str]:
        """Matches the turn markers before which a text can be cut without changing its tokens."""
        added = self.controls.added.values()
        return any_of(
            token.content
            for token in added
            if self.tokenizer.is_fast
            and token.content in self.controls.markers
            and not (token.lstrip or token.normalized or token.single_word)
            and sum(token.content in other.content for other in added) == 1
        )

    @cached_property
    def content_tokens(self) -> dict[int, str]:
        """The special tokens that are part of an answer if a model writes them, by ID.

        They are those that neither this template nor the end of a sequence uses, such as the class
        labels that a fine-tuning script added as special tokens.
        """
        return {
            token_id: text
            for token_id, text in self.controls.by_id.items()
            if text not in self._source and self.controls.escape(text, by_model=True) == text
        }

    @cached_property
    def ignored(self) -> frozenset[str]:
        """The parts of a conversation that this template leaves out or cannot render."""
        adapt = self._adapt_calls or list
        reasoned = self._with_reasoning_keys({**_ANSWER, "reasoning_content": _MARKER})
        thought = {"role": "assistant", "content": f"<think>\n{_MARKER}\n</think>\n\n!"}
        result = {"role": "tool", "name": "f", "content": _MARKER}
        tools = [sample_tool("f")]
        rendered = {
            SYSTEM: self._try([{"role": "system", "content": _MARKER}, _USER, _ANSWER]),
            REASONING: self._try([_USER, reasoned]),
            INLINE_THOUGHT: self._try([_USER, thought]),
            TOOLS: self._try([_USER], tools=[sample_tool(_MARKER)]),
            CALLS: "" if self._adapt_calls is None else _MARKER,
            CALL_TEXT: self._try(adapt([_USER, _call("f", text=_MARKER)]), tools=tools),
            RESULTS: self._try(adapt([_USER, _call("f"), result]), tools=tools),
        }
        return frozenset(part for part, text in rendered.items() if _MARKER not in text)

    @cached_property
    def _adapt_calls(self) -> Callable[[Turns], Turns] | None:
        """The conversion after which the template renders tool calls, or None if none does."""
        chat = [_USER, _call(_MARKER), _RESULT]
        for adapt in (list, _with_json_arguments, _with_short_ids):
            for turns in (chat, chat[:2]):
                if _MARKER in self._try(adapt(turns), tools=[sample_tool("f")]):
                    return adapt
        return None

    @cached_property
    def _omits_later_calls(self) -> bool:
        """Whether only the first call of a turn is rendered, as by gpt-oss's template."""
        return self._omits_call([_USER, _two_calls(), _RESULT, _RESULT])

    @cached_property
    def _omits_final_calls(self) -> bool:
        """Whether calls are rendered only in earlier turns, as by Nemotron Nano 2's template."""
        return self._omits_call([_USER, _call(_MARKER)])

    def _omits_call(self, chat: Turns) -> bool:
        """Return whether a template that renders calls accepts a chat, but omits the marked one."""
        text = self._adapt_calls and self._try(self._adapt_calls(chat), tools=[sample_tool("f")])
        return bool(text and _MARKER not in text)

    def _with_calls_as_text(self, turn: dict[str, Any]) -> dict[str, Any]:
        """Append a turn's calls to its text, as the template renders them in an earlier turn."""
        stand_in = {"role": "assistant", "content": NONCE, "tool_calls": turn["tool_calls"]}
        rendered = self.render([_USER, stand_in, _RESULT]).partition(NONCE)[2]
        turn_end, _ = self.ending
        if not turn_end or turn_end not in rendered:
            raise UnreadableTextError("the chat template leaves out the calls of the last turn")
        calls = rendered.partition(turn_end)[0]
        fields = {key: value for key, value in turn.items() if key != "tool_calls"}
        return fields | {"content": (turn["content"] + calls).lstrip()}

    @cached_property
    def _reserved_variables(self) -> set[str]:
        parameters = signature_of(self.tokenizer.apply_chat_template).parameters
        return {*parameters, "messages", "conversations", "strftime_now", "max_image_tokens"} - {
            "documents"
        }

    def _with_reasoning_keys(self, turn: dict[str, Any]) -> dict[str, Any]:
        if "reasoning_content" not in turn:
            return turn
        return turn | dict.fromkeys(self._reasoning_keys, turn["reasoning_content"])

    def _try_plain(self, turns: Turns) -> str:
        """Render a chat with a system prompt if possible. A default one may mention any token."""
        return self._try([{"role": "system", "content": "."}, *turns]) or self._try(turns)

    def _try(self, turns: Turns, **arguments: Any) -> str:
        """Render a chat. The result is empty if there is no template, or it rejects the chat."""
        try:
            return self.render(turns, **arguments)
        except ValueError:
            return ""


def parts_in(
    conversation: Sequence[Message], answers: Sequence[int], options: ChatOptions
) -> Iterator[str]:
    """Yield the parts that a conversation has, in the terms of `ChatTemplate.ignored`.

    `answers` are the indices of the turns that are trained on. Other turns' thoughts do not count,
    because many templates remove them by design.
    """
    if options.tools:
        yield TOOLS
    for index, turn in enumerate(conversation):
        if turn["role"] in ("system", "tool"):
            yield SYSTEM if turn["role"] == "system" else RESULTS
        if turn.get("tool_calls") and turn["content"].strip():
            yield CALL_TEXT
        if index in answers and turn.get("reasoning_content"):
            yield REASONING
        if index in answers and "</think>" in turn["content"]:
            yield INLINE_THOUGHT


def sample_tool(name: str) -> dict[str, Any]:
    """Define a tool with one string parameter, `x`, to see how a template renders it."""
    return define_tool(name, ".", {"x": {"type": "string", "description": "."}})


def _part(content: Any) -> Any:
    """Convert a turn's text to a list of one content part."""
    return [{"type": "text", "text": content}] if isinstance(content, str) else content


def _closes_thought(prompt: str) -> bool:
    return prompt.rstrip().endswith("</think>")


def _with_thought_in_field(message: Message) -> Message:
    """Move the thought in an answer's text, between tags or after a header, to its own field."""
    if message["role"] != "assistant":
        return message
    text = message.get("content") or ""
    if HEADER.match(text):
        text = channels_as_tags(text)
    if not (match := _LEADING_THOUGHT.match(text)):
        return {**message, "content": text}
    reasoning = message.get("reasoning_content") or match[1].strip()
    fields = {"reasoning_content": reasoning} if reasoning else {}
    return {**message, "content": text[match.end() :], **fields}


def _after_opening(turn: Message) -> str:
    """Return what a model writes for this turn after a `<think>` that the template adds."""
    text: str = turn["content"].lstrip()
    if text.startswith("<think>") or "</think>" in text:
        return text.removeprefix("<think>").lstrip()
    return f"{(turn.get('reasoning_content') or '').strip()}\n</think>\n\n{text}"


def _call(name: str, text: str = "") -> dict[str, Any]:
    call = {"type": "function", "function": {"name": name, "arguments": {"x": "."}}}
    return {"role": "assistant", "content": text, "tool_calls": [call]}


def _two_calls() -> dict[str, Any]:
    turn = _call("f")
    turn["tool_calls"] += _call(_MARKER)["tool_calls"]
    return turn


def _with_json_arguments(turns: Turns) -> Turns:
    """Serialize the arguments of each call, as DeepSeek's templates expect."""

    def convert(call: dict[str, Any]) -> dict[str, Any]:
        arguments = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        return call | {"function": call["function"] | {"arguments": arguments}}

    return [
        turn | {"tool_calls": list(map(convert, turn["tool_calls"]))}
        if "tool_calls" in turn
        else turn
        for turn in turns
    ]


def _with_short_ids(turns: Turns) -> Turns:
    """Give each call and its result an ID of nine letters and digits, as Mistral requires."""
    converted: Turns = []
    unanswered: list[tuple[Any, str]] = []
    for index, turn in enumerate(turns):
        changes: dict[str, Any] = {}
        if "tool_calls" in turn:
            calls = turn["tool_calls"]
            unanswered = [
                (call.get("id"), _short_id(call.get("id"), index, number))
                for number, call in enumerate(calls)
            ]
            pairs = zip(calls, unanswered, strict=True)
            changes["tool_calls"] = [call | {"id": new_id} for call, (_, new_id) in pairs]
        elif turn["role"] == "tool" and unanswered:
            old_ids = [old_id for old_id, _ in unanswered]
            old_id = turn.get("tool_call_id")
            _, new_id = unanswered.pop(old_ids.index(old_id) if old_id in old_ids else 0)
            changes["tool_call_id"] = new_id
        converted.append(turn | changes)
    return converted


def _short_id(call_id: Any, turn: int, number: int) -> str:
    is_valid = isinstance(call_id, str) and len(call_id) == 9 and call_id.isalnum()
    return str(call_id) if is_valid else f"c{turn:05d}{number:03d}"
