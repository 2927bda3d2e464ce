"""Reads a pool as version 0.2 did (format 2), to reproduce its held-out split.

Version 0.2 ignored system, history and tool columns, reasoning and weights, cut a chat at its first
tool call, and spelled out every special token. It put records on the side of the first one with the
same prompt, so its split depends on that reading. These prompts are never trained on.

The split is computed whenever a pool is read, because new work can ask for it with
`data.split: id`, to measure a model that version 0.2 trained.
"""

import json
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Any

import jinja2

from megadistill.config.data import DataConfig, PoolConfig, RowsSource
from megadistill.config.rows import Message, RowConfig, field_names
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.readers.literals import parsed
from megadistill.data.records import Record
from megadistill.data.rows.cells import Values, is_absent, is_blank, text_of
from megadistill.data.rows.choices import read_options
from megadistill.data.rows.conversion import FORMATS, Parts
from megadistill.data.sources import read_pool, source_rows
from megadistill.data.split import is_heldout, stable_hash
from megadistill.data.tokens.template_date import on_date
from megadistill.data.tokens.tokenizer import answer_end

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_ROLES = {
    **{role: role for role in ("system", "user", "assistant", "tool")},
    "developer": "system",
    "human": "user",
    "gpt": "assistant",
    "function_call": "assistant",
    "function": "tool",
    "observation": "tool",
}
PRIVATE = 0xF0000


class _UnusableError(Exception):
    """Version 0.2 could not read or tokenize a record."""


def sides_by_id(
    name: str, config: DataConfig, tokenizer: PreTrainedTokenizerBase, max_answered: float | None
) -> dict[str, bool]:
    """Return record ID -> whether version 0.2 held it out, for the records that it could use."""
    encoder = _Encoder(config, tokenizer)
    first_id_by_text: dict[int, str] = {}
    heldout: dict[str, bool] = {}
    for record in _records(config.pools[name]):
        try:
            if record is None:
                raise _UnusableError
            messages, token_ids = encoder.shortened(record.messages)
            is_too_long = len(token_ids) > config.max_prompt_tokens
            if not is_too_long and max_answered is not None and record.answer is not None:
                answer_length = len(encoder.text_ids(record.answer)) + len(answer_end(tokenizer))
                is_too_long = len(token_ids) + answer_length > max_answered
        except _UnusableError:
            continue
        if is_too_long:
            continue
        first_id = first_id_by_text.setdefault(stable_hash(json.dumps(messages)), record.id)
        heldout.setdefault(record.id, is_heldout(first_id, config.heldout_fraction))
    return heldout


def _records(pool: PoolConfig) -> Iterator[Record | None]:
    """Yield the pool's records, and None for each row that version 0.2 could not read."""
    for source in pool.sources:
        if not isinstance(source, RowsSource):
            yield from read_pool(pool.model_copy(update={"sources": [source]}))
            continue
        for row in source_rows(source):
            try:
                record = _record(row, source)
            except BadRowError, _UnusableError:
                yield None
                continue
            is_medical = pool.template == "medical"
            yield replace(record, prompt=record.medical_messages) if is_medical else record


def _record(row: Row, source: RowsSource) -> Record:
    """Read only the fields of a row that the source's settings name."""
    values = row.values
    id_field = "id" if source.row is None else source.row.id
    name = values.get(id_field) if id_field else None
    if isinstance(name, dict | list) or is_blank(name):
        name = row.name
    if source.row is not None:
        prompt, options, answer = _read_format(values, source.row)
        return Record(id=str(name), prompt=prompt, options=options, answer=answer)
    chat = parsed(values.get(source.prompt))
    if _is_chat(chat):
        prompt, answer = _split_chat(chat, is_open=True)
    else:
        prompt = text_of(values, source.prompt, "empty_question")
        answer = None
    value = answer if source.answer is None else values.get(source.answer)
    field = source.options if isinstance(source.options, str) else None  # 0.2 took no list.
    return Record(
        id=str(name),
        prompt=prompt,
        options=read_options(values.get(field)) if field else None,
        answer=None if is_blank(value) else str(value),
    )


def _read_format(values: Values, fields: RowConfig) -> Parts:
    kind = fields.format
    if kind in ("choices", "medmcqa"):
        medmcqa = ("opa", "opb", "opc", "opd", "cop")
        names = field_names(fields.question, fields.answer, fields.options, medmcqa)
        return FORMATS[kind]({name: values[name] for name in names if name in values}, fields)
    chats = {"auto": (fields.messages, "conversations"), "messages": (fields.messages,)}
    for name in chats.get(kind, ()):
        if not is_blank(values.get(name)):
            prompt, answer = _split_chat(parsed(values[name]), is_open=False)
            return prompt, None, answer
    has_pair = not any(is_absent(values.get(name)) for name in (fields.question, fields.answer))
    if kind == "pairs" or (kind == "auto" and has_pair):
        question = text_of(values, fields.question, "empty_question")
        return question, None, text_of(values, fields.answer, "empty_answer")
    parts = (values.get(fields.instruction), values.get(fields.instruction_input))
    question = "\n\n".join(str(part) for part in parts if not is_blank(part))
    return question, None, text_of(values, fields.output, "empty_answer")


