"""Rules for the form of a written question and answer, and the search for their evidence.

Whether the evidence supports the answer is left to a model (see `checking.py`).
"""

import re
from collections.abc import Iterable

from megadistill.evaluate.answers.hints import mentions_hint
from megadistill.evaluate.answers.text import UNSPACED
from megadistill.evaluate.answers.words import Word, read_words
from megadistill.prepare.documents.passages import Passage
from megadistill.prepare.documents.pieces import Fact

NOT_A_QUESTION = "not a question"
MENTION = "mentions the passage"
DEPENDENT = "question does not name its subject"
NO_ANSWER = "does not answer the question"

STEM_LETTERS = 6
"""Words are compared by their first letters, which ignores most endings in any language."""

_LABEL = re.compile(r"\A\W*(?:(?:quiz )?question|answer|q|a)\W{0,2}:[\s*]*", re.IGNORECASE)
_MENTION = re.compile(
    r"\b(?:this|the (?:above|given|following)) (?:sentence|text|fact|table|code|section|document)"
    r"|\b(?:in|from|to|does) the (?:sentence|text|fact|article|paragraph|table|example)s?"
    r"(?=[?.,]| (?:say|mention|state|describe))"
    r"|\b(?:mentioned|described|shown|listed|stated|facts) (?:above|below|here)"
    r"|\b(?:is|are|not) (?:mentioned|specified|stated)(?=[?.])"
    r"|\b(?:laut (?:dem )?text|im text|(?:selon|dans|d'après) le (?:texte|passage)"
    r"|(?:según|en) el (?:texto|pasaje)|(?:segundo o|com o|no) texto|(?:secondo il|nel) testo"
    r"|(?:согласно|в) (?:текст|отрывк)\w)\b"
    r"|(?<![中英日论])文中|上文|本文(?!化)|这段|这句话|根据(?:文本|文章|段落)|この文章|본문|지문에",
    re.IGNORECASE,
)
"""What `mentions_hint` lacks: the words of our prompts, and a few other languages."""
_POINTER = re.compile(r"\b(?:[Tt]his|[Tt]hese|the (?:author|speaker|narrator)(?! of| [A-Z]))\b")
_PRONOUN = re.compile(r"he|she|him|his|her|it|its|they|them|their")
_REFERS_BACK = re.compile(rf"\b(?:{_PRONOUN.pattern}|this|these)\b", re.IGNORECASE)
_ASKS_NUMBER = re.compile(r"\b(?:how many|wh(?:at|ich) (?:year|percentage))\b", re.IGNORECASE)
_NUMBER = re.compile(
    r"\d|teen\b|illion|\b(?:twent|thirt|fort|fift|sixt|sevent|eight|ninet|hundr|thousand|dozen)"
)
_EMPTY_IT = re.compile(r"\bit (?:takes?|cost|mean|\w+ to)\b")
_CHARACTER_PAIR = re.compile(f"(?=([{UNSPACED}]{{2}}))")
"""In a script without spaces, a new word may consist of characters that the question has."""
_VERDICT = re.compile(r"\W*(?:yes|no|\w{1,3}(?<![ -~]))\**(?:[.,!\u3002\uff0c]|\Z)", re.IGNORECASE)
"""A yes or no that adds no content word. Chinese says yes by repeating the question's verb."""


def unwrapped(text: str) -> str:
    """Remove a label such as `Question:`, and quotes or emphasis around the whole text."""
    text = _LABEL.sub("", text.strip())
    match = re.fullmatch(r'["*\u201c]+([^"*\u201c]+?)["*\u201d]+', text)
    return match[1] if match else text


def first_question(text: str) -> str:
    """Extract the question from a reply that may also introduce or answer it."""
    lines = [re.sub(r"\A(?:\d[.)]|-) ", "", unwrapped(line)) for line in text.splitlines()]
    asked = (re.match(r".*[?\uff1f\u061f]", line) for line in lines)
    return next((match[0] for match in asked if match), unwrapped(text))


def question_problem(question: str) -> str | None:
    """Return why a question is unusable without its passage, or None."""
    # Thai, Greek and formal Japanese do not use our question mark.
    is_statement = question.endswith(".") or (question.isascii() and not question.endswith("?"))
    if is_statement or "\n" in question or "\ufffd" in question:
        return NOT_A_QUESTION
    if _mentions(question):
        return MENTION
    words = read_words(_EMPTY_IT.sub("", question))
    pronoun = next((n for n, word in enumerate(words) if _PRONOUN.fullmatch(word.text)), None)
    before = words[:pronoun]
    has_subject = any(word.is_name for word in before) or len(_terms(before)) >= (
        3 if pronoun else 1
    )
    return DEPENDENT if not has_subject or _POINTER.search(question) else None


def evidence_for(question: str, passage: Passage, intended: int) -> int:
    """Return the index of the sentence that a question fits best. A tie goes to `intended`."""
    asked = _terms(read_words(question)) - _terms(read_words(passage.title))
    fits = [len(asked & _terms(read_words(text))) for text in passage.sentences]
    # The intended sentence may refer to its subject by a pronoun, and so have fewer of the words.
    if intended and refers_back(passage.sentences[intended]) and fits[intended]:
        pair = " ".join(passage.sentences[intended - 1 : intended + 1])
        together = len(asked & _terms(read_words(pair)))
        if together > fits[intended - 1]:
            fits[intended] = together
    best = intended if fits[intended] == max(fits) else fits.index(max(fits))
    # A question about "Pro" also fits the cell of "Pro Max".
    for index, fact in enumerate(passage.facts):
        if fact.row and fits[index] == fits[best] and _place(fact) < _place(passage.fact(best)):
            best = index
    return best


def refers_back(sentence: str) -> bool:
    """Return whether a sentence has a pronoun, which may stand for words of the previous one."""
    return bool(_REFERS_BACK.search(sentence))


def answer_problem(question: str, answer: str) -> str | None:
    """Return why an answer is unusable even if it is true, or None."""
    if _mentions(answer):
        return MENTION
    asked = _terms(read_words(question))
    added = [word for word in read_words(answer) if _terms([word]) - asked]
    has_new_pair = any(pair not in question for pair in _CHARACTER_PAIR.findall(answer))
    if not (added or has_new_pair or _VERDICT.match(answer)) or answer.endswith(("?", "\uff1f")):
        return NO_ANSWER
    if _ASKS_NUMBER.search(question) and not _NUMBER.search(" ".join(one.stem for one in added)):
        return NO_ANSWER
    return None


def added_terms(question: str, answer: str) -> frozenset[str]:
    """Return the stems of the content words that an answer adds to its question."""
    return _terms(read_words(answer)) - _terms(read_words(question))


def _place(fact: Fact) -> set[str]:
    return set(re.findall(r"\w+", f"{fact.row} {fact.column}"))


def _mentions(text: str) -> bool:
    return mentions_hint(text) or bool(_MENTION.search(text))


def _terms(words: Iterable[Word]) -> frozenset[str]:
    stems = (word.stem for word in words if not word.is_filler)
    return frozenset(stem if stem[-1].isdigit() else stem[:STEM_LETTERS] for stem in stems)
