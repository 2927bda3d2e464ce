"""Finds the final number in an answer, and compares numbers in exact arithmetic.

A comma is a decimal mark only where it cannot separate thousands, and a single point always is one.
Units are ignored, and numbers in words are not read. Without a tolerance, 0.33 does not equal 1/3.
"""

import math
import re
import unicodedata
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction

from megadistill.evaluate.answers.text import FULL_STOPS, spaced_commas, standard_characters
from megadistill.evaluate.benchmarks.letters import MAX_CHARACTERS, unboxed

ROUNDING_ERROR = Fraction(1, 10**12)
"""Relative tolerance of non-integers, so that a stored 0.30000000000000004 equals 0.3."""
MAX_DIGITS = 400
"""Length above which a run of digits is a looping answer rather than a number."""
_SMALL_SCALES = dict.fromkeys("\u767e\ubc31", 100) | dict.fromkeys("\u5343\ucc9c", 1000)
_MYRIADS = dict.fromkeys("\u4e07\u842c\ub9cc", 10**4) | dict.fromkeys("\u4ebf\u5104\uc5b5", 10**8)
_CJK_SCALES = _SMALL_SCALES | _MYRIADS
"""The scales of Chinese, Japanese and Korean."""
SCALES = {
    "%": Fraction(1, 100),
    "percent": Fraction(1, 100),
    "thousand": Fraction(10**3),
    "million": Fraction(10**6),
    "billion": Fraction(10**9),
    "trillion": Fraction(10**12),
    "lakh": Fraction(10**5),
    "crore": Fraction(10**7),
    **{a + b: Fraction(_CJK_SCALES[a] * _MYRIADS[b]) for a in _CJK_SCALES for b in _MYRIADS},
    **{name: Fraction(value) for name, value in _CJK_SCALES.items()},
}
_NO_PREFIX = r"(?!\u5343[\u514b\u7c73\u74e6\u5361\u7126\u5e15\u4f0f\u8d6b]|\u767e[\u5206\u5e15])"
"""In Chinese, 1,000 is also the `kilo` of a unit, and 100 starts the word `percent`."""
SCALE = rf"{_NO_PREFIX}(?P<scale>(?ai:{'|'.join(SCALES)}))s?(?<![a-z](?=[a-z]))"
"""Regular expression for a name in `SCALES`, in any case."""
_CJK_SCALE = f"{_NO_PREFIX}[{''.join(_CJK_SCALES)}]{{1,2}}"
_GROUP = r"(?:\d,\d{3}|\d{1,4})(?:\.\d+)?(?!\d)"
_COMPOUND = re.compile(
    rf"(?<![\d.])(?:{_GROUP}{_CJK_SCALE}(?:(?<=[\uac00-\ud7a3]) )?){{1,6}}{_GROUP}(?:{_CJK_SCALE})?"
)
"""A number with scales between its digits. Korean puts a space after them."""
_CURRENCY = "[$\u00a2-\u00a5\u20a0-\u20bf]"
_DIGITS = r"(?:\d+(?:[.,]\d+)*|(?<!\.)\.\d+)"
_NUMBER = re.compile(
    rf"""
    (?<![A-Za-z\d^_])(?<!\^[-{{])(?<![A-Za-z]/)  # Not a part of CO2, x_1, m^2 or #DIV/0!.
    (?P<minus>(?<![)%-])-)?(?:{_CURRENCY}[ ]?(?P<late_minus>-)?)?
    (?:
        (?:(?P<whole>\d{{1,20}})[ ](?=\d+/\d))?
        (?P<numerator>{_DIGITS})[ ]?/[ ]?(?P<denominator>{_DIGITS})
      | (?:(?P<mantissa>{_DIGITS})[ ]?[x*\u00d7\u00b7][ ]?)?10\^[{{(]?(?P<power>[-+]?\d+)[}})]?
      | (?P<digits>{_DIGITS})(?:e(?P<exponent>[-+]?\d+))?
    )
    (?:[ ]?{SCALE})?
    """,
    re.VERBOSE | re.IGNORECASE,
)
_DECIMAL_POINT = re.compile(r"(?:\d*|[1-9]\d{0,2}(?:,\d{2,3})*,\d{3})(?:\.\d+)?")
_DECIMAL_COMMA = re.compile(r"\d+,\d+|[1-9]\d{0,2}(?:\.\d{3})+(?:,\d+)?")

