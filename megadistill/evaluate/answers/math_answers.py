r"""Finds the result in a response or a reference, and has math-verify compare the two.

math-verify reads LaTeX between delimiters, and numbers that follow a space. It takes any other word
for a product of variables, so `\boxed{36 dollars}` is not 36. Results are therefore rewritten as
plain LaTeX first, in the same way on both sides. That removes a final period, a currency sign, a
unit and a trailing remark. A unit that could be a variable is optional, so `2 N` equals `2N` and
`2`. A box takes precedence over an `<answer>` tag that has only words.
"""

import logging
import re
import threading
import unicodedata
from collections.abc import Callable
from decimal import Decimal
from importlib.util import find_spec
from typing import Any

from megadistill.evaluate.answers.numbers import (
    ANNOUNCEMENT,
    SCALE,
    SCALES,
    joined_compounds,
    tagged_answer,
)
from megadistill.evaluate.answers.text import FULL_STOPS, spaced_commas, standard_characters
from megadistill.evaluate.benchmarks.letters import unboxed

MAX_CHARACTERS = 1000
"""Length above which a text is not a bare result."""
TIMEOUT_S = 5
"""Time limit of each call to math-verify, where no worker process enforces one."""
_SYMBOLS = str.maketrans(
    {"\u2260": r"\ne ", "\u221e": r"\infty ", "\u00d7": r"\times ", "\u00f7": r"\div "}
    | {"\u00b7": r"\cdot ", "\u00b1": r"\pm ", "\u2264": r"\le ", "\u2265": r"\ge "}
    | {"\u221a": r"\sqrt", "\u3001": ", ", "\u060c": ", "}
    | {"\u2208": r"\in ", "\u222a": r"\cup ", "\u2229": r"\cap "}
)
_GREEK_WORD = r"\b[\u0391-\u03c9]*[\u03ac-\u03af\u03cc-\u03ce]\w*"
"""Greek letters with an accent, which variables never have."""
_PI = re.compile(rf"({_GREEK_WORD})|\u03c0")
_NEGATIVE = re.compile(r"(?:\b[Nn]egative |[\u8d1f\u8ca0])(?=\d)")
_OR = re.compile(r"(?<=\d) ?(?:\u6216\u8005?|\u307e\u305f\u306f|\ub610\ub294|\u0438\u043b\u0438) ?")
"""The word `or` in Chinese, Japanese, Korean and Russian."""
_UNICODE_ROOT = re.compile(r"\u221a\s*(\d+(?:\.\d+)?|[a-z]|\([^()]*\))")
_SUPERSCRIPTS = re.compile("[\u207b\u2070\u00b9\u00b2\u00b3\u2074-\u2079]+")
_VULGAR_FRACTION = re.compile("[\u00bc-\u00be\u2150-\u215e]")
_MIXED_NUMBER = re.compile(r"(-?\d+) (\d+)/(\d+)")
_GROUPED_NUMBER = re.compile(r"-?[1-9]\d{0,2}(?:(?:[ \u00a0\u2009\u202f]|\\,)\d{3})+(?:\.\d+)?")
_E_NOTATION = re.compile(r"[-+]?\d+(\.\d*)?e[-+]?\d{1,3}", re.IGNORECASE)
_DECIMAL_COMMA = re.compile(r"\A(-?\d+),(\d\d?)\Z")
_CURRENCY = re.compile(
    r"(?:\b(?:US|HK|NT|NZ|[ACRS])(?=\\?\$ ?\d))?\\?\$"
    r"|[\u00a2-\u00a5\u20a0-\u20bf]|\b(?:USD|EUR|GBP|Rs\.?)(?= ?\d)"
)

