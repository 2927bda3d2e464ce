"""Loads tokenizers and converts chats and text to token IDs.

Control tokens, such as end-of-turn, may come only from the chat template. Text in a prompt or an
answer that looks like a control token is tokenized as ordinary text.
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jinja2

from megadistill.config.rows import Message
from megadistill.data.tokenizer_files import check_ids
from megadistill.resolve import resolve
from megadistill.support.imports import explained_imports

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PRIVATE = 0xF0000
"""First private-use code point. These stand in for control-token text while a chat is rendered."""


ONLY_CONTROL = "the text contains {!r}, which the tokenizer can only read as a control token"


class UnreadableTextError(ValueError):
    """The chat template rejected a chat, or some text can only be tokenized as a control token."""


def load_tokenizer(model: str | Path) -> PreTrainedTokenizerBase:
    """Load the tokenizer of a model, given its path or name as in a config.

    Raises `ValueError` if it cannot be read or has IDs for which the model has no embedding, and
    `ImportError` if a library that it needs fails to import.
    """
    with explained_imports():
        from transformers import AutoTokenizer  # noqa: PLC0415 - imports torch, which takes seconds

    directory = resolve("model", str(model))
    try:
        with explained_imports():  # transformers imports the model's classes only now
            tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(directory)
    except ImportError:
        raise
    except Exception as error:  # the Rust tokenizers library raises nothing narrower
        raise ValueError(
            f"{directory}: its tokenizer cannot be read: {error}. Download it again, or install "
            "the transformers version given in its config.json."
        ) from error
    check_ids(directory, tokenizer.get_vocab())
    return tokenizer


def special_tokens(tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Return the text of the tokenizer's control tokens, such as end-of-turn."""
    return list(_control_tokens(tokenizer).values())


def text_ids(
    text: str, tokenizer: PreTrainedTokenizerBase, *, add_special_tokens: bool = False
) -> list[int]:
    """Tokenize text so that it yields no control tokens, except those the tokenizer itself adds.

    Raises `UnreadableTextError` if part of the text can only be tokenized as a control token.
    """
    controls = _control_tokens(tokenizer)
    present = [control for control in controls.values() if control in text]
    kwargs: dict[str, Any] = {"split_special_tokens": True} if present else {}
    if present and controls.keys() & tokenizer.encode(text, add_special_tokens=False, **kwargs):
        raise UnreadableTextError(ONLY_CONTROL.format(*present))
    ids: list[int] = tokenizer.encode(text, add_special_tokens=add_special_tokens, **kwargs)
    return ids


def chat_ids(
    messages: Sequence[Message],
    tokenizer: PreTrainedTokenizerBase,
    enable_thinking: bool | None = None,
    date: datetime.date | None = None,
) -> list[int]:
    """Apply the chat template and return the token IDs up to where generation starts.

    A final assistant message is treated as a prefill. `date` overrides the current date in the
    template. Raises `UnreadableTextError`.
    """
    has_prefill = messages[-1]["role"] == "assistant"
    kwargs: dict[str, Any] = {
        "add_generation_prompt": not has_prefill,
        "continue_final_message": has_prefill,
    }
    if enable_thinking is not None:
        kwargs["enable_thinking"] = enable_thinking
    if date is not None:
        kwargs["strftime_now"] = date.strftime
    all_text = "".join(message["content"] for message in messages)
    present = [control for control in special_tokens(tokenizer) if control in all_text]
    if not present:
        text = _render_chat(messages, tokenizer, **kwargs)
        ids: list[int] = tokenizer.encode(text, add_special_tokens=False)
        return ids
    unused = (chr(code) for code in count(PRIVATE) if chr(code) not in all_text)
    placeholders = dict(zip(unused, sorted(present, key=len, reverse=True), strict=False))
    text = _render_chat(
        [_insert_placeholders(message, placeholders) for message in messages], tokenizer, **kwargs
    )
    return _encode_with_placeholders(text, placeholders, tokenizer)


