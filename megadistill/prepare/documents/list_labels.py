"""Writes the number of a list item in the formats of Word and HTML."""

_ROMAN = {
    "m": 1000,
    "cm": 900,
    "d": 500,
    "cd": 400,
    "c": 100,
    "xc": 90,
    "l": 50,
    "xl": 40,
    "x": 10,
    "ix": 9,
    "v": 5,
    "iv": 4,
    "i": 1,
}
_CHINESE_DIGITS: tuple[str, ...] = ("", *"一二三四五六七八九")


def format_number(number: int, style: str) -> str:
    """Write a number in one of Word's `numFmt` styles. Rare styles are written in digits."""
    match style:
        case "none" | "bullet":
            return ""
        case "decimalZero":
            return f"{number:02}"
        case "upperLetter" | "upperRoman":
            return format_number(number, style.replace("upper", "lower")).upper()
        case "lowerLetter" if 0 < number < 800:
            repeats, letter = divmod(number - 1, 26)
            return chr(ord("a") + letter) * (repeats + 1)
        case "lowerRoman" if 0 < number < 4000:
            return _roman(number)
        case _ if style.startswith("decimalEnclosedCircle") and 0 < number <= 20:
            return chr(ord("①") + number - 1)
        case _ if style.startswith(("chineseC", "japaneseC", "taiwaneseC")) and 0 < number < 100:
            tens, ones = divmod(number, 10)
            prefix = f"{_CHINESE_DIGITS[tens]}十".lstrip("一") if tens else ""
            return prefix + _CHINESE_DIGITS[ones]
    return str(number)


def _roman(number: int) -> str:
    text = ""
    for letters, value in _ROMAN.items():
        count, number = divmod(number, value)
        text += letters * count
    return text
