"""Reads typed entities from JSON, from lists by type, or from markup within a sentence."""

import re
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

from megadistill.evaluate.answers.json_values import comparable, find_value, whole_value
from megadistill.evaluate.answers.label_sets import are_unordered
from megadistill.evaluate.answers.programs import is_code
from megadistill.evaluate.answers.text import normalize, standard_characters, tokenize

Entity = tuple[str, Any]
"""A type, and a text or another JSON value."""

MAX_TOKENS = 8
SPARSE_SHARE = 0.3
"""Share of the fields that are empty, from which an answer without values would score well."""
_TYPE_KEYS = ("type", "label", "entity_type", "category", "tag", "entity_group")
_NOTHING = re.compile(r"|none|null|n/a|-|\[\]|(?:there are )?no (?:\w+ )?entit(?:y|ies)[\w ]*")
_MARKUP = tuple(
    map(
        re.compile,
        (
            r"<(?P<type>[\w-]+)>(?P<text>[^<>\n]+)</(?P=type)>",
            r"\[(?P<text>[^\[\]\n]+)\]\((?P<type>[\w-]+)\)",
            r"\[(?P<text>[^\[\]|\n]+)\| ?(?P<type>[\w -]+)\]",
            r"\[(?P<type>[\w-]+(?= ?:)|[A-Z_]{2,}(?= ))[ :]+(?P<text>[^\[\]\n]+)\]",
            r"@@(?P<text>[^@#\n]+)##(?P<type>)",
        ),
    )
)
_TYPE = re.compile(r"[^\W\d][\w/-]*(?: \w+){0,2}")
_BULLET = re.compile(r"^ *(?:[-*\u2022]|\d+[.)]) +|\*\*", re.MULTILINE)
_SUFFIXED = re.compile(r"(?:^|[,;])([^(),;:\n]+) \(([^\W\d][\w -]*)\)\.?", re.MULTILINE)
_ENTRY_END = re.compile(r"\n|[;|,](?=[^:;|,\n]+: )")


def entity_set(text: str, *, case_sensitive: bool = False) -> frozenset[Hashable] | None:
    """Read a text's entities, or return None if it is in no notation for them."""
    if (entities := _read(text)) is None:
        return None
    return frozenset((normalize(kind), comparable(one, case_sensitive)) for kind, one in entities)


def has_entities(text: str, prompt: str) -> bool:
    """Return whether a text is an object of lists, or gives types to short parts of its prompt."""
    if (value := whole_value(text)) is not None:
        members = list(value.values()) if isinstance(value, dict) else [None]
        return all(
            isinstance(one, list) and not any(isinstance(x, int | float) for x in one)
            for one in members
        )
    if not (entities := _from_text(text)):
        return entities is not None and all(":" in line for line in text.splitlines())
    source = normalize(prompt)
    if markup := next((one for one in _MARKUP if one.search(text)), None):
        sentence = markup.sub(r"\g<text>", text)
        return not markup.fullmatch(text) and normalize(sentence) in source
    if not all(any(_TYPE.fullmatch(one.strip()) for one in pair) for pair in entities):
        return False
    words = [word for entity in entities for word in entity]
    # Prose has other words than these, those of the prompt and the names of empty types.
    rest = set(tokenize(re.sub(r"(?m)^.{1,40}:|\W", " ", text)))
    rest -= set(tokenize(re.sub(r"\W", " ", " ".join([prompt, *words]))))
    are_quoted = all(any(normalize(one) in source for one in pair if one) for pair in entities)
    are_short = all(len(tokenize(word)) <= MAX_TOKENS for word in words)
    is_whole = len(rest) <= 2 and not _has_unread_answer(text, prompt)
    return are_quoted and are_short and is_whole and not is_code(text)


def _has_unread_answer(text: str, prompt: str) -> bool:
    """Return whether a text has more than entities, headings and a copy of its prompt's ending."""
    lines = (line.strip() for line in _BULLET.sub("", standard_characters(text)).splitlines())
    return any(
        tokenize(line)
        and _from_text(line) is None
        and not (line.endswith(":") or line.startswith(("#", "```")))
        and not normalize(prompt).endswith(normalize(line))
        for line in lines
    )


def are_entity_objects(values: Sequence[Any], min_share: float) -> bool:
    """Return whether JSON objects consist mainly of unordered lists, or have many empty fields."""
    fields = [leaf for value in values if isinstance(value, dict) for leaf in _leaves(value)]
    lists = [field for field in fields if isinstance(field, list) and field]
    if not fields or any(isinstance(one, int | float) for field in lists for one in field):
        return False
    if sum(field in (None, "", [], {}) for field in fields) >= SPARSE_SHARE * len(fields):
        return True
    return 2 * len(lists) >= len(fields) and are_unordered(lists, min_share)


def are_entity_texts(texts: Sequence[str], prompts: Sequence[str], min_share: float) -> bool:
    """Return whether texts have entities, apart from those that say so or repeat their prompt."""
    rows = list(zip(texts, prompts, strict=True))
    others = [row for row in rows if not _is_nothing(row[0]) and row[0] not in row[1]]
    typed = [text for text, prompt in others if has_entities(text, prompt)]
    has_several = any(len(_read(text) or ()) > 1 for text in typed)
    return has_several and len(typed) >= min_share * max(len(others), len(rows) / 5)


def _leaves(value: dict[str, Any]) -> Iterator[Any]:
    for member in value.values():
        yield from _leaves(member) if isinstance(member, dict) and member else [member]


def _is_nothing(value: Any) -> bool:
    return value is None or (isinstance(value, str) and bool(_NOTHING.fullmatch(normalize(value))))


def _read(text: str) -> list[Entity] | None:
    if _is_nothing(text):
        return []
    value = whole_value(text)
    if value is None and (start := re.search(r"""\[\s*[{\[(]|\{\s*["'}]""", text)):
        value = find_value(text, list if start[0][0] == "[" else dict)
    return _from_text(text) if value is None else list(_from_json(value, ""))


def _from_json(value: Any, kind: str) -> Iterator[Entity]:
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _from_json(member, f"{kind}.{key}" if kind not in ("", "entities") else key)
    elif isinstance(value, list):
        yield from (_member(one, kind) for one in value if not _is_nothing(one))
    elif not _is_nothing(value):
        yield kind, value


def _member(value: Any, kind: str) -> Entity:
    """Read a list's member, which may have its own type, as `{"text": ..., "type": ...}` does."""
    if kind in ("", "entities") and isinstance(value, dict | list) and len(value) == 2:
        if isinstance(value, list):
            return str(value[1]), value[0]
        if key := next((key for key in _TYPE_KEYS if key in value), None):
            return str(value[key]), next(one for other, one in value.items() if other != key)
    return kind, value


def _from_text(text: str) -> list[Entity] | None:
    text = _BULLET.sub("", standard_characters(text))
    for markup in _MARKUP:
        if matches := list(markup.finditer(text)):
            return [(match["type"], match["text"]) for match in matches]
    entries = [re.split(r":| -+>? ", entry, maxsplit=1) for entry in _ENTRY_END.split(text)]
    entries = [entry for entry in entries if len(entry) == 2 and entry[1].strip()]
    if not entries:
        return [(kind, name) for name, kind in _SUFFIXED.findall(text)] or None
    return [
        (kind, name)
        for kind, names in entries
        for name in re.split(r",(?!\d{3})|[;|\u3001]", names.strip(" []"))
        if not _is_nothing(name)
    ]
