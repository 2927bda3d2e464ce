"""Reads JSON Lines, a JSON array, or a sequence of indented objects, whatever the extension."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, TextIO

from megadistill.data.readers import limits
from megadistill.data.readers.limits import Longest
from megadistill.data.readers.literals import parse_json
from megadistill.data.readers.raw_rows import BadRowError, Contents
from megadistill.data.readers.text import lines_of, open_text

CHUNK = 1 << 20
"""Characters that are read at a time from a file whose rows are not lines."""
_DECODER = json.JSONDecoder()
_NOT_SPACE = re.compile(r"\S")
_OLD_MAC_LINES = re.compile(r"\r\s*?\{")
_INDENTED_START = re.compile(r'\s*(\[\s*\n\s*\{|\[\s*\{\s*\n\s*"|\{\s*\n\s*")')
_LONGEST_TOKEN = len("-Infinity") + len(r"\ud83c")
"""A syntax error this close to the end of a buffer may only be a truncated token."""
_ROW_FIELD = re.compile(
    r"messages|conversations?|prompt|question|query|problem|instruction|input|text|chosen|tools"
    r"|choices|options|answers",
    re.IGNORECASE,
)
"""The fields that show an object to be a row itself, whatever lists it has."""
_ROWS_FIELD = re.compile(
    r"(?:\w+_)?(?:data(?:set)?|rows|records|examples|instances|samples|pairs)|train|test",
    re.IGNORECASE,
)
"""The names that show a list to hold the rows, even next to a text such as a description."""
_ANSWER_FIELD = re.compile(r"answer|response|output|completion|messages|conversations?", re.I)
_PROSE = re.compile(r"[^!-~]")
"""A space or a character beyond ASCII, which a version or a type's name does not have."""
_TURN_FIELDS = frozenset(("role", "from", "speaker"))


def read_json(file: Path, longest: Longest, wanted: set[int] | None) -> Contents:
    """Stream a JSON file's rows. In JSON Lines, a row's number is that of its line."""
    if (key := wrapping_key(file, longest)) is not None:
        with open_text(file, longest) as stream:
            members = _Document(stream, longest).flat_members()
            yield from enumerate((value for name, _, value in members if name == key), start=1)
        return
    if _is_document(file, longest):
        with open_text(file, longest) as stream:
            yield from enumerate(_Document(stream, longest).rows(), start=1)
        return
    for number, line in _lines(file, longest):
        if wanted is None or number in wanted:
            yield number, _parse_line(line)


def count_json(file: Path, longest: Longest) -> int | None:
    """Return the number of the last row of JSON Lines, or None if the rows are not lines."""
    if _is_document(file, longest) or wrapping_key(file, longest) is not None:
        return None
    return max((number for number, _ in _lines(file, longest)), default=0)


def read_array(file: Path, longest: Longest) -> Iterator[Any]:
    """Stream the elements of a file that holds one array. Raises `BadRowError`."""
    with open_text(file, longest) as stream:
        yield from _Document(stream, longest).rows()


def read_object(file: Path, longest: Longest, key: str, shrink: Callable[[Any], Any]) -> Any:
    """Read a file that holds one object, with `shrink` applied to each element of the array `key`.

    The limits apply to each of these elements and each other member. Raises `BadRowError`.
    """
    with open_text(file, longest) as stream:
        return _Document(stream, longest).members(key, shrink)


def wrapping_key(file: Path, longest: Longest) -> str | None:
    """Name the list of rows, if a `.json` file is one object with exactly one such list."""
    if ".json" not in map(str.lower, file.suffixes):
        return None
    keys = set()
    has_prose = False
    has_rows = False
    with open_text(file, longest) as stream, suppress(BadRowError):
        for name, is_element, value in _Document(stream, longest).flat_members():
            if _ROW_FIELD.fullmatch(name):
                return None
            if is_element and isinstance(value, dict) and _TURN_FIELDS.isdisjoint(value):
                keys.add(name)
                has_rows = has_rows or bool(_ROWS_FIELD.fullmatch(name)) or _is_example(value)
            elif not is_element and isinstance(value, str) and _PROSE.search(value):
                has_prose = True
        if len(keys) == 1 and (has_rows or not has_prose):
            return keys.pop()
    return None


def _is_example(value: dict[str, Any]) -> bool:
    """Return whether an object has both a prompt and an answer."""
    return all(any(map(field.fullmatch, value)) for field in (_ROW_FIELD, _ANSWER_FIELD))


def _is_document(file: Path, longest: Longest) -> bool:
    """Return whether the file is an array of rows or has rows that span lines.

    JSON Lines whose first line is damaged are still JSON Lines, so that the line can be skipped.
    """
    with open_text(file, longest) as stream:
        head = stream.read(CHUNK)
    text = head.lstrip()
    first_line, _, rest = text.partition("\n")
    if _INDENTED_START.match(head):
        return True
    if text.startswith("[") and (not rest.strip() or ".json" in map(str.lower, file.suffixes)):
        return True
    if not text.startswith(("[", "{")) or not isinstance(_parse_line(first_line), BadRowError):
        return False
    with suppress(ValueError, RecursionError):
        value, end = _DECODER.raw_decode(text[1:].lstrip() if text[0] == "[" else text)
        return isinstance(value, dict) and (text[0] == "[" or end > len(first_line))
    return False