def _is_chat(value: Any) -> bool:
    return (
        isinstance(value, list)
        and bool(value)
        and all(isinstance(turn, dict) and turn.keys() & {"role", "from"} for turn in value)
    )


def _split_chat(chat: Any, *, is_open: bool) -> tuple[tuple[Message, ...], str | None]:
    """Return the turns before the first tool call, or else those before the answer and its text."""
    if not _is_chat(chat):
        raise _UnusableError
    turns: list[Message] = []
    answer = None
    for turn in chat:
        role = str(turn.get("role") or turn.get("from"))
        if turn.get("tool_calls") or turn.get("function_call") or role == "function_call":
            break
        content = turn.get("value") if turn.get("content") is None else turn["content"]
        parts = content if isinstance(content, list) else [content]
        texts = [part.get("text") if isinstance(part, dict) else part for part in parts]
        if role not in _ROLES or not all(isinstance(text, str | int | float) for text in texts):
            raise _UnusableError
        turns.append({"role": _ROLES[role], "content": "\n".join(map(str, texts))})
    else:
        answers = [index for index, turn in enumerate(turns) if turn["role"] == "assistant"]
        if answers and (not is_open or answers[-1] == len(turns) - 1):
            answer = turns[answers[-1]]["content"]
            del turns[answers[-1] :]
    if not turns or turns[-1]["role"] == "assistant":
        raise _UnusableError
    return tuple(turns), answer


class _Encoder:
    """The tokenization of version 0.2, in which no text yields a special token."""

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = tokenizer
        self._max_tokens = config.max_prompt_tokens
        self._special = {
            token_id: str(token.content)
            for token_id, token in tokenizer.added_tokens_decoder.items()
            if token.special and token_id != tokenizer.unk_token_id
        }
        self._variables: dict[str, Any] = {}
        if config.enable_thinking is not None:
            self._variables["enable_thinking"] = config.enable_thinking
        if config.date is not None:
            self._variables["chat_template"] = on_date(tokenizer.get_chat_template(), config.date)

    def shortened(self, turns: Sequence[Message]) -> tuple[list[Message], list[int]]:
        """Drop the oldest turns until the prompt fits, if it can. Return it and its token IDs."""
        first = 1 if turns[0]["role"] == "system" else 0
        token_ids = self._chat_ids(turns)
        if len(token_ids) <= self._max_tokens:
            return list(turns), token_ids
        starts = (i for i in range(first + 1, len(turns)) if turns[i]["role"] == "user")
        chats = [[*turns[:first], *turns[start:]] for start in starts]
        fit = bisect_left(chats, True, key=lambda c: len(self._chat_ids(c)) <= self._max_tokens)
        if fit == len(chats):
            return list(turns), token_ids
        return chats[fit], self._chat_ids(chats[fit])

    def text_ids(self, text: str) -> list[int]:
        has_special = any(special in text for special in self._special.values())
        kwargs: dict[str, Any] = {"split_special_tokens": True} if has_special else {}
        token_ids: list[int] = self._tokenizer.encode(text, add_special_tokens=False, **kwargs)
        if has_special and self._special.keys() & token_ids:
            raise _UnusableError
        return token_ids

    def _chat_ids(self, turns: Sequence[Message]) -> list[int]:
        """Render a chat with a private-use character in place of each special token's text."""
        all_text = "".join(turn["content"] for turn in turns)
        present = [special for special in self._special.values() if special in all_text]
        unused = (chr(code) for code in count(PRIVATE) if chr(code) not in all_text)
        placeholders = dict(zip(sorted(present, key=len, reverse=True), unused, strict=False))
        chat = [dict(turn) for turn in turns]
        for turn in chat:
            for special, placeholder in placeholders.items():
                turn["content"] = turn["content"].replace(special, placeholder)
        try:
            text = self._tokenizer.apply_chat_template(
                chat, tokenize=False, add_generation_prompt=True, **self._variables
            )
        except jinja2.TemplateError:
            raise _UnusableError from None
        if placeholders:
            return self._restored_ids(str(text), {ord(p): s for s, p in placeholders.items()})
        token_ids: list[int] = self._tokenizer.encode(str(text), add_special_tokens=False)
        return token_ids

    def _restored_ids(self, text: str, originals: Mapping[int, str]) -> list[int]:
        """Tokenize again each stretch between two special tokens that has a placeholder."""
        if not self._tokenizer.is_fast:
            raise _UnusableError
        encoded = self._tokenizer(text, add_special_tokens=False, return_offsets_mapping=True)
        token_ids = encoded["input_ids"]
        offsets = [*encoded["offset_mapping"], (len(text), len(text))]
        ends = [index for index, token_id in enumerate(token_ids) if token_id in self._special]
        result: list[int] = []
        token_start = char_start = 0
        for end in (*ends, len(token_ids)):
            stretch = text[char_start : offsets[end][0]]
            original = stretch.translate(originals)
            result += token_ids[token_start:end] if original == stretch else self.text_ids(original)
            result += token_ids[end : end + 1]
            token_start = end + 1
            char_start = offsets[end][1]
        return result