def answer_opening(tokenizer: PreTrainedTokenizerBase, enable_thinking: bool | None = None) -> str:
    """Return the last few tokens of the generation prompt, which may open a thinking block."""
    prompt = chat_ids([{"role": "user", "content": "?"}], tokenizer, enable_thinking)
    return str(tokenizer.decode(prompt[-8:]))


def answer_end(tokenizer: PreTrainedTokenizerBase) -> tuple[int, ...]:
    """Return the tokens that end an assistant turn, usually a single control token.

    Falls back to the EOS token if there is no chat template or it puts no control token after an
    answer. Raises `ValueError` if the tokenizer has no EOS token.
    """
    if not isinstance(tokenizer.eos_token_id, int):
        raise ValueError(
            f"student: its tokenizer has no end token (eos_token_id is {tokenizer.eos_token_id}). "
            "Set eos_token in its tokenizer_config.json."
        )
    return _turn_end(tokenizer, str(tokenizer.chat_template)) or (tokenizer.eos_token_id,)


@lru_cache(maxsize=8)
def _control_tokens(tokenizer: PreTrainedTokenizerBase) -> dict[int, str]:
    """Map the ID of each control token to its text."""
    return {
        token_id: str(token.content)
        for token_id, token in tokenizer.added_tokens_decoder.items()
        if token.special and token_id != tokenizer.unk_token_id
    }


@lru_cache(maxsize=8)
def _turn_end(tokenizer: PreTrainedTokenizerBase, template: str) -> tuple[int, ...]:
    """Return the IDs that follow an answer, through the first control token, or () if none."""
    answer = "megadistill"
    chat = [{"role": "user", "content": "?"}, {"role": "assistant", "content": answer}]
    try:
        text = _render_chat(chat, tokenizer)
    except ValueError:  # There is no template, or it rejects this chat.
        return ()
    ids = tokenizer.encode(text.rpartition(answer)[2], add_special_tokens=False)
    ends = [index for index, token_id in enumerate(ids) if token_id in _control_tokens(tokenizer)]
    return tuple(ids[: ends[0] + 1]) if answer in text and ends else ()


def _render_chat(
    messages: Sequence[Message], tokenizer: PreTrainedTokenizerBase, **kwargs: Any
) -> str:
    try:
        return str(
            tokenizer.apply_chat_template(
                [dict(message) for message in messages], tokenize=False, **kwargs
            )
        )
    except jinja2.TemplateError as error:
        raise UnreadableTextError(f"rejected by the chat template: {error}") from None


def _insert_placeholders(message: Message, placeholders: Mapping[str, str]) -> Message:
    """Replace the text of each control token in a message with its placeholder."""
    content = message["content"]
    for placeholder, control in placeholders.items():
        content = content.replace(control, placeholder)
    return {**message, "content": content}


def _encode_with_placeholders(
    text: str, placeholders: Mapping[str, str], tokenizer: PreTrainedTokenizerBase
) -> list[int]:
    """Tokenize a rendered chat, restoring its placeholders as ordinary text.

    Each segment between two control tokens is tokenized again if it contains a placeholder.
    """
    if not tokenizer.is_fast:  # Slow tokenizers do not report token offsets.
        raise UnreadableTextError(ONLY_CONTROL.format(*placeholders.values()))
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True)
    ids = encoded["input_ids"]
    offsets = [*encoded["offset_mapping"], (len(text), len(text))]
    controls = [
        index for index, token_id in enumerate(ids) if token_id in _control_tokens(tokenizer)
    ]
    restore = {ord(placeholder): control for placeholder, control in placeholders.items()}
    result: list[int] = []
    token_start = char_start = 0
    for index in (*controls, len(ids)):
        segment = text[char_start : offsets[index][0]]
        if placeholders.keys().isdisjoint(segment):
            result += ids[token_start:index]
        else:
            result += text_ids(segment.translate(restore), tokenizer)
        result += ids[index : index + 1]
        token_start = index + 1
        char_start = offsets[index][1]
    return result
