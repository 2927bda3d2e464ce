"""Reads the numbers of a text with their units, which evaluation's checkers leave out."""

import re
from dataclasses import dataclass
from fractions import Fraction

from megadistill.evaluate.answers.numbers import numbers_in

_PREFIXES = {
    "G|giga": 9,
    "M|mega": 6,
    "k|kilo|千|к": 3,
    "d|deci": -1,
    "c|centi|厘": -2,
    "m|milli|毫|м": -3,
    "[\u00b5\u03bcu]|mc|micro|微|мк": -6,
    "n|nano": -9,
    "": 0,
}
"""A pattern for a metric prefix -> its power of ten."""
_UNITS = {
    "mm ?Hg": ("mmHg", 1),
    "(?:°|degrees?)? ?(?:C|Celsius)|℃": ("°C", 1),
    "(?:°|degrees?)? ?(?:F|Fahrenheit)": ("°F", 1),
    "min(?:ute)?s?|分钟": ("s", 60),
    "h|hrs?|hours?|小时": ("s", 3600),
    "days?|天": ("s", 86_400),
    "weeks?|周": ("s", 604_800),
    "months?|个月": ("month", 1),
    "years?|yrs?": ("month", 12),
    "s|sec(?:ond)?s?|秒": ("s", 1),
    "g|grams?|克|\u0433": ("g", 1),
    "[lL]|lit(?:er|re)s?|升|л": ("L", 1),
    "m|met(?:er|re)s?|米": ("m", 1),
    "oz|ounces?": ("oz", 1),
    "lbs?|pounds?": ("oz", 16),
    "inch(?:es)?": ("in", 1),
    "ft|foot|feet": ("in", 12),
    "miles?": ("in", 63_360),
    "tsp|teaspoons?": ("tsp", 1),
    "tbsp|tablespoons?": ("tsp", 3),
    "I?U|units?": ("U", 1),
    **{name: (name, 1) for name in ("mol", "Eq", "cal", "Gy", "Hz", "Pa", *"ABJKMNVW")},
}
"""A pattern for a unit -> its base unit, and how many of those it is."""
_UNIT = re.compile(
    rf"[ -]?(?P<per>/|per )? ?(?P<prefix>{'|'.join(_PREFIXES)})(?P<name>{'|'.join(_UNITS)})"
    r"(?![A-Za-z\u0400-\u04ff])(?:\^\{?(?P<power>[23])\}?)?"
)
_RANGE = re.compile(r" ?(?:-|to|and|or) ?")
_NUMBERING = re.compile(r"(?im)^[ \t#*_>-]*(?:step )?\d{1,2}[.):](?=\**[ \t]+\S)|</?answer>")


@dataclass(frozen=True, slots=True)
class Quantity:
    """A number with its unit. Two are equal if they are the same amount, as 1 g and 1000 mg are."""

    amount: Fraction
    unit: str
    """The base unit, or nothing if no known unit follows the number."""


def quantities(text: str) -> dict[Quantity, Quantity]:
    """Map each quantity of a text to its bare number. The numbers of list items are left out."""
    text = re.sub(r"(?<=[A-Za-z])/(?=\d)", " / ", _NUMBERING.sub(" ", text))
    result = {}
    unit = Quantity(Fraction(1), "")
    for number, following in reversed(numbers_in(text)):
        if not _RANGE.fullmatch(following):  # Both ends of `5 to 10 mg` have the unit.
            unit = _leading_unit(following)
        value = number.value * number.scale
        result[Quantity(value * unit.amount, unit.unit)] = Quantity(value, "")
    return result


def without_quantities(text: str) -> str:
    """Remove the digits of a text, and the units that follow them."""
    return re.sub(rf"\d[ {{]*(?:{_UNIT.pattern}[\u00b2\u00b3]?)*", " ", text)


def _leading_unit(text: str) -> Quantity:
    """Read the unit at the start of a text, with any denominators, as in `mg/kg per day`."""
    amount = Fraction(1)
    names: list[str] = []
    while (match := _UNIT.match(text)) and bool(match["per"]) == bool(names):
        exponent = next(v for key, v in _PREFIXES.items() if re.fullmatch(key, match["prefix"]))
        base, size = next(v for key, v in _UNITS.items() if re.fullmatch(key, match["name"]))
        power = int(match["power"] or 1) * (-1 if names else 1)
        amount *= (size * Fraction(10) ** exponent) ** power
        names.append(f"{base}^{power}")
        text = text[match.end() :]
    return Quantity(amount, " ".join(names))
