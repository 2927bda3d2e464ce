"""A row of data as a record: the only place that decides what a prompt contains.

Nothing of the answer, its letter, its explanation or its reasoning is ever read into the prompt; of
a chat everything from the answer on is dropped. A cell of a table may hold its list as JSON, or as
Python or NumPy writes it. Values are whatever JSON users' files hold, hence `Any`.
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
"""Prompt, options, answer."""


def to_record(
    row: Row,
    fields: RowConfig | RowsSource,
    *,
    part: str = "",
    answered: bool = False,
    prompt_only: bool = False,
) -> Record:
    """Read a row as `fields` describe it.

    With `answered` it must have an answer; with `prompt_only` its answer is not read. Raises `BadRowError`
    with the row's place.
    """
    values = row.values
    try:
        if isinstance(fields, RowsSource):
            prompt, options, answer = _from_prompt(values, fields)
            name = _name(row, "id")
        else:
            read = _without_answer if prompt_only else FORMATS[fields.format]
            prompt, options, answer = read(values, fields)
            name = _name(row, fields.id)
        if answered and answer is None:
            raise BadRowError("no_answer", "has no answer of the assistant")
        if answered and not (answer or "").strip():
            raise BadRowError("empty_answer", "has an answer without text")
    except BadRowError as error:
        raise error.at(row.place) from None
    record_id = f"{part}-{name}" if part else name
    return Record(id=record_id, prompt=prompt, options=options or None, answer=answer, part=part)


def _name(row: Row, field: str | None) -> str:
    """What the field says, where there is one; otherwise the file's name and the row's number."""
    value = row.values.get(field) if field is not None else None
    is_name = not isinstance(value, dict | list) and not _is_absent(value) and str(value).strip()
    return str(value) if is_name else row.name


def read_chat(value: Any, name: str) -> tuple[list[Message], int]:
    """The turns of a chat, and how many there are before the first that calls a tool.

    A turn has `role` and `content`, or `from` and `value`. Raises `BadRowError`.
    """
    value = parsed(value)
    if not isinstance(value, list) or not all(isinstance(turn, dict) for turn in value):
        raise BadRowError("bad_messages", f"has no list of turns in {name!r}")
    turns: list[Message] = []
    calls: list[bool] = []
    for turn in value:
        # Parquet gives every turn the fields of all turns.
        role = str(turn.get("role") or turn.get("from"))
        if role not in _ROLES:
            known = ", ".join(_ROLES)
            why = f"has a turn of {role!r} in {name!r}, expected one of {known}"
            raise BadRowError("bad_messages", why)
        called = turn.get("tool_calls") or turn.get("function_call") or role == "function_call"
        calls.append(bool(called))
        content = turn.get("value") if turn.get("content") is None else turn["content"]
        text = "" if content is None and called else _content(content, name)
        turns.append({"role": _ROLES[role], "content": text})
    return turns, [*calls, True].index(True)


def split_chat(value: Any, name: str, *, is_open: bool = False) -> tuple[Turns, str | None]:
    """What comes before the last answer, or before the first call of a tool, and the answer.

    An open chat is answered only by its last turn. Raises `BadRowError`.
    """
    turns, end = read_chat(value, name)
    answers = [at for at, turn in enumerate(turns) if turn["role"] == "assistant"]
    if not turns:
        raise BadRowError("no_answer", f"has no turns in {name!r}")
    answer = None
    if end == len(turns) and answers and (not is_open or answers[-1] == end - 1):
        end = answers[-1]
        answer = turns[end]["content"]
    asked = turns[:end]
    questions = [turn for turn in asked if turn["role"] == "user" and turn["content"].strip()]
    if not questions or end - 1 in answers:
        raise BadRowError("no_question", f"has no turn of the user to answer in {name!r}")
    return tuple(asked), answer


def parsed(value: Any) -> Any:
    """What a cell's text holds, where that is a list or a mapping."""
    text = value.strip() if isinstance(value, str) else ""
    if text[:1] + text[-1:] in ("[]", "{}"):
        for read in (json.loads, _from_python):
            with warnings.catch_warnings(action="ignore"), suppress(*_UNREADABLE):
                return read(text)
    return value


def _from_python(text: str) -> Any:
    """What Python writes, or NumPy, without commas: pandas' CSV files have its lists from Parquet so."""
    words = [token.string for token in tokenize.generate_tokens(io.StringIO(text).readline)]
    words = [word for word in words if word.strip()]
    commas = [a not in "[{(,:-" and b not in "]}),:" for a, b in pairwise([*words, ","])]
    return ast.literal_eval("".join(w + ", " * c for w, c in zip(words, commas, strict=True)))


def _content(value: Any, name: str) -> str:
    """A turn's text, also as the parts of OpenAI's interface."""
    parts = value if isinstance(value, list) else [value]
    texts = [part.get("text") if isinstance(part, dict) else part for part in parts]
    if not texts or not all(isinstance(t, str | int | float) and not _is_absent(t) for t in texts):
        raise BadRowError("not_text", f"has a turn in {name!r} whose `content` is no text")
    return "\n".join(map(str, texts))


