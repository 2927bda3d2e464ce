"""Derives from a chat template the joint: the tokens between one sampled turn and the next.

A joint consists of the end of the turn unless the model wrote it, the tool results or the user's
reply, and the generation prompt. Rendering the sampled turn again would change its spacing, its
tokenization or its thought. The reply is therefore rendered after a stand-in for that turn.
"""

import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from megadistill.config.rows import Message
from megadistill.data.tokens.controls import NONCE, Controls, UnreadableTextError, any_of
from megadistill.data.tokens.template import ChatTemplate, Turns, sample_tool, template_of
from megadistill.types import ChatOptions

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_TURN = f"turn{NONCE}"
"""The text of the stand-in turn, or the argument of each of its calls."""
_REPLY = f"reply{NONCE}"
_QUESTION = {"role": "user", "content": "?"}
_REPLIES: dict[str, tuple[Message, ChatOptions]] = {
    "user": ({"role": "user", "content": _REPLY}, ChatOptions()),
    "tool": (
        {"role": "tool", "name": "f", "content": _REPLY},
        ChatOptions(tools=(sample_tool("f"),)),
    ),
}
_REPLY_NAMES = {"user": "a user's reply", "tool": "a tool's result"}
_BRACKETED = re.compile(r"[^\w\s].+[^\w\s]")
_MARKER_HINT = re.compile(r"think|thought|reason|tool|[|\uff5c]", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class _End:
    """The control token at which a model hands over to a user or to its tools."""

    text: str
    token_id: int
    opens_reply: bool
    """Whether it is also the reply's header, as are Gemma 4's `<|tool_response>` and GLM's."""


class Joints:
    """The joints of one model."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, stop_ids: Collection[int] = ()) -> None:
        """Inspect the template, given the tokens at which the engine stops."""
        self._tokenizer = tokenizer
        self._template = template_of(tokenizer)
        self._controls = Controls(tokenizer, "", extra_ids=_marker_ids(self._template))
        self._ids = {text: token_id for token_id, text in self._controls.by_id.items()}
        answer_end = self._template.controls.pattern.findall(self._template.ending[0])[-1:]
        known = [text for text in (tokenizer.eos_token, *answer_end) if text in self._ids]
        stops = {*stop_ids, *(self._ids[text] for text in known)}
        self._ends: dict[str, _End] = {}
        self._problems: dict[str, str] = {}
        for role in _REPLIES:
            try:
                self._ends[role] = self._find_end(role, stops)
            except ValueError as error:
                self._problems[role] = str(error)
        # gpt-oss ends its earlier answers with the token that also ends a thought.
        stops |= {e.token_id for role, e in self._ends.items() if role == "tool" or not answer_end}
        self.stop_ids = tuple(sorted(stops))
        """The tokens that end a turn: the engine's, and the template's for answers and calls."""

    def check(self, role: str) -> None:
        """Raise `ValueError` if a reply by `role`, `user` or `tool`, cannot follow a turn."""
        if role in self._problems:
            raise ValueError(
                f"the chat template cannot continue a turn with {_REPLY_NAMES[role]} "
                f"({self._problems[role]})"
            )

    def after(self, last_id: int, reply: Sequence[Message], options: ChatOptions) -> list[int]:
        """Return the tokens from a turn whose last token is `last_id` up to the next turn.

        Every control token in them comes from the template. Raises `ValueError` if the template
        does not support such a reply.
        """
        role = "tool" if reply[0]["role"] == "tool" else "user"
        self.check(role)
        end = self._ends[role]
        tail = self._tail(self._exchange(reply, options), options)
        if end.text not in tail:
            # An option changed it: Llama's `builtin_tools` ends calls with `<|eom_id|>`.
            end = self._find_end(role, self.stop_ids, options)
        # The end token is always encoded, because it affects how the text after it is split.
        token_ids = self._encode(tail[tail.index(end.text) :])
        return token_ids[1:] if self._is_ended(last_id, end) else token_ids

    def _is_ended(self, last_id: int, end: _End) -> bool:
        """Return whether the model wrote `end`, or another stop token that can replace it."""
        headers = {other.token_id for other in self._ends.values() if other.opens_reply}
        is_equivalent = last_id in self.stop_ids and not headers & {last_id, end.token_id}
        return last_id == end.token_id or is_equivalent

    def _find_end(
        self, role: str, stop_ids: Collection[int], options: ChatOptions | None = None
    ) -> _End:
        reply, default_options = _REPLIES[role]
        options = options or default_options
        exchange = self._exchange([reply], options)
        tail = self._tail(exchange, options)
        gap, shown, _ = tail.partition(_REPLY)
        if not shown:
            raise ValueError("it leaves the reply out")
        controls = self._template.controls
        match = any_of(text for text, i in self._ids.items() if i in stop_ids).search(gap)
        if match is None:
            start = self._call_suffix_length(gap, options) if role == "tool" else 0
            match = next((m for m in controls.pattern.finditer(gap) if m.end() > start), None)
        if match is None:
            raise ValueError("no special token ends the model's turn")
        if not self._tail(exchange * 2, options).endswith(tail[match.start() :]):
            raise ValueError("it renders the reply differently after earlier turns")
        has_header = gap[match.end() :].lstrip().startswith(tuple(controls.markers))
        opens_reply = not has_header and match[0] != self._tokenizer.eos_token
        return _End(text=match[0], token_id=self._ids[match[0]], opens_reply=opens_reply)

    def _call_suffix_length(self, gap: str, options: ChatOptions) -> int:
        """Count the leading characters of `gap` that follow every call, not only the last one."""
        result, _ = _REPLIES["tool"]
        parts = self._render(self._exchange([result, result], options), options).split(_TURN)
        between_calls = "".join(parts[1:-1])
        return len(os.path.commonprefix([gap, between_calls]))  # noqa: RUF071 - not paths

    def _exchange(self, reply: Sequence[Message], options: ChatOptions) -> Turns:
        """Return a stand-in for the model's turn, followed by the escaped reply."""
        turns: Turns = [self._controls.escape(dict(message)) for message in reply]
        calls = []
        for number, result in enumerate(takewhile(lambda turn: turn["role"] == "tool", turns)):
            # Templates look up a result's name by its ID. A malformed call has no name.
            result["tool_call_id"] = f"call{number:05d}"
            result["name"] = result.get("name") or "unknown"
            function = {"name": result["name"], "arguments": {"x": _TURN}}
            calls.append({"id": result["tool_call_id"], "type": "function", "function": function})
        if not calls:
            return [{"role": "assistant", "content": _TURN}, *turns]
        stand_in: dict[str, Any] = {"role": "assistant", "content": "", "tool_calls": calls}
        if len(calls) > 1:
            try:
                self._render([stand_in, *turns], options)
            except UnreadableTextError:  # Llama 3 renders one call per turn, but several results.
                stand_in["tool_calls"] = calls[:1]
        return [stand_in, *turns]

    def _render(self, exchange: Turns, options: ChatOptions) -> str:
        template = self._template
        turns = template.turns([_QUESTION, *exchange])
        return template.render(turns, add_generation_prompt=True, **template.arguments(options))

    def _tail(self, exchange: Turns, options: ChatOptions) -> str:
        """Render what follows the text or the last argument of the stand-in."""
        _, shown, tail = self._render(exchange, options).rpartition(_TURN)
        if not shown:
            raise UnreadableTextError("it leaves out the model's answer or call")
        return tail

    def _encode(self, text: str) -> list[int]:
        controls = self._controls
        text = text.encode(errors="backslashreplace").decode()  # Tokenizers reject surrogates.
        if NONCE not in text:
            token_ids: list[int] = self._tokenizer.encode(text, add_special_tokens=False)
            # Unicode normalization can turn a look-alike into a control token.
            if sum(i in controls.by_id for i in token_ids) == len(controls.pattern.findall(text)):
                return token_ids
        if self._tokenizer.is_fast:
            with suppress(UnreadableTextError):
                return controls.encode_escaped(text)
        # The vocabulary itself has a marker of the reply, so it can only be spelled in parts.
        token_ids = []
        for index, part in enumerate(re.split(f"({controls.pattern.pattern})", text)):
            token_ids += [self._ids[part]] if index % 2 else self._spell(controls.unescape(part))
        return token_ids

    def _spell(self, text: str) -> list[int]:
        """Tokenize text in pieces that are short enough not to contain a control token."""
        token_ids: list[int] = self._tokenizer.encode(text, add_special_tokens=False)
        if self._controls.by_id.keys().isdisjoint(token_ids):
            return token_ids
        middle = len(text) // 2
        return self._spell(text[:middle]) + self._spell(text[middle:]) if middle else []


def _marker_ids(template: ChatTemplate) -> set[int]:
    """Return the added tokens that give a chat its structure, whether or not they are special.

    Those that are ordinary text, such as Gemma's HTML tags and runs of whitespace, are left out.
    """
    tokenizer = template.tokenizer
    source = str(tokenizer.chat_template)
    # SmolLM2 calls `<|endoftext|>` its unknown token, but never encodes other text as that.
    vocabulary = tokenizer.backend_tokenizer.model if tokenizer.is_fast else tokenizer
    unknown = getattr(vocabulary, "unk_token", tokenizer.unk_token)
    return template.controls.by_id.keys() | {
        token_id
        for token_id, token in template.controls.added.items()
        if token.content != unknown
        and _BRACKETED.fullmatch(token.content)
        and (token.special or token.content in source or _MARKER_HINT.search(token.content))
    }
