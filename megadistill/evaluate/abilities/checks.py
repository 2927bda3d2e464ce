"""The rules that templates name. Each returns why a response fails, or None if it passes."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from megadistill.evaluate.abilities.facts import stated_value, with_digits
from megadistill.evaluate.abilities.functions import body_text, find_function
from megadistill.evaluate.answers.degenerate import is_looping, words_of
from megadistill.evaluate.answers.json_values import comparable, find_json
from megadistill.evaluate.answers.languages import language_of
from megadistill.evaluate.answers.numbers import final_number
from megadistill.evaluate.protocol import Response

MIN_PREFIX = 5
"""A shorter keyword takes only an inflection, so that `read` does not match `ready`."""

LIST_MARKERS = {"bullet": r"[-*+\u2022]", "numbered": r"[*# ]*\d+[.)]\**"}
_CONCLUSION = re.compile(
    r"\A\W*(?:so|thus|therefore|hence|no|wait|actually)\b|\banswer\b|\\boxed", re.IGNORECASE
)


def _ends(response: Response, _: bool) -> str | None:
    return "does not stop within the length limit" if response.is_truncated else None


def _min_words(response: Response, count: int) -> str | None:
    return "too short for an answer" if len(set(words_of(response.answer))) < count else None


def _max_words(response: Response, count: int) -> str | None:
    return f"more than {count} words" if len(words_of(response.answer)) > count else None


def _topic(response: Response, keywords: str) -> str | None:
    """Require a form of one of the keywords. An underscore in a keyword stands for a space."""
    forms = [
        word.replace("_", "[ -]")
        if len(word) >= MIN_PREFIX
        else rf"(?:{word}s?|{word.removesuffix('e')}{word[-1]}?(?:e[sd]|ers?|ings?))\b"
        for word in keywords.split()
    ]
    is_on_topic = re.search(rf"\b_*(?:{'|'.join(forms)})", response.answer, re.IGNORECASE)
    return None if is_on_topic else "off topic"


def _says(response: Response, values: Sequence[object]) -> str | None:
    """Require the first value rather than the others, which are distractors."""
    index = stated_value(response.answer, values)
    if index is None:
        return f"does not say {values[0]}"
    return f"says {values[index]} instead of {values[0]}" if index else None


def _form(response: Response, pattern: str) -> str | None:
    return None if re.search(pattern, response.answer, re.DOTALL) else "not in the requested form"


def _list(response: Response, wanted: Mapping[str, Any]) -> str | None:
    """Require a number of distinct list items."""
    marker = LIST_MARKERS[wanted["style"]]
    entries = re.findall(rf"^ ?{marker} +(\S.*)", response.answer, re.MULTILINE)
    if len(entries) != wanted["count"]:
        return f"{len(entries)} {wanted['style']} items instead of {wanted['count']}"
    return "repeats a list item" if len(set(entries)) < len(entries) else None


def _json(response: Response, wanted: dict[str, Any] | list[Any]) -> str | None:
    value = find_json(response.answer, type(wanted))
    if value is None:
        return "no valid JSON of the requested type"
    is_equal = comparable(value, case_sensitive=False) == comparable(wanted, case_sensitive=False)
    return None if is_equal else "wrong JSON content"


def _json_keys(response: Response, keys: Sequence[str]) -> str | None:
    """Require a JSON object that has the keys, with any values."""
    value = find_json(response.answer, dict)
    if value is None:
        return "no valid JSON of the requested type"
    return None if set(keys) <= {key.lower() for key in value} else "wrong JSON content"


def _number(response: Response, wanted: Mapping[str, Any]) -> str | None:
    """Require the final number, ignoring the question's own, as in `12, which is 5 + 7`."""
    given = rf"(?<![\d.,])(?:{'|'.join(wanted['given'])})(?![.,]?\d)"
    new_numbers = re.sub(given, "x", response.answer)
    if not re.search(r"\d", new_numbers):
        new_numbers = re.sub(given, "x", with_digits(response.answer))
    sentences = [one for one in re.split(r"\n|\.\** ", new_numbers) if re.search(r"\d", one)]
    readings = [response.answer, new_numbers]
    # An answer that draws no conclusion at its end may give the result first, and then explain it.
    if sentences and not _CONCLUSION.search(sentences[-1]):
        clauses = re.split(r"[,:] | \(| because ", sentences[0])
        readings += [sentences[0], next(one for one in clauses if re.search(r"\d", one))]
    if response.is_truncated:  # Its last number is arbitrary.
        readings += sentences
    numbers = filter(None, map(final_number, readings))
    is_right = any(number.value == wanted["result"] for number in numbers)
    return None if is_right else f"does not arrive at {wanted['result']}"


def _function(response: Response, wanted: Mapping[str, str]) -> str | None:
    """Require a function with the given signature, whose body matches a pattern."""
    name, *parameters = re.findall(r"\w+", wanted["signature"])
    function = find_function(response.answer, name)
    if function is None or [argument.arg for argument in function.args.args] != parameters:
        return f"no valid definition of {wanted['signature']}"
    body = body_text(function)
    is_plausible = "return " in body and re.search(wanted["body"], body, re.DOTALL)
    return None if is_plausible else "the function lacks the required operation"


def _defines(response: Response, pattern: str) -> str | None:
    """Require a valid function whose name matches a pattern, with more than a placeholder body."""
    names = re.findall(rf"\bdef ({pattern})\(", response.answer)
    functions = filter(None, (find_function(response.answer, name) for name in names))
    has_body = any(body_text(function) not in ("", "pass", "...") for function in functions)
    return None if has_body else "no valid function"


def _language(response: Response, wanted: str) -> str | None:
    language = language_of(response.answer, expected=wanted)
    return None if language == wanted else f"in {language} instead of {wanted}"


def _thinks(response: Response, _: bool) -> str | None:
    if response.thought is None:
        return "no thought"
    if not words_of(response.thought):
        return "empty thought"
    # A long thought that checks its work repeats many phrases, so only its start is examined.
    return "the thought repeats itself" if is_looping(response.thought[:400]) else None


CHECKS: dict[str, Callable[[Response, Any], str | None]] = {
    "ends": _ends,
    "min_words": _min_words,
    "max_words": _max_words,
    "topic": _topic,
    "says": _says,
    "form": _form,
    "list": _list,
    "json": _json,
    "json_keys": _json_keys,
    "number": _number,
    "function": _function,
    "defines": _defines,
    "language": _language,
    "thinks": _thinks,
}
