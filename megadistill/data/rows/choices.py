"""Reads multiple-choice questions: their options, and the letter of the answer."""

import re
from collections.abc import Mapping
from typing import Any

from megadistill.config.rows import FieldNames, RowConfig, field_names
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, as_scalar, as_text, has_keys, is_absent, is_blank
from megadistill.data.rows.letters import SPECIES
from megadistill.data.rows.structured_answers import is_unlabeled

LETTERS = "ABCDEFGHIJ"
_OPTION = re.compile(r"^\s*\(?([A-J])\s*[.):]\s*(.+?)\s*$")


def read_options(value: Any) -> dict[str, str]:
    """Parse multiple-choice options in any supported form into a letter-to-text mapping."""
    value = parsed(value)
    lines = value.splitlines() if isinstance(value, str) else []
    pairs: list[tuple[Any, Any]] = [(m[1], m[2]) for line in lines if (m := _OPTION.match(line))]
    if pairs or is_absent(value) or not str(value).strip():
        pass
    elif has_keys(value, "label", "text") and isinstance(value["text"], list):  # As in ARC.
        pairs = list(zip(value["label"] or LETTERS, value["text"], strict=False))
    elif isinstance(value, dict):
        pairs = list(value.items())
    elif isinstance(value, list) and all(has_keys(option, "key", "value") for option in value):
        pairs = [(option["key"], option["value"]) for option in value]
    elif isinstance(value, list) and len(value) <= len(LETTERS):
        matches = [_OPTION.match(str(text)) for text in value]
        labeled = [match for match in matches if match]
        pairs = [(match[1], match[2]) for match in labeled]  # "A. yes", "B. no"
        are_species = all(SPECIES.match(str(text)) for text in value)  # "A. baumannii"
        if are_species or "".join(match[1] for match in labeled) != LETTERS[: len(value)]:
            pairs = list(zip(LETTERS, value, strict=False))
    else:
        why = (
            f"has the options {str(value)[:60]}, expected up to {len(LETTERS)} options as a list, "
            "a mapping from letter to text, or lines such as 'A. text'"
        )
        raise BadRowError("bad_options", why)
    # In Parquet, every row has the union of all rows' letters, with nulls for missing ones.
    return {
        str(key).strip(): as_text(text, f"option {key}")
        for key, text in pairs
        if not is_absent(text)
    }


def take_options(cells: Cells, names: FieldNames) -> dict[str, str]:
    """Read the options in one field, or in several fields with one option each.

    One field may hold a mapping, a list of texts or of `{key, value}`, or lines such as `A. text`.
    """
    values = [cells.take(name) for name in field_names(names)]
    if len(values) == 1:
        return read_options(values[0])
    return read_options([None if is_blank(value) else value for value in values])


def normalize_option_letters(options: Mapping[str, str]) -> dict[str, str]:
    """Uppercase the letters. Raises `BadRowError` unless they are A, B, ... without gaps."""
    letters = "".join(options).upper()
    if letters != LETTERS[: len(options)] or len(options) == 1:
        why = f"has options with the letters {letters!r}, expected A, B, ... in order"
        raise BadRowError("bad_options", why)
    return dict(zip(letters, options.values(), strict=True))


def read_question(cells: Cells, fields: RowConfig) -> tuple[str, dict[str, str]]:
    """Read the question and the options of a row in the format `choices` or `medmcqa`."""
    question = cells.text(fields.question, "empty_question")
    if fields.format == "medmcqa":
        return question, {key: cells.text(f"op{key.lower()}", "bad_options") for key in "ABCD"}
    if fields.options != fields.question:
        return question, normalize_option_letters(take_options(cells, fields.options))
    question, lines = _split_question(question)
    return question, normalize_option_letters(read_options(lines))


def read_choice(cells: Cells, fields: RowConfig, options: Mapping[str, str]) -> str | None:
    """Read the answer of a `choices` or `medmcqa` row as `B. text`, or None if it is unlabeled."""
    name = "cop" if fields.format == "medmcqa" else fields.answer
    value = cells.take(name)
    if fields.unlabeled and is_unlabeled("" if value is None else value, fields.unlabeled):
        cells.notes.append(f"Rows with {value!r:.40} in {name!r} are unlabeled and have no answer.")
        return None
    if fields.format == "medmcqa" or (fields.numbered and options):
        letters = dict(enumerate(options, start=fields.letters_from))
        number = str(value)
        if as_scalar(number) not in letters:
            why = f"has {number!r} in {name!r}, expected {', '.join(map(str, letters))}"
            other = 1 - fields.letters_from
            if as_scalar(number) in range(other, other + len(options)):
                why += f". If {other} means option A, set `letters_from: {other}`"
            else:
                why += ". If such rows have no answer, list the value in the setting `unlabeled`"
            raise BadRowError("bad_answer", why)
        letter = letters[as_scalar(number)]
    else:
        answer = cells.text(fields.answer, "empty_answer")
        if not options:  # An open-ended question in a multiple-choice dataset.
            return answer
        letter = _letter(answer, options)
    return f"{letter}. {options[letter]}"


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
    if prefix and prefix[1] in options and not SPECIES.match(answer.strip()):
        return prefix[1]
    why = f"has the answer {answer[:40]!r}, which matches none of the options {', '.join(options)}"
    if bare.isdigit():
        why += ". If it is an option's position, set `numbered: true`"
    raise BadRowError("bad_answer", why)
