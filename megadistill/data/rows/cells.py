"""Reads the values of a row's fields, and keeps track of which fields were read.

A table cell may hold a list as JSON or as a Python or NumPy repr. Values are typed `Any` because
users' files can hold any JSON.
"""

import datetime
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from megadistill.config.rows import SidecarConfig
from megadistill.data.images.folders import ImageFolders
from megadistill.data.readers.class_labels import ClassIndex
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed

Values = Mapping[str, Any]
_TRUE = ("true", "wahr", "vrai", "verdadero", "verdadeiro", "vero", "waar", "prawda", "истина")
_FALSE = ("false", "falsch", "faux", "falso", "onwaar", "fałsz", "ложь")
_BOOLEANS = dict.fromkeys(_TRUE, True) | dict.fromkeys(_FALSE, False)
"""Excel writes booleans in the language of its user."""
_DEFAULTS = SidecarConfig()


class Cells:
    """The fields of one row. A name such as `extra_info.answer` refers to a nested field."""

    __slots__ = (
        "for_rewards",
        "image_folder",
        "is_padded",
        "keeps_unfinished",
        "notes",
        "num_image_parts",
        "settings",
        "turn_values",
        "used",
        "values",
    )

    def __init__(
        self,
        values: Values,
        *,
        is_padded: bool = False,
        settings: SidecarConfig = _DEFAULTS,
        for_rewards: bool = False,
        keeps_unfinished: bool = False,
    ) -> None:
        self.values = values
        self.settings = settings
        self.is_padded = is_padded
        """Whether a null in an object stands for a missing key, as in Parquet and Arrow."""
        self.for_rewards = for_rewards
        """Whether the answer is only a reference for rewards, which prefer a ground truth."""
        self.keeps_unfinished = keeps_unfinished
        """Whether an answer that was cut off is used, as it can be in a divergence."""
        self.image_folder: ImageFolders | None = None
        """The base folders of image paths, or None if images are rejected."""
        self.num_image_parts = 0
        """The number of content parts whose image is in a field of its own."""
        self.used: set[str] = set()
        self.turn_values: list[tuple[str, Any]] = []
        """The dotted names and the values of the turns' unread keys that may hold images."""
        self.notes: list[str] = []
        """Sentences that tell the user what else of the row is not used."""

    def peek(self, name: str) -> Any:
        """Return a field's value, or None, without marking the field as used."""
        value = self.values.get(name)
        if value is None and "." in name:
            parent, _, key = name.rpartition(".")
            holder = parsed(self.peek(parent))
            value = holder.get(key) if isinstance(holder, dict) else None
        return None if is_absent(value) else value

    def take(self, name: str) -> Any:
        """Return a field's value, or None, and mark the field as used."""
        self.used.add(name)
        return self.peek(name)

    def find(self, names: Iterable[str]) -> str | None:
        """Return the first of `names` that has a value and is not used yet."""
        for name in names:
            is_candidate = (name in self.values or "." in name) and name not in self.used
            if is_candidate and not is_blank(self.peek(name)):
                return name
        return None

    def require(self, name: str) -> Any:
        """Take a field's value. Raises `BadRowError` if there is none."""
        value = self.take(name)
        if value is None:
            raise missing(self.values, name)
        return value

    def text(self, name: str, empty: str) -> str:
        """Take a field's text. Raises `BadRowError`, with the reason `empty` if it is blank."""
        text = as_text(self.require(name), name)
        if is_blank(text):
            raise BadRowError(empty, f"has no text in {name!r}")
        return text


def text_of(values: Values, name: str, empty: str) -> str:
    """Return a field's text. Raises `BadRowError`, with the reason `empty` if the text is blank."""
    return Cells(values).text(name, empty)


def as_text(value: Any, name: str) -> str:
    """Return a string, number, class or date as text. Raises `BadRowError` for any other value."""
    if isinstance(value, ClassIndex):
        return value.name
    if isinstance(value, datetime.date):  # `datasets` reads dates in JSON text as timestamps.
        return str(value).removesuffix(" 00:00:00")
    if not isinstance(value, str | int | float):
        kind = type(value).__name__
        raise BadRowError("not_text", f"has a {kind} in {name!r}, expected text")
    return str(value)


def as_scalar(value: Any) -> Any:
    """Convert the text of a boolean or a number, as CSV stores them. Other values are unchanged."""
    if not isinstance(value, str):
        return value
    with suppress(ValueError):
        return float(value)
    return _BOOLEANS.get(value.strip().lower(), value)


def is_absent(value: Any) -> bool:
    """Return whether a value is None or NaN, which pandas uses for missing values."""
    return value is None or (isinstance(value, float) and value != value)


def is_blank(value: Any) -> bool:
    """Return whether a value is absent, whitespace, or an empty list or object."""
    if isinstance(value, str):
        return not value or value.isspace()
    return not value if isinstance(value, list | dict) else is_absent(value)


def has_keys(value: Any, *names: str) -> bool:
    """Return whether a value is an object with all of these keys."""
    return isinstance(value, dict) and all(name in value for name in names)


def missing(values: Values, name: str) -> BadRowError:
    """Build the error for a required field that has no value."""
    if name in values:
        return BadRowError("missing_fields", f"has no value in {name!r}")
    why = f"has no field {name!r}; its fields are {sorted(map(str, values))}"
    if nested := [str(key) for key, value in values.items() if _holds_rows(value)]:
        why += (
            f". If the rows are nested in {nested[:3]}, save them as one JSON array or one per line"
        )
    return BadRowError("missing_fields", why)


def _holds_rows(value: Any) -> bool:
    """Return whether a value is an object or a list of them, other than a chat."""
    first = value[0] if isinstance(value, list) and value else value
    return isinstance(first, dict) and first.keys().isdisjoint(("role", "from"))


def json_value(value: Any, *, is_padded: bool) -> Any:
    """Copy a value as JSON values. With `is_padded`, the keys whose value is null are dropped."""
    if isinstance(value, dict):
        return {
            str(key): json_value(item, is_padded=is_padded)
            for key, item in value.items()
            if item is not None or not is_padded
        }
    if isinstance(value, list | tuple):
        return [json_value(item, is_padded=is_padded) for item in value]
    return value if value is None or isinstance(value, str | int | float) else str(value)