_SUPERSCRIPTS = "\u207b\u2070\u00b9\u00b2\u00b3\u2074\u2075\u2076\u2077\u2078\u2079"
_SUPERSCRIPT_RUN = re.compile(f"[{_SUPERSCRIPTS}]+")
_VULGAR_FRACTION = re.compile(
    "(?<=\\d)(?=[\u00bc-\u00be\u2150-\u215e])|[\u00bc-\u00be\u2150-\u215e]"
)
_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?<=\d)(?:\{,\}|,\\!|\\,|[\u00a0\u2009\u202f'])(?=\d{3}(?!\d))", ""),
        (r"(?<![\d.,])[1-9]\d{0,2}(?: \d{3})+(?![\d/])", lambda run: run[0].replace(" ", "")),
        (r"\{,\}", ","),
        (r"(?<=\d)(?=\\[dt]?frac)", " "),
        (r"\\[dt]?frac(?:\{(-?[\d.,]+)\}|(\d))(?:\{([\d.,]+)\}|(\d))", r"\1\2/\3\4"),
        (r"\\(?:text|textbf|mathrm|mathbf|mbox)\{([^{}]*)\}", r"\1"),
        (r"\\(?:times|cdot)(?![a-z])", "*"),
        (r"\^\{?\\circ\}?|\\[ ,;!()\[\]]|\u00a0", " "),
        (r"\\(?=[$%])|\*\*", ""),
    )
]

_NUMBER_START = rf"[-+]?{_CURRENCY}{{0,2}}-?\.?\d"
# `#### 2. Add the rest` is a Markdown heading.
_HASHES = re.compile(rf"####[ \t]*(?={_NUMBER_START})(?!\d+[.):] +\w)")
_ANSWER_TAG = re.compile("<answer>", re.IGNORECASE)
_BOX = re.compile(r"(?=\\boxed\s*\{)")
ANNOUNCEMENT = (
    r"\banswer ?(?:is\b ?:?|:)"
    r"|\u7b54[\u6848\u3048] ?(?:[\u662f\u4e3a\u70ba\u306f] ?:?|:)"  # Chinese, Japanese
    r"|\ub2f5 ?(?:\uc740|:)"  # Korean
    r"|(?:\u043e\u0442\u0432\u0435\u0442|\u0909\u0924\u094d\u0924\u0930) ?:"  # Russian, Hindi
    r"|\u0627\u0644(?:\u062c\u0648\u0627\u0628|\u0625\u062c\u0627\u0628\u0629) ?:"  # Arabic
    r"|\u0e04\u0e33\u0e15\u0e2d\u0e1a ?(?:\u0e04\u0e37\u0e2d|:)"  # Thai
)
"""Regular expression for `answer is` and `Answer:`."""
# The number must follow directly, because `Answer:` also introduces whole solutions.
_ANNOUNCEMENT = re.compile(
    rf"(?:{ANNOUNCEMENT})(?!\s*\n *\d+[.)] )\s*(?:about |approximately )?(?={_NUMBER_START})",
    re.IGNORECASE,
)
_SENTENCE_END = re.compile(rf"[.!?]\s|[\n{FULL_STOPS}]")
# An accountant means a negative number by (3) or 3-, which others do not.
_UNCLEAR_SIGN = re.compile(rf"{_CURRENCY}?(?:\({_CURRENCY}?[\d.,]+%?\)|[\d.,]+-)")
_SYMBOLIC = re.compile(r"\\[A-Za-z]|[\u221a\u03c0]|\d\^")


@dataclass(frozen=True, slots=True)
class Number:
    """A number as it is written: `50%` has the value 50 and the scale 1/100."""

    value: Fraction
    scale: Fraction
    text: str

    def matches(self, reference: Number, absolute: float = 0, relative: float = 0) -> bool:
        """Return whether this number is within either tolerance of the reference.

        A question may ask for percent or millions, so a scale that only one side has is optional.
        """
        readings = [self.value * self.scale / reference.scale]
        if 1 in (self.scale, reference.scale):
            readings.append(self.value)
        target = reference.value
        tolerance = max(Fraction(str(absolute)), Fraction(str(relative)) * abs(target))
        if self.value.denominator > 1 or target.denominator > 1:
            tolerance = max(tolerance, ROUNDING_ERROR * abs(target))
        return any(abs(reading - target) <= tolerance for reading in readings)


def final_number(text: str) -> Number | None:
    """Find the number that a text marks as its result, or else its last number."""
    text = _plain(text)
    marked = _marked_part(text)
    if marked is not None:
        return _first_number(marked)
    matches = list(_NUMBER.finditer(text))
    return _parse(matches[-1]) if matches else None


def numbers_in(text: str) -> list[tuple[Number, str]]:
    """List the numbers of a text, each with the text up to the next one."""
    text = _plain(text)
    matches = list(_NUMBER.finditer(text))
    ends = [*(match.start() for match in matches[1:]), len(text)]
    return [
        (number, text[match.end() : end][:MAX_CHARACTERS])
        for match, end in zip(matches, ends, strict=False)
        if (number := _parse(match))
    ]


