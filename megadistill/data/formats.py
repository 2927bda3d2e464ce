"""Converts raw rows to records. This is the only place that decides what a prompt contains.

The answer, its letter, its explanation and its reasoning never enter the prompt. In a chat,
everything from the answer onward is dropped. A table cell may hold a list as JSON or as a Python or
NumPy repr. Values are typed `Any` because users' files can hold any JSON.
"""

import ast
import io
import json
import re
import tokenize
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any

from megadistill.config.data import RowsSource
from megadistill.config.rows import Message, RowConfig
from megadistill.data.files import BadRowError, Row
from megadistill.data.records import Record

LETTERS = "ABCDEFGHIJ"
SHAREGPT = "conversations"
_ROLES = {
    **{role: role for role in ("system", "user", "assistant", "tool")},
    "developer": "system",
    "human": "user",
    "gpt": "assistant",
    "function_call": "assistant",
    "function": "tool",
    "observation": "tool",
}
_UNREADABLE = (ValueError, SyntaxError, RecursionError, MemoryError, tokenize.TokenError)
_OPTION = re.compile(r"^\s*\(?([A-J])\s*[.):]\s*(.+?)\s*$")
Values = Mapping[str, Any]
Turns = tuple[Message, ...]
Parts = tuple[str | Turns, Mapping[str, str] | None, str | None]
"""A row's (prompt, options, answer)."""


def to_record(
    row: Row,
    fields: RowConfig | RowsSource,
    *,
    part: str = "",
    answered: bool = False,
    prompt_only: bool = False,
) -> Record:
    """Convert a row to a record, using the field names and format in `fields`.

    With `answered`, the row must have an answer. With `prompt_only`, its answer is not read. Raises
    `BadRowError` with the row's location.
    """
    values = row.values
    try:
        if isinstance(fields, RowsSource):
            prompt, options, answer = _from_prompt(values, fields)
            name = _record_name(row, "id")
        else:
            read = _without_answer if prompt_only else FORMATS[fields.format]
            prompt, options, answer = read(values, fields)
            name = _record_name(row, fields.id)
        if answered and answer is None:
            raise BadRowError("no_answer", "has no assistant answer")
        if answered and not (answer or "").strip():
            raise BadRowError("empty_answer", "has an empty answer")
    except BadRowError as error:
        raise error.at(row.place) from None
    record_id = f"{part}-{name}" if part else name
    return Record(id=record_id, prompt=prompt, options=options or None, answer=answer, part=part)


def _record_name(row: Row, field: str | None) -> str:
    """Return the value of the ID field, falling back to the file's stem and the row number."""
    value = row.values.get(field) if field is not None else None
    is_name = not isinstance(value, dict | list) and not _is_absent(value) and str(value).strip()
    return str(value) if is_name else row.name


def read_chat(value: Any, name: str) -> tuple[list[Message], int]:
    """Parse a chat. Return its turns and the number of turns before the first tool call.

    A turn has `role` and `content`, or ShareGPT's `from` and `value`. Raises `BadRowError`.
    """
    value = parsed(value)
    if not isinstance(value, list) or not all(isinstance(turn, dict) for turn in value):
        raise BadRowError("bad_messages", f"has no list of turns in {name!r}")
    turns: list[Message] = []
    calls: list[bool] = []
    for turn in value:
        # In Parquet, every turn has the union of all turns' fields, with nulls for missing ones.
        role = str(turn.get("role") or turn.get("from"))
        if role not in _ROLES:
            known = ", ".join(_ROLES)
            why = f"has a turn with the unknown role {role!r} in {name!r}, expected one of {known}"
            raise BadRowError("bad_messages", why)
        called = turn.get("tool_calls") or turn.get("function_call") or role == "function_call"
        calls.append(bool(called))
        content = turn.get("value") if turn.get("content") is None else turn["content"]
        text = "" if content is None and called else _content(content, name)
        turns.append({"role": _ROLES[role], "content": text})
    return turns, [*calls, True].index(True)


