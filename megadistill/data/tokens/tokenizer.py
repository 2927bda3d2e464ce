"""Loads tokenizers, and converts prompts and plain text to token IDs.

The markers of turns and ends come only from the chat template. Text in a message that looks like
one is tokenized as ordinary text (see `controls`).
"""

import datetime
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megadistill.common.utils.imports import explained_imports
from megadistill.common.utils.own_process import importing_transformers
from megadistill.config.rows import Message
from megadistill.data.records import Record
from megadistill.data.tokens.controls import ONLY_CONTROL, UnreadableTextError, special_by_id
from megadistill.data.tokens.encoding import Encoder
from megadistill.data.tokens.prefills import prefill_of
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.tokenizer_files import check_ids
from megadistill.types import ChatOptions

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def read_tokenizer(directory: Path) -> PreTrainedTokenizerBase:
    """Load the tokenizer in a directory, which needs no weights.

    Raises `ValueError` if it cannot be read or has IDs for which the model has no embedding, and
    `ImportError` if a library that it needs fails to import.
    """
    with importing_transformers():
        from transformers import AutoTokenizer  # noqa: PLC0415 - imports torch, which takes seconds

    try:
        with explained_imports():  # transformers imports the model's classes only now
            # A tekken.json would select mistral-common, which ignores the chat template.
            tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(
                directory, mistral_format=False
            )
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
    return list(special_by_id(tokenizer).values())


def text_ids(
    text: str, tokenizer: PreTrainedTokenizerBase, *, add_special_tokens: bool = False
) -> list[int]:
    """Tokenize text so that it yields no control tokens, except those the tokenizer itself adds.

    Raises `UnreadableTextError` if part of the text can only be tokenized as a control token.
    """
    controls = special_by_id(tokenizer)
    present = [control for control in controls.values() if control in text]
    kwargs: dict[str, Any] = {"split_special_tokens": True} if present else {}
    if present and controls.keys() & tokenizer.encode(text, add_special_tokens=False, **kwargs):
        raise UnreadableTextError(ONLY_CONTROL.format(*present))
    ids: list[int] = tokenizer.encode(text, add_special_tokens=add_special_tokens, **kwargs)
    return ids


def with_content_as_text(token_ids: Sequence[int], tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Spell out a response's `content_tokens`, so that `skip_special_tokens` does not drop them."""
    content = template_of(tokenizer).content_tokens
    spelled = {
        token_id: tokenizer.encode(
            content[token_id], add_special_tokens=False, split_special_tokens=True
        )
        for token_id in content.keys() & token_ids
    }
    return [part for token_id in token_ids for part in spelled.get(token_id, [token_id])]


def chat_options(
    record: Record,
    enable_thinking: bool | None = None,
    date: datetime.date | None = None,
    max_image_tokens: int | None = None,
) -> ChatOptions:
    """Combine a record's template inputs with a config's. The record's own take precedence."""
    variables = thinking_variables(enable_thinking) | dict(record.template_kwargs)
    return ChatOptions(
        tools=record.tools, variables=variables, date=date, max_image_tokens=max_image_tokens
    )


def generation_ids(
    messages: Sequence[Message], tokenizer: PreTrainedTokenizerBase, options: ChatOptions
) -> list[int]:
    """Apply the chat template and return the token IDs up to where a new assistant turn starts.

    A prefill in `options` follows. Raises `UnreadableTextError`.
    """
    return _chat_ids(messages, tokenizer, options, add_generation_prompt=True)


def prefill_ids(
    messages: Sequence[Message], tokenizer: PreTrainedTokenizerBase, options: ChatOptions
) -> list[int]:
    """Tokenize a chat whose last turn the model continues. Raises `UnreadableTextError`."""
    return _chat_ids(messages, tokenizer, options, continue_final_message=True)


def answer_end(tokenizer: PreTrainedTokenizerBase) -> tuple[int, ...]:
    """Return the tokens that end an assistant turn, usually a single control token.

    If no control token follows an answer, it is a stop token that opens the user's turn, or else
    the EOS token. Raises `ValueError` if the tokenizer has no EOS token.
    """
    fallback = end_token(tokenizer)
    template = template_of(tokenizer)
    turn_end = template.ending[0] or template.stop_after({"role": "assistant"})
    return tuple(tokenizer.encode(turn_end or fallback, add_special_tokens=False))


def end_token(tokenizer: PreTrainedTokenizerBase) -> str:
    """Return the text of the EOS token. Raises `ValueError` if there is none."""
    if not isinstance(tokenizer.eos_token_id, int):
        raise ValueError(
            f"student: its tokenizer has no end token (eos_token_id is {tokenizer.eos_token_id}). "
            "Set eos_token in its tokenizer_config.json."
        )
    return str(tokenizer.eos_token)


def thinking_variables(enable_thinking: bool | None) -> dict[str, Any]:
    """Return the template variables that turn thinking on or off, or none for the default."""
    return {} if enable_thinking is None else {"enable_thinking": enable_thinking}


def _chat_ids(
    messages: Sequence[Message],
    tokenizer: PreTrainedTokenizerBase,
    options: ChatOptions,
    **flags: bool,
) -> list[int]:
    template = template_of(tokenizer)
    turns = template.turns(messages)
    arguments = template.arguments(options)
    if flags.get("continue_final_message") and template.answers_in_thought:
        prompt = template.render(turns[:-1], add_generation_prompt=True, **arguments)
        turns[-1] = template.answer_after(prompt, turns[-1])
    text = template.render(turns, **arguments, **flags)
    if flags.get("add_generation_prompt"):
        text = template.with_prefill(text, prefill_of(options))
    ids: list[int] = Encoder(template).submit(text).ids.tolist()
    return ids