def _lines(file: Path, longest: Longest) -> Iterator[tuple[int, str]]:
    """Yield the lines that are not blank, with their numbers."""
    with open_text(file, longest) as stream:
        newline = "" if _OLD_MAC_LINES.search(stream.readline(CHUNK)) else "\n"
    with open_text(file, longest, newline) as stream:
        number = 0
        try:
            for number, line in enumerate(lines_of(stream, longest), start=1):
                if not line.isspace():
                    yield number, line
        except BadRowError as error:
            raise ValueError(f"{file}: row {number + 1} {error.why}") from None


def _parse_line(line: str) -> Any:
    try:
        # Files that were joined with `cat` keep their byte order marks.
        return parse_json(line.removeprefix("\ufeff"))
    except BadRowError as error:
        return error
    except json.JSONDecodeError as error:
        why = (
            f"is not JSON: {error.msg} at column {error.pos + 1}; expected one JSON object per "
            "line, or one array of objects"
        )
        return BadRowError("not_json", why)


class _Document:
    """A JSON text that is decoded one row at a time, through a buffer of bounded size."""

    def __init__(self, stream: TextIO, longest: Longest) -> None:
        self._stream = stream
        self._longest = longest
        self._buffer = ""
        self._position = 0
        self._lines_before = 0

    def rows(self) -> Iterator[Any]:
        """Yield an array's elements, or else the top-level values. Raises `BadRowError`."""
        if not self._take("["):
            while self._peek():
                yield self._value()
            return
        for _ in self._entries("]"):
            yield self._value()
        if self._peek():
            raise self._not_json("Extra data after the array", self._position)

    def members(self, key: str, shrink: Callable[[Any], Any]) -> dict[str, Any]:
        """Decode an object, shrinking the elements of its array `key`. Raises `BadRowError`."""
        members = {}
        for name in self._names():
            if name == key and self._take("["):
                members[name] = [shrink(self._value()) for _ in self._entries("]")]
            else:
                members[name] = self._value()
        return members

    def flat_members(self) -> Iterator[tuple[str, bool, Any]]:
        """Yield an object's names and values. An array's elements come singly, flagged as such."""
        for name in self._names():
            if self._take("["):
                yield from ((name, True, self._value()) for _ in self._entries("]"))
            else:
                yield name, False, self._value()

    def _names(self) -> Iterator[str]:
        """Stop before each value of the file's only object, for the caller to decode it."""
        if not self._take("{"):
            raise self._not_json("Expecting an object", self._position)
        for _ in self._entries("}"):
            name = self._value()
            if not isinstance(name, str) or not self._take(":"):
                raise self._not_json("Expecting a name and ':'", self._position)
            yield name
        if self._peek():
            raise self._not_json("Extra data after the object", self._position)

    def _entries(self, end: str) -> Iterator[None]:
        """Stop before each entry of an open array or object, for the caller to decode it."""
        for index in count():
            if self._take(end):
                return
            if index and not self._take(","):
                raise self._not_json(f"Expecting ',' or '{end}'", self._position)
            if self._peek() == end:
                raise self._not_json("Trailing comma", self._position)
            yield

    def _peek(self) -> str:
        """Skip whitespace and return the next character, or '' at the end of the file."""
        while not (match := _NOT_SPACE.search(self._buffer, self._position)):
            self._position = len(self._buffer)
            if not self._extend():
                return ""
        self._position = match.start()
        return match[0]

    def _take(self, character: str) -> bool:
        is_next = self._peek() == character
        self._position += is_next
        return is_next

    def _value(self) -> Any:
        self._peek()
        while True:
            try:
                value, end = _DECODER.raw_decode(self._buffer, self._position)
            except json.JSONDecodeError as error:
                is_truncated = error.pos + _LONGEST_TOKEN >= len(self._buffer)
                is_truncated |= error.msg.startswith("Unterminated string")
                if not (is_truncated and self._extend()):
                    raise self._not_json(error.msg, error.pos) from None
            except RecursionError:
                raise limits.too_deep() from None
            except ValueError:
                raise limits.too_many_digits() from None
            else:
                # A number near the end of the buffer may continue.
                is_open = isinstance(value, int | float) and end + 2 >= len(self._buffer)
                if not (is_open and self._extend()):
                    self._position = end
                    return value

    def _extend(self) -> bool:
        """Drop the decoded text and read more. Return False at the end of the file."""
        pending = len(self._buffer) - self._position
        if pending > self._longest.size:
            raise limits.too_long(self._longest)
        limits.check_json_size(self._buffer, self._position)
        # Doubling keeps the total work on a long row linear. It stops where one more step could
        # add more than MAX_VALUES values.
        size = min(max(CHUNK, pending), 2 * limits.MAX_VALUES, self._longest.size + 1 - pending)
        if more := self._stream.read(size):
            self._lines_before += self._buffer.count("\n", 0, self._position)
            self._buffer = self._buffer[self._position :] + more
            self._position = 0
        return bool(more)

    def _not_json(self, problem: str, position: int) -> BadRowError:
        line = self._lines_before + self._buffer.count("\n", 0, position) + 1
        if position >= len(self._buffer):
            problem = "the file ends early"
        return BadRowError("not_json", f"is not JSON: {problem.removesuffix(' at')} on line {line}")