_BOX = re.compile(r"\\boxed\s*\{((?:[^{}]|\{[^{}]*\})*)\}")
_DELIMITED = re.compile(r"\\boxed|\\[(\[]|(?<![\\\d])\$[^$]+(?<!\\)\$(?!\d)")
_WHOLE_FORMULA = re.compile(r"\$\$?([^$]+)\$\$?|\\[(\[]((?:(?!\\[(\[]).)+)\\[)\]]", re.DOTALL)
_TEXT = re.compile(r"\\(?:text|textbf|mathrm|mbox)\s*\{([^{}]*)\}")
_ANNOUNCED = re.compile(rf"(?:{ANNOUNCEMENT})[\s*]*", re.IGNORECASE)
_REMARK = re.compile(r"\A- |(?:!|:\)|\dL|\d (?:\([A-Z]\)|[A-Z]+|(?i:[ap]\.?m)))\Z")
"""What is part of a formula in a box, but not in prose: a bullet, `42!`, `5 (B)` or `3 L`."""
_AFTERTHOUGHT = re.compile(
    r"-?\d[\d.,/]*(?: \([-+*/^=.\d ]*(?:\\(?:times|cdot|div)[-+*/^=.\d ]+)*\)\.?\Z"
    r"|[,;] -?\d[\d./]* (?!(?:are|and|or|square) )[a-z']+ (?!-?\d)\w)"
)
"""A number and then its derivation or another clause: `5 (2+3)` or `5, 10 was wrong`."""
_LAYOUT = re.compile(r"\\(?:left|right)\b|(?<!\\)\\[ ,;!]|(?<=\\)[dt](?=frac)|\s")
_LOOSE_NUMBER = re.compile(r"(?<=[^\x00-\x7f])[:(]?(?=-?\$?\d)|(?<=\d)(?=[^\x00-\x7f])")

_OTHER_LETTER = r"[^\W\d_A-Za-z\u0370-\u03ff]"
"""A letter that is neither ASCII nor Greek."""
_NAMES = (
    r"(?:arc)?(?:sin|cos|tan|cot|sec|csc)h?|log|exp|sqrt|max|min|mod|gcd|lcm|det|lim|inf(?:inity)?"
    r"|alpha|beta|gamma|delta|theta|lambda|sigma|omega|phi|abc[a-z]*|[b-df-hj-np-tv-z]+|and|or"
)
"""The runs of letters that belong in a formula: functions, variables, and the `and` of a list."""
_LATIN_WORD = rf"(?!(?:{_NAMES})(?![a-z]))[A-Za-z]{{3}}"
_WORD = re.compile(
    rf"(?<![\\A-Za-z\d])(?<!begin{{)(?<!end{{)(?<!array}}{{){_LATIN_WORD}|{_OTHER_LETTER}"
    rf"|{_GREEK_WORD}"
)
_SHORT_WORD = re.compile(
    r"(?<![\\\w])(?!(?:ln|or|pi)\b)(?:[A-Za-z]{2}(?:,? +-?\w|'[a-z])|[A-Za-z]{1,2}: +-?\d)"
)
"""A word that could be two variables, except that no operator follows it, as in `It is 6`."""
_SHORT_UNITS = (
    r"(?:[kcm]m|kg|m[lL]|k?Hz|k[JWN]|k?Wh|[KMGT]B|ft|oz|lbs?|[hy]rs?|pcs|[mk]ph|rpm|sq|tb?sp|yds"
    r"|(?<=\ )(?:mg|ms|nm|in))\b"  # Without a space, these are products, such as a weight.
)
_QUANTITY = re.compile(
    rf"""
    (?P<value>.*?(?:[\d}})%]|\\pi))
    (?P<unit>
        (?:
            \ +(?=(?:[A-Z]-)?{_LATIN_WORD}|[A-Za-z]{{1,2}}[\u00c0-\u024f\u1e00-\u1eff])
          | \ +(?={_GREEK_WORD}|[mgsLNJ]/)
          | \ *(?={_SHORT_UNITS}|[^\x00-\x7f\u0370-\u03ff\u2190-\u22ff])  # Not an operator.
        )
        (?:[^\d\\=+*^<>(){{}},]|\^\{{?[23]\}}?)+
    )
    """,
    re.VERBOSE,
)
_UNIT_OR_VARIABLE = re.compile(
    r"""
    (?<=\\boxed\{)(-?[\d.,]+)\ +
    (?:[Mkdm\u03bc]?[ACFJKLMNVWgms\u03a9]|Pa|eV|dB|Nm|mi|yd|ha|qt|pts?|cc|kr|wks?|mo|TVs|CDs)
    (?:\^[23]|\^\{[23]\})?(?=\})
    """,
    re.VERBOSE,
)
_BRACKETED_UNIT = re.compile(rf"(?<=\d) +\( ?((?:{_LATIN_WORD}|{_SHORT_UNITS})[-A-Za-z /]*)\)\Z")
_APPROXIMATELY = re.compile(r"\A(?:about|approximately|around|[~\u2248]) *", re.IGNORECASE)
_OPERATION = re.compile(
    r"\b(?:or|and|pi|factorial|squared|cubed|root|dozen|hundred|half|halves"
    r"|(?:third|fourth|fifth|sixth|seventh|eighth|ninth|tenth|hundredth)s?)\b"
)
"""The words after a number that change its value."""
_QUALIFIER = re.compile(
    r"(?:\b(?:than|not|minus|twice|(?:root|half) of)|[\u5927\u5c0f]\u4e8e|[\u221b\u221c]|-) ?$"
    r"|[a-z]$",
    re.IGNORECASE,
)
"""What makes the number after it a part of something else, as in `x - 1` or `less than 5`."""
_SCALED = re.compile(
    r"(?<![\d./^])(?<!\d,)(?P<number>\d+(?:,\d{3})*(?:\.\d+)?)"
    rf"(?P<markup>\$?(?: ?\\text\{{)?) ?(?!%|percent){SCALE}",
    re.IGNORECASE,
)