def split_chat(value: Any, name: str, *, is_open: bool = False) -> tuple[Turns, str | None]:
    """Split a chat into its prompt and its last assistant answer.

    A chat with a tool call is cut before the call and has no answer. With `is_open`, only the final
    turn can be the answer. Raises `BadRowError`.
    """
    turns, end = read_chat(value, name)
    answers = [index for index, turn in enumerate(turns) if turn["role"] == "assistant"]
    if not turns:
        raise BadRowError("no_answer", f"has no turns in {name!r}")
    answer = None
    if end == len(turns) and answers and (not is_open or answers[-1] == end - 1):
        end = answers[-1]
        answer = turns[end]["content"]
    prompt = turns[:end]
    questions = [turn for turn in prompt if turn["role"] == "user" and turn["content"].strip()]
    if not questions or end - 1 in answers:
        raise BadRowError("no_question", f"has no user turn to answer in {name!r}")
    return tuple(prompt), answer


def parsed(value: Any) -> Any:
    """Parse a string that holds a list or a mapping. Return any other value unchanged."""
    text = value.strip() if isinstance(value, str) else ""
    if text[:1] + text[-1:] in ("[]", "{}"):
        for read in (json.loads, _from_python):
            with warnings.catch_warnings(action="ignore"), suppress(*_UNREADABLE):
                return read(text)
    return value


def _from_python(text: str) -> Any:
    """Parse a Python repr, or a NumPy repr, which has no commas between elements.

    pandas writes NumPy reprs when it saves list columns from Parquet as CSV.
    """
    tokens = [token.string for token in tokenize.generate_tokens(io.StringIO(text).readline)]
    tokens = [word for word in tokens if word.strip()]
    commas = [a not in "[{(,:-" and b not in "]}),:" for a, b in pairwise([*tokens, ","])]
    return ast.literal_eval("".join(w + ", " * c for w, c in zip(tokens, commas, strict=True)))


def _content(value: Any, name: str) -> str:
    """Return a turn's text, given as a string or as OpenAI-style content parts."""
    parts = value if isinstance(value, list) else [value]
    texts = [part.get("text") if isinstance(part, dict) else part for part in parts]
    if not texts or not all(isinstance(t, str | int | float) and not _is_absent(t) for t in texts):
        raise BadRowError("not_text", f"has a turn in {name!r} whose `content` is not text")
    return "\n".join(map(str, texts))


def read_options(value: Any) -> dict[str, str]:
    """Parse multiple-choice options in any supported form into a letter-to-text mapping."""
    value = parsed(value)
    lines = value.splitlines() if isinstance(value, str) else []
    pairs: list[tuple[Any, Any]] = [(m[1], m[2]) for line in lines if (m := _OPTION.match(line))]
    if pairs or _is_absent(value) or not str(value).strip():
        pass
    elif isinstance(value, dict):
        pairs = list(value.items())
    elif isinstance(value, list) and all(_has(option, "key", "value") for option in value):
        pairs = [(option["key"], option["value"]) for option in value]
    elif isinstance(value, list) and len(value) <= len(LETTERS):
        matches = [_OPTION.match(str(text)) for text in value]
        labeled = [match for match in matches if match]
        pairs = [(match[1], match[2]) for match in labeled]  # "A. yes", "B. no"
        if "".join(match[1] for match in labeled) != LETTERS[: len(value)]:
            pairs = list(zip(LETTERS, value, strict=False))
    else:
        why = (
            f"has the options {str(value)[:60]}, expected up to {len(LETTERS)} options as a list, "
            "a mapping from letter to text, or lines such as 'A. text'"
        )
        raise BadRowError("bad_options", why)
    # In Parquet, every row has the union of all rows' letters, with nulls for missing ones.
    return {
        str(key).strip(): _text(text, f"option {key}")
        for key, text in pairs
        if not _is_absent(text)
    }


def normalize_option_letters(options: Mapping[str, str]) -> dict[str, str]:
    """Uppercase the letters. Raises `BadRowError` unless they are A, B, ... without gaps."""
    letters = "".join(options).upper()
    if letters != LETTERS[: len(options)] or len(options) == 1:
        why = f"has options with the letters {letters!r}, expected A, B, ... in order"
        raise BadRowError("bad_options", why)
    return dict(zip(letters, options.values(), strict=True))


