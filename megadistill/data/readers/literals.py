"""Parses JSON, and the Python or NumPy reprs that table cells hold, within the limits."""

import ast
import io
import json
import tokenize
import warnings
from itertools import islice, pairwise
from typing import Any

from megadistill.data.readers import limits
from megadistill.data.readers.raw_rows import BadRowError


def parsed(value: Any) -> Any:
    """Parse a string that holds a list or a mapping. Return any other value unchanged.

    Raises `BadRowError` if the string's content is past a limit.
    """
    text = value.strip() if isinstance(value, str) else ""
    if text[:1] + text[-1:] not in ("[]", "{}"):
        return value
    for parse in (parse_json, _parse_python):
        try:
            content = parse(text)
        except BadRowError:
            raise
        except ValueError, TypeError, SyntaxError, tokenize.TokenError:
            continue
        # The row that holds the text has passed its own size limit.
        limits.check_value(content, limits.Longest(limits.MAX_ROW_SIZE + len(text)))
        return content
    return value


def parse_json(text: str) -> Any:
    """Parse JSON. Raises `JSONDecodeError`, or `BadRowError` if a limit makes that impossible."""
    limits.check_json_size(text)
    try:
        return json.loads(text)
    except RecursionError:
        raise limits.too_deep() from None
    except json.JSONDecodeError:
        raise
    except ValueError:
        raise limits.too_many_digits() from None


def _parse_python(text: str) -> Any:
    """Parse a Python repr, or a NumPy repr, which has no commas between elements.

    pandas writes NumPy reprs when it saves list columns from Parquet as CSV.
    """
    with warnings.catch_warnings(action="ignore"):
        try:
            tokens = _without_arrays(_tokens(text))
            commas = [a not in "[{(,:-" and b not in "]}),:" for a, b in pairwise([*tokens, ","])]
            pairs = zip(tokens, commas, strict=True)
            return ast.literal_eval("".join(word + ", " * comma for word, comma in pairs))
        except RecursionError, MemoryError:  # The parser raises both for deep nesting.
            raise limits.too_deep() from None
        except (SyntaxError, tokenize.TokenError) as error:
            if "too many nested" in str(error):
                raise limits.too_deep() from None
            raise


def _without_arrays(tokens: list[str]) -> list[str]:
    """Reduce each `array([...], dtype=object)`, NumPy's repr of a nested list, to `([...])`."""
    kept: list[str] = []
    for token in tokens:
        if token == "(" and kept[-1:] == ["array"]:
            kept.pop()
        elif token == ")" and kept[-4:-1] == [",", "dtype", "="]:
            del kept[-4:]
        kept.append(token)
    return kept


def _tokens(text: str) -> list[str]:
    if len(text) <= limits.MAX_LITERAL_SIZE:
        stream = tokenize.generate_tokens(io.StringIO(text).readline)
        tokens = [token.string for token in islice(stream, limits.MAX_LITERAL_TOKENS + 1)]
        if len(tokens) <= limits.MAX_LITERAL_TOKENS:
            return [word for word in tokens if word.strip()]
    why = (
        f"has a Python literal above the limit of {limits.MAX_LITERAL_SIZE >> 20} MiB or "
        f"{limits.MAX_LITERAL_TOKENS:,} tokens; save it as JSON"
    )
    raise BadRowError("too_large", why)