def reference_number(text: str) -> Number | None:
    """Find the final number of a reference. Return None if there is any doubt, as in `3 or 4`."""
    text = _plain(text)
    if _UNCLEAR_SIGN.fullmatch(text.strip()):
        return None
    part = _marked_part(text)
    if part is None:
        sentences = [one for one in _SENTENCE_END.split(text) if _NUMBER.search(one)]
        part = sentences[-1].rpartition("=")[2] if sentences else ""
    return _first_number(part) if len(_NUMBER.findall(part)) == 1 else None


def is_numeric(text: str) -> bool:
    """Return whether a text is a bare number or marks one as its result. `007` is a code."""
    plain = _plain(text).strip()
    is_bare = _NUMBER.fullmatch(plain.removesuffix(".")) and not re.match(r"0\d", plain)
    return bool(is_bare or _marked_part(plain)) and reference_number(text) is not None


def tagged_answer(text: str) -> str:
    """Return what follows the last `<answer>` up to its closing tag, or else an empty string."""
    _, *parts = _ANSWER_TAG.split(text)
    return re.split("(?i)</answer>", parts[-1])[0].strip() if parts else ""


def joined_compounds(text: str) -> str:
    """Write out each Chinese, Japanese or Korean number that has scales between its digits."""
    return _COMPOUND.sub(_compound_digits, text)


def _compound_digits(compound: re.Match[str]) -> str:
    total = group = Decimal(0)
    for digits, names in re.findall(r"([\d.]+)([^\d ]*)", compound[0].replace(",", "")):
        group += Decimal(digits) * _SMALL_SCALES.get(names[:1], 1)
        if names[-1:] in _MYRIADS:
            total += group * math.prod(_MYRIADS.get(name, 1) for name in names)
            group = Decimal(0)
    return format(total + group, "f")


def _plain(text: str) -> str:
    """Take the content of an `<answer>` tag, and rewrite its notation as `_NUMBER` reads it."""
    text = tagged_answer(text) or text
    text = _SUPERSCRIPT_RUN.sub(lambda run: "^" + unicodedata.normalize("NFKC", run[0]), text)
    text = _VULGAR_FRACTION.sub(lambda one: unicodedata.normalize("NFKC", one[0]) or " ", text)
    text = joined_compounds(standard_characters(spaced_commas(text))).replace("\u2044", "/")
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    return text


def _marked_part(text: str) -> str | None:
    r"""Return the result after `####`, in `\boxed{}` or after `answer is`, in that order."""
    for marker in (_HASHES, _BOX, _ANNOUNCEMENT):
        ends = [match.end() for match in marker.finditer(text)]
        if not ends:
            continue
        rest = text[ends[-1] : ends[-1] + MAX_CHARACTERS]
        part = unboxed(rest) if marker is _BOX else _SENTENCE_END.split(rest)[0]
        part = part.rpartition("=")[2]
        if marker is _BOX:  # A box with several numbers holds an expression or a list.
            return part if len(_NUMBER.findall(part)) == 1 else ""
        if _NUMBER.search(part):
            return part
    return None


def _first_number(part: str) -> Number | None:
    match = _NUMBER.search(part)
    return (
        None if match is None or _SYMBOLIC.search(part.replace(match[0], "0", 1)) else _parse(match)
    )


def _parse(match: re.Match[str]) -> Number | None:
    """Convert a match of `_NUMBER`. Return None for text such as `1.2.3` or `2^x`."""
    exponent = match["power"] or match["exponent"] or "0"
    if len(match[0]) > MAX_DIGITS or abs(int(exponent)) > MAX_DIGITS:
        return None
    if match.string.startswith("^", match.end()):
        return None
    try:
        value = _decimal(match["numerator"] or match["mantissa"] or match["digits"] or "1")
        value /= _decimal(match["denominator"] or "1")
    except ValueError, ZeroDivisionError:
        return None
    value = (value + int(match["whole"] or 0)) * Fraction(10) ** int(exponent)
    sign = -1 if match["minus"] or match["late_minus"] else 1
    scale = SCALES.get((match["scale"] or "").lower(), Fraction(1))
    return Number(sign * value, scale, match[0])


def _decimal(digits: str) -> Fraction:
    """Read digits in English notation, or with a decimal comma if they cannot be English."""
    if _DECIMAL_POINT.fullmatch(digits):
        return Fraction(digits.replace(",", ""))
    if _DECIMAL_COMMA.fullmatch(digits):
        return Fraction(digits.replace(".", "").replace(",", "."))
    raise ValueError(digits)
