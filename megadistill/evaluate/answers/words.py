"""Splits a text into stemmed words, and marks the names and what is negated."""

import re
from dataclasses import dataclass
from functools import lru_cache

from megadistill.evaluate.answers.text import FULL_STOPS, UNSPACED, standard_characters

_LETTER = rf"(?:[^\W\d_{UNSPACED}]|[\u0900-\u0963])"
_WORD = re.compile(
    rf"(?P<number>(?:(?<![\w-])-)?\d+(?:,\d{{3}}(?!\d))*(?:\.\d+)?)(?:st|nd|rd|th)?"
    rf"|[{UNSPACED}]|{_LETTER}+(?:'{_LETTER}+)?(?:\+\+|#)?"
)
_NUMBERING = re.compile(r"^[ \t]*\d{1,2}[.)][ \t]+(?=\S)", re.MULTILINE)
_SENTENCE_END = re.compile(rf"[.!?]\W*\s|[\n{FULL_STOPS}]")
_ABBREVIATION = re.compile(r"[A-Z]|Mrs?|Ms|Dr|St|Mt")
_CLAUSE_END = re.compile(rf"[,;:.!?()\n\u2014{FULL_STOPS}]| - ")
_CONJUNCTION = re.compile(r"but|and|because|since|so|while|although|though|yet|who|which|when")
_NEGATION = re.compile(
    r"(?:(?:not|never|neither|nor|cannot|\w+n't|no(?= )|rather than|instead of|unlike)\b|不[是在])"
    r"(?! (?:only|just|merely|miss|forget|wait|doubt|wonder|further|matter|surprise|hesitate)\b)",
    re.IGNORECASE,
)
_DENIAL = re.compile(
    r"[\"'*]* (?:is|was|are|would be)"
    r"(?: (?:wrong|incorrect|false)|(?: not|n't) (?:the(?! only)|it|where|what|right|correct))\b"
)
_FILLER = re.compile(
    r"a|an|the|i|you|your|my|me|it|its|we|our|they|them|their|he|him|his|she|her|this|that|these"
    r"|those|there|here|is|are|was|were|be|been|being|do|does|did|can|could|will|would|might|should"
    r"|have|has|had|having|of|to|in|on|at|by|for|from|with|as|into|onto|about|through|upon|within"
    r"|and|or|but|if|so|than|then|while|although|though|however|because|since|despite|thus|not|no"
    r"|yes|sure|indeed|what|when|where|which|who|whom|whose|why|how|also|too|very|often|such|some"
    r"|any|each|both|other|another|several|many|much|most|more|various|numerous|among|like|well|own"
    r"|includ(?:e|es|ed|ing)|known|called|named|titled|located|answer|\w+n't"
)
_ADVERB = re.compile(r"[a-z]{3,}(?:al|nt|ari|e|ed|ous|ful|ing|ab|ar|st|in)ly|mostly|mainly|highly")
_SUFFIX = re.compile(r"(?<=\w{3})(?:ings?|ie[sd]|ed|es|e|y|(?<!s)s)\Z")
_NUMBERS = "zero one two three four five six seven eight nine ten eleven twelve"
_DIGITS = {word: str(number) for number, word in enumerate(_NUMBERS.split())}
NEGATION_WORDS = 8
"""The number of words of its clause that a negation reaches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Word:
    """A word or a number in its place in a text."""

    text: str
    stem: str
    gap: str
    """The spaces and punctuation before it."""
    is_name: bool
    """Whether it is a number in digits, or has a capital that its position does not explain."""
    is_filler: bool
    is_negated: bool


def read_words(text: str) -> list[Word]:
    """Split a text into words. Underscores and hyphens separate, and list numbers are dropped."""
    text = _NUMBERING.sub("- ", standard_characters(text))
    words: list[Word] = []
    end = 0
    reach = 0
    for match in _WORD.finditer(text):
        gap = text[end : match.start()]
        end = match.end()
        if words and gap in (".", ". ") and _ABBREVIATION.fullmatch(words[-1].text):
            gap = " "
        lower = match[0].casefold().removesuffix("'s")
        if _CLAUSE_END.search(gap) or _CONJUNCTION.fullmatch(lower):
            reach = 0
        is_first = not words or bool(_SENTENCE_END.search(gap))
        is_capital = match[0][0].isupper() and (not is_first or text[end + 1 : end + 2].isupper())
        word = Word(
            text=match[0],
            stem=_stem(match["number"] or lower),
            gap=gap,
            is_name=is_capital or bool(match["number"]),
            is_filler=_is_filler(match[0].removesuffix("'s")),
            is_negated=reach > 0 or bool(_DENIAL.match(text, end)),
        )
        words.append(word)
        is_in_name = "_" in gap or (match[0].istitle() and not is_first)
        negates = not is_in_name and _NEGATION.match(text, match.start())
        reach = NEGATION_WORDS if negates else reach - 1
    return words


@lru_cache(maxsize=4096)
def stems_of(text: str) -> tuple[str, ...]:
    """Return the stems of all words of a text."""
    return tuple(word.stem for word in read_words(text))


@lru_cache(maxsize=4096)
def _is_filler(word: str) -> bool:
    is_acronym = len(word) > 1 and word.isupper()
    return not is_acronym and bool(_FILLER.fullmatch(word.lower()) or _ADVERB.fullmatch(word))


@lru_cache(maxsize=4096)
def _stem(word: str) -> str:
    if word[-1].isdigit():
        return re.sub(r"\.0+\Z|,|\A0(?=\d\Z)", "", word)
    return _DIGITS.get(word) or _SUFFIX.sub("", word)