def has_math_verify() -> bool:
    """Return whether math-verify, which is in the `eval` extra, is installed."""
    return find_spec("math_verify") is not None


def written_result(text: str) -> str:
    """Return the last box, or else the announced result or the whole text, without its spacing."""
    text = _standard(text)
    _, box, rest = text.rpartition("\\boxed")
    result = unboxed(box + rest) if box else _ANNOUNCED.split(text.rpartition("####")[2])[-1]
    return _LAYOUT.sub("", _formula(result) or _trimmed(result))


def have_same_result(response: str, reference: str) -> bool:
    """Compare two results as they are written, and then with math-verify if it is installed."""
    if written_result(response) == written_result(reference) != "":
        return True
    # The time limit uses a signal, which only the main thread can handle.
    timeout_s = TIMEOUT_S if threading.current_thread() is threading.main_thread() else None
    return has_math_verify() and bool(math_reward(response, reference, timeout_s))


def math_reward(response: str, reference: str, timeout_s: int | None = None) -> float | None:
    """Return 1 if the results of two texts are equivalent, or None if the reference has none."""
    from math_verify import verify  # noqa: PLC0415 - optional, slow to import

    # Its own time limit would score a response as wrong, and it warns when that is turned off.
    logging.getLogger("math_verify").setLevel(logging.ERROR)
    truth, bare_truth = _readings(reference, _reference_reading)
    if not _parse(truth, timeout_s):
        return None
    answer, bare_answer = _readings(response, _response_reading)
    # The question may have asked for millions or liters, so one side may leave them out.
    pairs = dict.fromkeys([(truth, answer), (bare_truth, answer), (truth, bare_answer)])
    values = ((_parse(a, timeout_s), _parse(b, timeout_s)) for a, b in pairs)
    return float(any(verify(a, b, timeout_seconds=timeout_s) for a, b in values))


def _readings(text: str, read: Callable[[str], str]) -> tuple[str, str]:
    """Read a text with and without its scale, as in `2 million`, and a unit such as `2 L`."""
    text = _standard(text)
    unscaled = read(_SCALED.sub(r"\g<number>\g<markup>", text))
    return read(_SCALED.sub(_multiplied, text)), _UNIT_OR_VARIABLE.sub(r"\1", unscaled)


def _multiplied(scaled: re.Match[str]) -> str:
    value = Decimal(scaled["number"].replace(",", "")) * int(SCALES[scaled["scale"].lower()])
    return f"{value.normalize():f}{scaled['markup']}"


def _parse(text: str, timeout_s: int | None) -> list[Any]:  # SymPy expressions and strings.
    from math_verify import parse  # noqa: PLC0415 - optional, slow to import

    values: list[Any] = parse(text, parsing_timeout=timeout_s)
    return values


def _response_reading(text: str) -> str:
    """Rewrite a response so that math-verify finds its result."""
    if "\\boxed" in text:
        return _with_plain_boxes(text)
    after_hashes = text.rpartition("\n")[2].split("####")[1:][-1:]
    for part in (*after_hashes, *_ANNOUNCED.split(text)[1:][-1:], text):
        if _AFTERTHOUGHT.match(part.strip()):
            return _boxed(_trimmed(part.split()[0]))
        if (formula := _formula(part)) and not _REMARK.search(formula):
            return _boxed(formula)
    return _LOOSE_NUMBER.sub(" ", text)