def read_options(value: Any) -> dict[str, str]:
    """Options by letter, whichever way they are written; empty where there are none."""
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
        marks = [_OPTION.match(str(text)) for text in value]
        found = [match for match in marks if match]
        pairs = [(match[1], match[2]) for match in found]  # "A. yes", "B. no"
        if "".join(match[1] for match in found) != LETTERS[: len(value)]:
            pairs = list(zip(LETTERS, value, strict=False))
    else:
        why = f"has the options {str(value)[:60]}, expected up to {len(LETTERS)} letters and texts"
        raise BadRowError("bad_options", why)
    # Parquet gives every row the letters of all rows.
    return {
        str(key).strip(): _text(text, f"option {key}")
        for key, text in pairs
        if not _is_absent(text)
    }


def lettered(options: Mapping[str, str]) -> dict[str, str]:
    """Options whose letters run from A without a gap. Raises `BadRowError` for others."""
    letters = "".join(options).upper()
    if letters != LETTERS[: len(options)] or len(options) == 1:
        why = f"has options with the letters {letters!r}, expected A, B, ... in order"
        raise BadRowError("bad_options", why)
    return dict(zip(letters, options.values(), strict=True))


def _from_prompt(values: Values, source: RowsSource) -> Parts:
    """A field with the user's text, or with a chat, and others with the answer and the options."""
    if source.prompt not in values:
        raise _missing(values, source.prompt)
    value = values[source.prompt]
    prompt: str | Turns = value
    answer = None
    if isinstance(value, list) or _is_chat(parsed(value)):
        prompt, answer = split_chat(value, source.prompt, is_open=True)
    elif not isinstance(value, str) or not value.strip():
        why = f"has {source.prompt!r} empty, or neither text nor chat messages"
        raise BadRowError("empty_question", why)
    if source.answer is not None:
        value = values.get(source.answer)
        answer = None if _is_absent(value) else _text(value, source.answer)
    options = read_options(values.get(source.options)) if source.options else None
    # An empty cell of a CSV file is no answer.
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
    """Whichever of the formats its fields allow."""

    def has(*names: str) -> bool:
        return not any(_is_absent(values.get(name)) for name in names)

    for name in (fields.messages, SHAREGPT):
        if has(name) and values[name] != "":
            return _from_messages(values, fields.model_copy(update={"messages": name}))
    if has(fields.question, fields.answer):
        return _from_pairs(values, fields)
    if has(fields.instruction, fields.output):
        return _from_instruction(values, fields)
    raise _missing(values, fields.question)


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
    given = values.get(fields.instruction_input)
    parts = [
        "" if _is_absent(part) else _text(part, fields.instruction)
        for part in (values.get(fields.instruction), given)
    ]
    question = "\n\n".join(part for part in parts if part.strip())
    if not question:
        raise BadRowError("empty_question", f"has nothing in {fields.instruction!r}")
    return question


def _from_choices(values: Values, fields: RowConfig) -> Parts:
    question, options = _question_with_options(values, fields)
    answer = text_of(values, fields.answer, "empty_answer")
    if not options:  # an open question among the others
        return question, None, answer
    return _choice(question, options, _letter(answer, options), fields)


def _question_with_options(values: Values, fields: RowConfig) -> tuple[str, dict[str, str]]:
    question = text_of(values, fields.question, "empty_question")
    written = values.get(fields.options)
    if fields.options == fields.question:
        question, written = _split_question(question)
    return question, lettered(read_options(written))


def _medmcqa_options(values: Values) -> dict[str, str]:
    return {letter: text_of(values, f"op{letter.lower()}", "bad_options") for letter in "ABCD"}


def _from_medmcqa(values: Values, fields: RowConfig) -> Parts:
    options = _medmcqa_options(values)
    letters = {str(at): letter for at, letter in enumerate(options, start=fields.letters_from)}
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
    """A question whose last lines are its options, without these, and these."""
    lines = text.rstrip().splitlines()
    # In MedQA and the data sets built from it, a stray quotation mark may follow the last option.
    if len(lines) > 1 and lines[-1].strip() == '"' and _OPTION.match(lines[-2]):
        lines.pop()
    first = len(lines)
    while first > 0 and (_OPTION.match(lines[first - 1]) or not lines[first - 1].strip()):
        first -= 1
    return "\n".join(lines[:first]).strip(), "\n".join(lines[first:])


def _letter(answer: str, options: Mapping[str, str]) -> str:
    """The letter that the answer field means."""
    bare = answer.strip().strip("().").upper()
    if bare in options:
        return bare
    same = [k for k, text in options.items() if text.strip().lower() == answer.strip().lower()]
    if len(same) == 1:
        return same[0]
    begun = re.match(r"\(?([A-J])\s*[.):]", answer.strip())
    if begun and begun[1] in options:
        return begun[1]
    why = f"has the answer {answer[:40]!r}, which is none of the options {', '.join(options)}"
    raise BadRowError("bad_answer", why)


def text_of(values: Values, name: str, empty: str) -> str:
    """A field's text. Raises `BadRowError`, `empty` its reason where there is only white space."""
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
    """Whether it is null, or the NaN by which pandas says so."""
    return value is None or value != value


def _missing(values: Values, name: str) -> BadRowError:
    return BadRowError(
        "missing_fields", f"has no field {name!r}; it has {sorted(map(str, values))}"
    )


FORMATS: Mapping[str, Callable[[Values, RowConfig], Parts]] = {
    "auto": _from_auto,
    "messages": _from_messages,
    "pairs": _from_pairs,
    "instruction": _from_instruction,
    "choices": _from_choices,
    "medmcqa": _from_medmcqa,
}
