"""Reads the answers that are not one text: objects, lists of labels and several references."""

import json
import math
import re
from collections import Counter
from collections.abc import Hashable, Sequence
from decimal import Decimal
from typing import Any

from megadistill.config.rows import AnswerForm
from megadistill.data.readers.class_labels import ClassIndex, NoClass
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import as_scalar, as_text, is_blank

ALIASES = ("accepted_answers", "answer_aliases", "alternative_answers", "aliases")
"""The fields beside an answer that list other correct answers."""
MIN_ROWS_PER_LABEL = 3
"""How often the different labels of a closed set occur, on average."""
_PART_KEYS = {"type", "text", "annotations", "citations", "logprobs"}
_PLURAL = re.compile(r"(.*[._])?(answers|answers_spans|targets|references|aliases|ground_truths)")
_SINGULAR = re.compile(r"(.*[._])?(answer|reference|ground_truth)")


def lists_references(name: str) -> bool:
    """Return whether a field's name says that it has several references, as `answers` does."""
    return _PLURAL.fullmatch(name.strip().lower()) is not None


def as_structure(value: Any, form: AnswerForm | None) -> list[Any] | dict[str, Any] | None:
    """Return the list or object in an answer's field, or None if the field holds a text.

    A text that spells a list may be just what the model should write, so it is parsed only if
    `form` asks for that, or if it is the annotation of a span.
    """
    if isinstance(value, str) and (form or "answer_start" in value):
        content = parsed(value)
        if form == "references" or (form == "json" and not is_json(value)):
            value = content
        elif form is None and _is_span(content) and not is_json(value):
            return dict(content)
    return value if isinstance(value, list | dict) else None


def references_in(value: Any, name: str, form: AnswerForm | None) -> list[str] | None:
    """List the different references in a list or an object, or return None if it is one answer."""
    if form == "json":
        return None
    if form is None and (text := parts_text(value)) is not None:
        return [text]
    is_listed = form == "references" or lists_references(name)
    is_answer = is_listed or _SINGULAR.fullmatch(name.strip().lower()) is not None
    members = _members(value, is_answer=is_answer) if isinstance(value, dict) else value
    if members is None:
        return None
    is_alias_list = is_answer and all(isinstance(one, str) for one in members)
    if members and all(_is_span(one) or (is_listed and _has_text(one)) for one in members):
        if form is None and any(one.get("label") is not None for one in members):
            return None  # Labeled spans are all part of the answer.
        members = [one["text"] for one in members if not _is_wrong(one)]
    elif isinstance(value, list) and not (is_listed or is_alias_list):
        return None
    if any(isinstance(one, list | dict) for one in members):
        return None
    return list(dict.fromkeys(as_text(one, name) for one in members if not is_blank(one)))


def _members(value: dict[str, Any], *, is_answer: bool) -> list[Any] | None:
    """Return the references in an object of a question-answering dataset."""
    fields = {str(key).lower(): member for key, member in value.items()}
    if _is_span(fields):  # SQuAD
        return fields["text"] if isinstance(fields["text"], list) else [fields["text"]]
    if not is_answer:
        return None
    if "value" in fields and isinstance(fields.get("aliases"), list):  # TriviaQA
        return [fields["value"], *fields["aliases"]]
    for key in ("text", "target", "spans"):  # SQuAD without offsets, Search-R1 and DROP
        if isinstance(fields.get(key), list) and fields.keys() <= {key, "types"}:
            return list(fields[key])
    return None


def _is_wrong(option: dict[str, Any]) -> bool:
    """Return whether an option is marked as incorrect, and so is not a reference."""
    keys = ("correct", "is_correct", "isCorrect", "isAnswer")
    return any(as_scalar(option.get(key)) == 0 for key in keys)


def parts_text(value: Any) -> str | None:
    """Join a list of content parts, as in a turn's content. Return None for any other value."""
    are_parts = isinstance(value, list) and value and all(map(_is_text_part, value))
    return "\n".join(part["text"] for part in value) if are_parts else None


def _is_text_part(value: Any) -> bool:
    is_part = isinstance(value, dict) and value.get("type") in ("text", "output_text")
    return is_part and isinstance(value.get("text"), str) and value.keys() <= _PART_KEYS


def _has_text(value: Any) -> bool:
    return isinstance(value, dict) and "text" in value


def _is_span(value: Any) -> bool:
    return _has_text(value) and "answer_start" in value


def json_text(value: Any) -> str:
    """Write a list or an object as JSON, with classes by their names and NaN as null."""
    return json.dumps(_plain(value), ensure_ascii=False)


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _plain(member) for key, member in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(member) for member in value if not isinstance(member, NoClass)]
    if isinstance(value, ClassIndex):
        return value.name
    if isinstance(value, Decimal) and value.is_finite():
        value = int(value) if value == int(value) else float(value)
    if isinstance(value, float) and not math.isfinite(value):
        return None if math.isnan(value) else str(value)
    if value is None or isinstance(value, str | int | float):
        return value
    return str(value).removesuffix(" 00:00:00")  # A date, as in `as_text`.


def is_json(text: str) -> bool:
    """Return whether a text is valid JSON, unlike most Python and NumPy reprs."""
    try:
        json.loads(text)
    except ValueError, RecursionError:
        return False
    return True


def is_unlabeled(value: Any, placeholders: Sequence[str | int]) -> bool:
    """Return whether an answer's field has no class, or has one of the user's placeholders."""
    if isinstance(value, NoClass):
        return True
    if isinstance(value, list) and value:
        return all(is_unlabeled(member, placeholders) for member in value)
    if not placeholders or not isinstance(value, str | int | float):
        return False
    return label_key(as_text(value, "")) in {label_key(str(one)) for one in placeholders}


def label_key(text: str) -> str:
    """Spell a label so that `1.0` equals `1`, and neither case nor padding matters."""
    number = as_scalar(text)
    is_whole = isinstance(number, float) and number.is_integer()
    return str(int(number)) if is_whole else text.strip().casefold()


def are_label_sets(lists: Sequence[Sequence[Hashable]]) -> bool:
    """Return whether lists combine the labels of a closed set in different ways.

    Lists of aliases do not, because an alias always comes with the same others. The answers of
    several annotators do not either, because they repeat within a list.
    """
    sets = [frozenset(labels) for labels in lists]
    if any(len(labels) != len(unique) for labels, unique in zip(lists, sets, strict=True)):
        return False
    combinations = Counter(label for labels in set(sets) for label in labels)
    is_closed = len(combinations) * MIN_ROWS_PER_LABEL <= sum(map(len, sets))
    return is_closed and max(combinations.values(), default=0) > 1