def _from_prompt(values: Values, source: RowsSource) -> Parts:
    """Read a prompt field (text or chat) and the optional answer and options fields."""
    if source.prompt not in values:
        raise _missing(values, source.prompt)
    value = values[source.prompt]
    prompt: str | Turns = value
    answer = None
    if isinstance(value, list) or _is_chat(parsed(value)):
        prompt, answer = split_chat(value, source.prompt, is_open=True)
    elif not isinstance(value, str) or not value.strip():
        why = f"has no text or chat messages in {source.prompt!r}"
        raise BadRowError("empty_question", why)
    if source.answer is not None:
        value = values.get(source.answer)
        answer = None if _is_absent(value) else _text(value, source.answer)
    options = read_options(values.get(source.options)) if source.options else None
    # An empty CSV cell counts as a missing answer.
    return prompt, options, answer if answer and answer.strip() else None


def _is_chat(value: Any) -> bool:
    return (
        isinstance(value, list)
        and bool(value)
        and all(_has(turn, "role") or _has(turn, "from") for turn in value)
    )


def _has(value: Any, *names: str) -> bool:
    return isinstance(value, dict) and set(names) <= value.keys()


def _from_auto(values: Values, fields: RowConfig) -> Parts:
    """Detect the row's format from its fields, and read it."""

    def has(*names: str) -> bool:
        return not any(_is_absent(values.get(name)) for name in names)

    for name in (fields.messages, SHAREGPT):
        if has(name) and values[name] != "":
            return _from_messages(values, fields.model_copy(update={"messages": name}))
    if has(fields.question, fields.answer):
        return _from_pairs(values, fields)
    if has(fields.instruction, fields.output):
        return _from_instruction(values, fields)
    if has(fields.question):
        raise _missing(values, fields.answer)
    raise _missing(values, fields.output if has(fields.instruction) else fields.question)


def _from_messages(values: Values, fields: RowConfig) -> Parts:
    if _is_absent(values.get(fields.messages)):
        raise _missing(values, fields.messages)
    prompt, answer = split_chat(values[fields.messages], fields.messages)
    return prompt, None, answer


def _from_pairs(values: Values, fields: RowConfig) -> Parts:
    question = text_of(values, fields.question, "empty_question")
    return question, None, text_of(values, fields.answer, "empty_answer")


def _from_instruction(values: Values, fields: RowConfig) -> Parts:
    return _instruction(values, fields), None, text_of(values, fields.output, "empty_answer")


def _instruction(values: Values, fields: RowConfig) -> str:
    extra_input = values.get(fields.instruction_input)
    parts = [
        "" if _is_absent(part) else _text(part, fields.instruction)
        for part in (values.get(fields.instruction), extra_input)
    ]
    question = "\n\n".join(part for part in parts if part.strip())
    if not question:
        raise BadRowError("empty_question", f"has no text in {fields.instruction!r}")
    return question


def _from_choices(values: Values, fields: RowConfig) -> Parts:
    question, options = _question_with_options(values, fields)
    answer = text_of(values, fields.answer, "empty_answer")
    if not options:  # An open-ended question in a multiple-choice dataset.
        return question, None, answer
    return _choice(question, options, _letter(answer, options), fields)


def _question_with_options(values: Values, fields: RowConfig) -> tuple[str, dict[str, str]]:
    question = text_of(values, fields.question, "empty_question")
    raw_options = values.get(fields.options)
    if fields.options == fields.question:
        question, raw_options = _split_question(question)
    return question, normalize_option_letters(read_options(raw_options))


def _medmcqa_options(values: Values) -> dict[str, str]:
    return {letter: text_of(values, f"op{letter.lower()}", "bad_options") for letter in "ABCD"}


