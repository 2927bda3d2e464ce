"""Decides which multiple-choice option a short answer names, by its letter or by its text."""

import re
import unicodedata
from collections.abc import Mapping

SPECIES = re.compile(
    r"[A-J]\.\s*(?i:albicans|anthracis|baumannii|botulinum|burgdorferi|cereus|coli|diff|difficile"
    r"|diphtheriae|ducreyi|elegans|faecalis|faecium|falciparum|fragilis|fumigatus|henselae"
    r"|histolytica|influenzae|israelii|jejuni|lamblia|melanogaster|neoformans|perfringens"
    r"|pertussis|pneumoniae|pylori|sapiens|subtilis|tetani|thaliana|trachomatis|vaginalis)\b"
)
"""Common abbreviated species names, which only their spelling tells from a label and its text."""

_MARKUP = re.compile(
    r"""
      \\(?:text)?color\{\w+\} | \\[()\[\]]
    | \\(?:text\w*|math\w+|bold\w*|[fm]box|bf|rm|[Ll]arge|displaystyle|left|right|underline)\b\s*\{?
    | <(?![A-J]>)/?\w+> | <\|.* | \[/INST\].*  # Tags, and special tokens with all that follows.
    """,
    re.VERBOSE,
)
_SPACING = re.compile(r"\\(?:[ ,;:!]|q?quad\b)")
_LEAD_IN = re.compile(
    r"(?:[\s*_`{\"(]*(?:I (?:think|believe|choose|pick|would (?:say|choose))"
    r"|it|that|the|correct|best|answer|option|choice|is|would be)\b[\s:]*)+",
    re.IGNORECASE,
)
_LABEL = re.compile(
    r"[^\w\\]*_*(?P<letter>[A-J])(?![^\W_])(?P<closing>(?:\s*[)\]}]|[>$*_`\"\u201d])*)(?P<rest>.*)"
)
_ANOTHER = re.compile(r"[\s(]*(?:[,/&]|(?i:or|and)\b)[\s(\[*]*(?:[A-JT]|I[IV]+)(?![\w'\u2019])")
"""Matches a second option or numeral: `B or C` is not a choice, but `B, a beta blocker` is."""
_ENDING = re.compile(r"[^\w+\-\u2212'\u2019\u2032^=]*")
_EXPLANATION = re.compile(
    r"""
      \s*[,;](?:\s|[^\x00-\x7f]) | \s*:(?!\w\b) | \s*\u3002
    | \s*\u2014 | \s+[-\u2013]+\s+(?!\w{1,2}\W*$)  # A dash, but not the minus in `A - B`.
    | \s+\((?!\w\)) | \s+(?:is|because|since|and\s+(?:not|that)|which|seems|appears)\b
    """,
    re.VERBOSE,
)
_CONTINUATION = re.compile(r"\s+(?:as|best|due|fits|given|remains|with|would)\b")
"""Matches words that can follow a label, but also the article `A` or the pronoun `I`."""
_CLAUSE_END = re.compile(r"\.\s|,?\s(?:because|since)\b|\s[-\u2013]\s(?=[^\W\d]{3})|\u2014")


def option_named(answer: str, options: Mapping[str, str]) -> str | None:
    """Return the letter of the option that one line of text names, or None.

    `options` maps each letter to its text, which may be empty if unknown. A letter that begins a
    word, a name or a formula (`D-dimer`, `B cells`, `F = ma`) is not a label.
    """
    whole = _without_markup(answer)
    lead_in = _LEAD_IN.match(whole)
    text = whole[lead_in.end() :] if lead_in else whole
    label = _LABEL.match(text)
    if label and label["letter"] not in options:
        label = None
    if label and _ENDING.fullmatch(label["rest"]):
        return label["letter"]
    if letter := _option_with_text(whole, options) or _option_with_text(text, options):
        return letter
    if label and _is_label(label, options):
        return label["letter"]
    clauses = (text[: end.start()] for end in _CLAUSE_END.finditer(text) if end.start() > 2)
    return next(filter(None, (_option_with_text(clause, options) for clause in clauses)), None)


def _without_markup(text: str) -> str:
    text = unicodedata.normalize("NFKC", text.replace("\uff08", " ("))
    return _MARKUP.sub("", _SPACING.sub(" ", text)).strip()


def _spelling(text: str) -> str:
    """Reduce text to what distinguishes two options: no spaces, emphasis or final period."""
    compact = re.sub(r"[\s*_`${}\"]", "", text).rstrip(".")
    return re.sub("[\u2010-\u2013\u2212]", "-", compact)


def _option_with_text(text: str, options: Mapping[str, str]) -> str | None:
    """Find the one option with this text, which may be followed by its letter in parentheses."""
    spelling = _spelling(text)
    spellings = {letter: _spelling(_without_markup(option)) for letter, option in options.items()}
    for fold in (str, str.casefold):  # Case alone distinguishes the genotypes `Aa` and `AA`.
        letters = [
            letter
            for letter, option in spellings.items()
            if option and fold(spelling.removesuffix(f"({letter})")) == fold(option)
        ]
        if len(letters) == 1:
            return letters[0]
    return None


def _is_label(label: re.Match[str], options: Mapping[str, str]) -> bool:
    """Check that the text after a letter is consistent with the letter being the choice."""
    letter, closing, rest = label.group("letter", "closing", "rest")
    option = _spelling(_without_markup(options[letter]))
    words = _spelling(rest.lstrip(". "))
    if option and _repeats(rest, option, is_bracketed=")" in closing and rest[:1] == " "):
        return True
    if _ANOTHER.match(rest) or SPECIES.match(letter + rest) or _starts_other_option(label, options):
        return False
    if rest.startswith("."):
        following = rest.lstrip(". *{}")
        is_option = option.casefold().startswith(words[:12].casefold())
        is_initials = re.match(r"\.\w\b(?!\s)", rest) is not None  # `D.C.`
        return not is_initials and (not option or is_option or not following[:1].islower())
    if _EXPLANATION.match(rest) or (letter not in "AI" and _CONTINUATION.match(rest)):
        return True
    if not re.match(r"\s|[A-Z]", rest) or not words[:1].isalnum():  # `(E)-butene`, `$F$ = ma`
        return False
    if closing:  # `(B) cells` is a label, but `**B** cells` is emphasis.
        return closing.strip("*_$}")[-1:] in (")", "]") or not words[0].islower()
    return len(words) > 2 and option.startswith(words[:12])


def _repeats(rest: str, option: str, *, is_bracketed: bool) -> bool:
    """Check whether the text after a letter is the spelling of its option."""
    ending = "" if is_bracketed else r"s?[)\]]?$"
    pattern = rf"[-.:=>,\u2014\u2192(\[]*{re.escape(option)}{ending}"
    return re.match(pattern, _spelling(rest), re.IGNORECASE) is not None


def _starts_other_option(label: re.Match[str], options: Mapping[str, str]) -> bool:
    """Check whether the letter and the word after it are how only another option begins."""
    first_word = re.match(r"\W*\w+", label["rest"])
    if first_word is None:
        return False
    start = _spelling(label["letter"] + first_word[0]).casefold()
    letters = [
        letter
        for letter, option in options.items()
        if re.match(r"[A-J]\W", option) and _spelling(option).casefold().startswith(start)
    ]
    return bool(letters) and label["letter"] not in letters
