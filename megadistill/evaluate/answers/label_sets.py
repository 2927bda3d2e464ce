"""Reads a set of labels from a text, and recognizes references that are such sets."""

import re
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Sequence
from typing import Any

from megadistill.data.rows.structured_answers import are_label_sets
from megadistill.evaluate.answers.json_values import comparable, find_json, whole_value
from megadistill.evaluate.answers.text import FULL_STOPS, normalize, standard_characters, tokenize

MAX_LABEL_TOKENS = 20
"""Length up to which a recurring answer, or a member of an array, is a label."""
MAX_SEPARATED_TOKENS = 4
"""Length up to which a text between commas is a label, and not a clause."""
MIN_COMBINED = 0.05
"""Share of the references that must have several labels."""
MIN_SENTENCES = 8
"""Number of different sentences from which they are prose, and not a few fixed replies."""
MIN_SENTENCE_TOKENS = 3
"""Length below which a text with a final period is a name, as `Marie Curie.` is."""
_SENTENCE_END = re.compile(rf"[.!?\uff01\uff1f\u061f{FULL_STOPS}]\W*\Z")
_SEPARATOR = r"[,;|\n\u3001\u060c\u061b]"
_BULLET = re.compile(r"^[^\S\n]*(?:[-*\u2022]|\d+[.)])\s+", re.MULTILINE)
_WRAPPED = re.compile(r"(?:\[([^\[\]]+)\]|\*\*([^*]+)\*\*)\.?")
_NOTHING = ("none", "no labels", "n/a")


def whole_array(text: str) -> list[Any] | None:
    """Parse a text that is nothing but an array, in JSON, Python or NumPy notation."""
    value = whole_value(text)
    return value if isinstance(value, list) else None


def labels_of(
    text: str, expected: Collection[Hashable] = (), *, case_sensitive: bool = False
) -> frozenset[Hashable]:
    """Read the labels in an array, or else between commas, semicolons, bars or line breaks.

    A label in `expected` stays whole even if it contains a separator.
    """
    members = whole_array(text)
    if members is None:
        bracketed = text[text.find("[") : text.rfind("]") + 1]
        members = list(find_json(text, list) or whole_array(bracketed) or ())
        members = members or _separated(text, expected)
    return frozenset(_label(member, case_sensitive) for member in members) - {""}


def is_multi_hot(array: Collection[Any]) -> bool:
    """Return whether an array has a 0 or a 1 for each class. `[0, 1]` could name two classes."""
    return len(array) > 2 and all(member in (0, 1) for member in array)


def hot_positions(array: Collection[Any]) -> frozenset[Hashable]:
    """Return the classes that a multi-hot vector selects."""
    return frozenset(position for position, member in enumerate(array) if member)


def says_nothing(text: str) -> bool:
    """Return whether a text is a way of writing the empty set."""
    return normalize(text) in _NOTHING or find_json(text, list) == []


def _separated(text: str, expected: Collection[Hashable] = ()) -> list[str]:
    text = _BULLET.sub("", standard_characters(text))
    wrapped = _WRAPPED.fullmatch(text)
    # Brackets may also be a part of each label, as in `[BUG], [UI]`.
    if wrapped and expected and not any("[" in str(label) for label in expected):
        text = wrapped[1] or wrapped[2]
    whole = [one for one in expected if isinstance(one, str) and re.search(_SEPARATOR, one)]
    kept = "".join(f"{re.escape(one)}|" for one in sorted(whole, key=len, reverse=True))
    parts = re.findall(rf"(?:{kept}(?!{_SEPARATOR}).)+", text, re.IGNORECASE)
    return [part.removeprefix(" and ") for part in parts if part.strip()]


def _label(member: Any, case_sensitive: bool) -> Hashable:
    """Convert a label so that the class 3 is the same in `[3]`, `["3"]` and `3, 5`."""
    if isinstance(member, dict | list):
        return comparable(member, case_sensitive)
    return normalize(str(member), case_sensitive=case_sensitive)


def set_f1(actual: frozenset[Hashable], expected: frozenset[Hashable]) -> float:
    """Compute the harmonic mean of precision and recall. Two empty sets are equal."""
    total = len(actual) + len(expected)
    return 2 * len(actual & expected) / total if total else 1.0


def are_unordered(arrays: Sequence[list[Any]], min_share: float) -> bool:
    """Return whether arrays hold labels or entities, unlike coordinates, rankings and tags."""
    if len(set(map(len, arrays))) == 1 and all(map(is_multi_hot, arrays)):
        return True
    members = [member for array in arrays for member in array]
    lists = [[_label(member, case_sensitive=True) for member in array] for array in arrays]
    num_sets = sum(len(set(labels)) == len(labels) for labels in lists)
    if num_sets < min_share * len(lists) or len(set(map(frozenset, lists))) < 2:
        return False
    if all(isinstance(member, int) for member in members):
        return len(set(map(len, lists))) > 1 and are_label_sets(lists)
    if all(isinstance(member, str) for member in members):
        return all(len(tokenize(member)) <= MAX_LABEL_TOKENS for member in set(members))
    return all(map(_is_flat, members)) and max(map(len, arrays)) > 1


def _is_flat(member: Any) -> bool:
    """Return whether a member is an entity or a relation, such as `["Hull", "city"]`."""
    values = list(member.values()) if isinstance(member, dict) else member
    is_flat = isinstance(values, list) and not any(isinstance(v, dict | list) for v in values)
    return is_flat and any(isinstance(value, str) for value in values)


def are_sentences(texts: Iterable[str], min_words: int = MAX_SEPARATED_TOKENS + 1) -> bool:
    """Return whether texts are prose, even if they recur under several wordings of a prompt.

    A sentence has `min_words` words. Those that most texts share do not count, so `The intent is
    lost card.` stays a label.
    """
    words = {text: tokenize(text) for text in set(texts)}
    counts = Counter(word for one in words.values() for word in set(one))
    sentences = sum(
        sum(2 * counts[word] <= len(words) for word in one) >= min_words
        for text, one in words.items()
        if len(one) >= MIN_SENTENCE_TOKENS and _SENTENCE_END.search(text)
    )
    return len(words) >= MIN_SENTENCES and 2 * sentences > len(words)


def are_separated_labels(texts: Sequence[str]) -> bool:
    """Return whether texts list labels, as `leak, urgent` does, unlike `Hull, England`."""
    lists = [[normalize(part) for part in _separated(text)] for text in texts]
    combined = [labels for labels in lists if len(labels) > 1]
    if len(combined) < MIN_COMBINED * len(lists) or not are_label_sets(lists):
        return False
    if any(len(tokenize(one)) > MAX_SEPARATED_TOKENS for one in set().union(*lists)):
        return False
    # In a name or a hierarchy, the later parts never come first.
    firsts = {labels[0] for labels in lists if labels}
    return any(not firsts.isdisjoint(labels[1:]) for labels in combined)
