"""The limits on users' data, which bound the memory and the recursion that reading it takes.

docs/data.md lists them. All are far above what real training data needs.
"""

import re
import sys
from collections.abc import Sized
from pathlib import Path
from typing import Any, NamedTuple

from megadistill.data.readers.raw_rows import BadRowError

MAX_ROW_SIZE = 64 << 20
"""Characters in a row, or bytes in a row of a binary file."""
MAX_DEPTH = 100
"""Levels of nested lists and objects in a row, and again in a cell that holds JSON."""
MAX_VALUES = 4_000_000
"""List elements and object members in a row. Each takes about 100 bytes once it is parsed."""
MAX_LITERAL_SIZE = 4 << 20
"""Characters of a cell that holds a Python literal."""
MAX_LITERAL_TOKENS = 500_000
"""Tokens of such a literal. Python's parser needs about 600 bytes for each."""
MAX_DIGITS = sys.int_info.default_max_str_digits
"""Digits of an integer. Python does not convert longer ones to or from text."""
MAX_TURNS = 10_000
"""Turns of a conversation."""
MAX_COLUMNS = 16_384
"""Columns of a table, as in Excel."""
MAX_EXPANSION = 500
"""Unpacked bytes per stored byte of a compressed file. Text typically has 3 to 10."""
MIN_ROWS_CHECKED = 200_000
"""A file with more rows than this needs at least one stored byte for each."""
MIN_WORKBOOK_CHECKED = 1 << 20
"""A workbook that unpacks to fewer bytes than this is exempt from `MAX_EXPANSION`."""
MAX_WORKBOOK_SIZE = 1 << 30
"""Unpacked bytes of a workbook, all of whose text is held in memory."""
MAX_SPARSENESS = 100
"""Cells that a sheet's rows span, per cell with content. Empty cells take time but no space."""
MIN_CELLS_CHECKED = 500_000
"""A sheet that spans fewer cells than this is exempt from `MAX_SPARSENESS`."""

_TOO_LARGE_INTEGER: int = 10**MAX_DIGITS
# Matches JSON with more than MAX_VALUES commas and opening brackets outside its strings.
_TOO_MANY_VALUES = re.compile(
    r'(?:(?:"(?:[^"\\]++|\\.)*+"|[^",\[{]++)*+[,\[{]){' + str(MAX_VALUES + 1) + "}+"
)


class Longest(NamedTuple):
    """A limit on the size of a row, which bounds memory use."""

    size: int = MAX_ROW_SIZE
    """Maximum number of characters."""
    key: str = ""
    """The setting that raises the limit, for error messages."""

    def __str__(self) -> str:
        return f"{self.size >> 20} MiB" + (f" ({self.key})" if self.key else "")


DEFAULT = Longest()


def too_long(longest: Longest) -> BadRowError:
    """Return the error for a row past the size limit."""
    why = f"is longer than {longest}, the limit for a row; shorten, split or remove it"
    return BadRowError("too_large", why)


def too_deep() -> BadRowError:
    """Return the error for a row past `MAX_DEPTH`."""
    why = f"is nested deeper than the limit of {MAX_DEPTH} levels; flatten or remove it"
    return BadRowError("too_deep", why)


def too_many_values() -> BadRowError:
    """Return the error for a row past `MAX_VALUES`."""
    why = f"has more values than the limit of {MAX_VALUES:,}; remove the fields that are not needed"
    return BadRowError("too_large", why)


def too_many_digits() -> BadRowError:
    """Return the error for a row with an integer past `MAX_DIGITS`."""
    why = f"has an integer with more than the limit of {MAX_DIGITS:,} digits; write it as a string"
    return BadRowError("too_large", why)


def check_json_size(text: str, start: int = 0) -> None:
    """Raise `BadRowError` if parsing the JSON in `text[start:]` would exceed `MAX_VALUES`."""
    if len(text) - start > MAX_VALUES and _TOO_MANY_VALUES.match(text, start):
        raise too_many_values()


def check_turns(turns: Sized, name: str) -> None:
    """Raise `BadRowError` if the conversation in the field `name` has too many turns."""
    if len(turns) > MAX_TURNS:
        why = f"has {len(turns):,} turns in {name!r}, above the limit of {MAX_TURNS:,}; split it"
        raise BadRowError("too_large", why)


def check_expansion(file: Path, unpacked: int, stored: int, allowance: int) -> None:
    """Raise `ValueError` if `stored` bytes unpack to implausibly many, and to over `allowance`."""
    if unpacked > max(allowance, MAX_EXPANSION * stored):
        raise ValueError(
            f"{file}: {stored:,} stored bytes expand to {unpacked >> 20:,} MiB, above the limit of "
            f"{MAX_EXPANSION} times their size. If the content is real, save it as uncompressed "
            "JSON Lines."
        )


def expansion_allowance(longest: Longest) -> int:
    """Return the unpacked size up to which `MAX_EXPANSION` does not apply: any row must fit."""
    return 2 * max(longest.size, MAX_ROW_SIZE)


def check_row_count(file: Path, count: int, stored: int) -> None:
    """Raise `ValueError` if `stored` bytes unpack to implausibly many rows."""
    if count > stored and count > MIN_ROWS_CHECKED:
        raise ValueError(
            f"{file}: {stored:,} stored bytes expand to {count:,} rows, above the limit of one row "
            "per byte. If the content is real, save it as uncompressed JSON Lines."
        )


def checked(content: Any, longest: Longest = DEFAULT) -> Any:
    """Return a row's content, or a `BadRowError` if it is past a limit or is not valid Unicode."""
    try:
        check_value(content, longest)
    except BadRowError as error:
        return error
    return content


def check_value(content: Any, longest: Longest = DEFAULT) -> None:
    """Raise `BadRowError` if a value is past a limit or is not valid Unicode.

    It is visited level by level, without recursion, so a list that contains itself is too deep.
    """
    level = [content]
    texts: list[str] = []
    num_values = 0
    for _ in range(MAX_DEPTH + 1):
        containers = []
        for value in level:
            if isinstance(value, str):
                texts.append(value)
            elif isinstance(value, (dict, list, tuple)):
                containers.append(value)
            elif isinstance(value, int) and abs(value) >= _TOO_LARGE_INTEGER:
                raise too_many_digits()
        if not containers:
            _check_texts(texts, longest)
            return
        num_values += sum(map(len, containers))
        if num_values > MAX_VALUES:
            raise too_many_values()
        level = _members(containers)
    raise too_deep()


def _members(containers: list[Any]) -> list[Any]:
    """List the containers' elements, keys and values."""
    members: list[Any] = []
    for container in containers:
        members += container
        if isinstance(container, dict):
            members += container.values()
    return members


def _check_texts(texts: list[str], longest: Longest) -> None:
    if sum(map(len, texts)) > longest.size:
        raise too_long(longest)
    try:
        for text in texts:
            if not text.isascii():
                text.encode()
    except UnicodeEncodeError as error:
        code = ord(error.object[error.start])
        why = f"contains the unpaired Unicode surrogate {code:#x}"
        if 0xDC80 <= code <= 0xDCFF:  # `surrogateescape` maps undecodable bytes to this range.
            why = (
                f"is not UTF-8: found the byte {code - 0xDC00:#x}; save the file as UTF-8 (in "
                "Excel, as CSV UTF-8 or .xlsx), or convert a Windows-1252 file with "
                "`iconv -f cp1252 -t utf-8`"
            )
        raise BadRowError("not_unicode", why) from None