def _reference_reading(text: str) -> str:
    """Rewrite a reference for math-verify. One such as `3 hours 20 minutes` becomes empty."""
    if "\\boxed" in text:
        return _with_plain_boxes(text)
    text = text.rpartition("####")[2].strip()
    result = _ANNOUNCED.split(text)[-1]
    is_delimited = _DELIMITED.search(text)
    is_prose = not is_delimited and re.search(r"\d", result) and not re.search(r"[\\^]", result)
    for part in (result, _concluding_quantity(result)) if is_prose else (result,):
        if formula := _formula(part):
            return _boxed(formula)
    if is_delimited:
        return text
    is_code = result.isascii() and len(result.split()) == 1  # Such as `NaHCO3`.
    return _boxed(_trimmed(result)) if result and (is_code or not is_prose) else ""


def _standard(text: str) -> str:
    """Take the content of an `<answer>` tag, and rewrite Unicode notation as LaTeX."""
    tagged = tagged_answer(text)
    is_in_words = _WORD.search(tagged) and not re.search(r"[\d\\]", tagged)
    if tagged and not (is_in_words and "\\boxed" in text):
        text = tagged
    text = spaced_commas(text)
    text = _SUPERSCRIPTS.sub(lambda run: f"^{{{unicodedata.normalize('NFKC', run[0])}}}", text)
    text = _VULGAR_FRACTION.sub(_as_fraction, text)
    text = _UNICODE_ROOT.sub(r"\\sqrt{\1}", standard_characters(text))
    text = _PI.sub(lambda match: match[1] or r"\pi ", text)
    text = _NEGATIVE.sub("-", _OR.sub(" or ", joined_compounds(text)))
    return text.translate(_SYMBOLS).strip()


def _as_fraction(character: re.Match[str]) -> str:
    numerator, denominator = unicodedata.normalize("NFKC", character[0]).split("\u2044")
    return rf"\frac{{{numerator}}}{{{denominator}}}"


def _boxed(formula: str) -> str:
    return rf"\boxed{{{formula}}}"


def _with_plain_boxes(text: str) -> str:
    return _BOX.sub(lambda box: _boxed(_formula(box[1]) or _trimmed(box[1])), text)


def _trimmed(text: str) -> str:
    """Remove a final period, and Markdown's emphasis around the text."""
    text = text.strip().removeprefix("**").removesuffix("**").strip("` ")
    if not text.endswith(("..", "\\right.")):
        text = text.rstrip(f".{FULL_STOPS}")
    return re.sub(r"\A(?:\*+|__)|(?<=\d)[*_,;]+\Z", "", text.removesuffix("**").strip("` "))


def _formula(text: str) -> str | None:
    """Return a bare result as LaTeX without its unit, or None if the text has other words."""
    text = _trimmed(text)
    if whole := _WHOLE_FORMULA.fullmatch(text):
        text = _trimmed(" ".join((whole[1] or whole[2]).split()))
    if not 0 < len(text) <= MAX_CHARACTERS or "\n" in text or _DELIMITED.search(text):
        return None
    if (words := _TEXT.fullmatch(text)) and re.search(r"\d", words[1]):
        text = _trimmed(words[1])
    text = _CURRENCY.sub("", text).removesuffix(r"\text{}").strip()
    text = re.sub(r" ?\bper ?cent\b", "%", _APPROXIMATELY.sub("", text))
    text = _BRACKETED_UNIT.sub(r" \1", text)
    if (quantity := _QUANTITY.fullmatch(text)) and not _OPERATION.search(quantity["unit"]):
        text = _DECIMAL_COMMA.sub(r"\1.\2", quantity["value"])
    if any(word.search(_TEXT.sub("", text)) for word in (_WORD, _SHORT_WORD)):
        return None
    if _E_NOTATION.fullmatch(text):  # LaTeX would read the e as Euler's number.
        return format(Decimal(text), "f")
    if _GROUPED_NUMBER.fullmatch(text):
        return re.sub(r"[^-\d.]", "", text)
    mixed = _MIXED_NUMBER.fullmatch(text)
    return mixed.expand(r"\1\\frac{\2}{\3}") if mixed else text


def _concluding_quantity(text: str) -> str:
    """Return the last sentence that has a number, from that number on. Empty if it is not alone."""
    sentences = re.split(rf"[.!?]\s|[\n{FULL_STOPS}]", text)
    last = next(one for one in reversed(sentences) if re.search(r"\d", one)).rpartition("=")[2]
    start = re.fullmatch(r"([^\d\\+*/^<>()]*?)(-?\$?\.?\d.*)", last)
    return start[2] if start and not _QUALIFIER.search(start[1]) else ""