def _from_medmcqa(values: Values, fields: RowConfig) -> Parts:
    options = _medmcqa_options(values)
    letters = {
        str(index): letter for index, letter in enumerate(options, start=fields.letters_from)
    }
    number = str(values.get("cop"))
    if number not in letters:
        raise BadRowError("bad_answer", f"has {number!r} in 'cop', expected {', '.join(letters)}")
    question = text_of(values, fields.question, "empty_question")
    return _choice(question, options, letters[number], fields)


def _without_answer(values: Values, fields: RowConfig) -> Parts:
    """Read the prompt and options of any format, without looking at the answer's field."""
    kind = fields.format
    if kind == "auto":
        for name in (fields.messages, SHAREGPT):
            if not _is_absent(values.get(name)) and values[name] != "":
                return split_chat(values[name], name, is_open=True)[0], None, None
        is_instruction = _is_absent(values.get(fields.question)) and fields.instruction in values
        kind = "instruction" if is_instruction else "pairs"
    if kind == "messages":
        if _is_absent(values.get(fields.messages)):
            raise _missing(values, fields.messages)
        return split_chat(values[fields.messages], fields.messages, is_open=True)[0], None, None
    if kind == "instruction":
        return _instruction(values, fields), None, None
    if kind == "choices":
        question, options = _question_with_options(values, fields)
    else:
        question = text_of(values, fields.question, "empty_question")
        options = _medmcqa_options(values) if kind == "medmcqa" else {}
    return question, None if fields.open_ended else options, None


def _choice(question: str, options: dict[str, str], letter: str, fields: RowConfig) -> Parts:
    return question, None if fields.open_ended else options, f"{letter}. {options[letter]}"


def _split_question(text: str) -> tuple[str, str]:
    """Split a text into the question and the options on its last lines."""
    lines = text.rstrip().splitlines()
    # In MedQA and the datasets built from it, a stray quotation mark may follow the last option.
    if len(lines) > 1 and lines[-1].strip() == '"' and _OPTION.match(lines[-2]):
        lines.pop()
    first = len(lines)
    while first > 0 and (_OPTION.match(lines[first - 1]) or not lines[first - 1].strip()):
        first -= 1
    return "\n".join(lines[:first]).strip(), "\n".join(lines[first:])


def _letter(answer: str, options: Mapping[str, str]) -> str:
    """Return the option letter for an answer given as a letter, an option's text, or both."""
    bare = answer.strip().strip("().").upper()
    if bare in options:
        return bare
    matching = [k for k, text in options.items() if text.strip().lower() == answer.strip().lower()]
    if len(matching) == 1:
        return matching[0]
    prefix = re.match(r"\(?([A-J])\s*[.):]", answer.strip())
    if prefix and prefix[1] in options:
        return prefix[1]
    why = f"has the answer {answer[:40]!r}, which matches none of the options {', '.join(options)}"
    raise BadRowError("bad_answer", why)


def text_of(values: Values, name: str, empty: str) -> str:
    """Return a field's text. Raises `BadRowError`, with the reason `empty` if the text is blank."""
    if _is_absent(values.get(name)):
        raise _missing(values, name)
    text = _text(values[name], name)
    if not text.strip():
        raise BadRowError(empty, f"has no text in {name!r}")
    return text


def _text(value: Any, name: str) -> str:
    if not isinstance(value, str | int | float):
        kind = type(value).__name__
        raise BadRowError("not_text", f"has a {kind} in {name!r}, expected text")
    return str(value)


def _is_absent(value: Any) -> bool:
    """Return whether a value is None or NaN, which pandas uses for missing values."""
    return value is None or value != value


def _missing(values: Values, name: str) -> BadRowError:
    if name in values:
        return BadRowError("missing_fields", f"has no value in {name!r}")
    return BadRowError(
        "missing_fields", f"has no field {name!r}; its fields are {sorted(map(str, values))}"
    )


FORMATS: Mapping[str, Callable[[Values, RowConfig], Parts]] = {
    "auto": _from_auto,
    "messages": _from_messages,
    "pairs": _from_pairs,
    "instruction": _from_instruction,
    "choices": _from_choices,
    "medmcqa": _from_medmcqa,
}
