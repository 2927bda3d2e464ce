"""Rules that reject a question that needs its passage, and an answer that the passage lacks.

They compare words, so an answer that recombines the words of one sentence wrongly can pass.
"""

import re
from collections.abc import Iterable

from megadistill.evaluate.mixed_use.hints import mentions_hint
from megadistill.evaluate.mixed_use.words import Word, read_words
from megadistill.prepare.documents.passages import Passage
from megadistill.prepare.documents.pieces import Fact
from megadistill.prepare.documents.sentences import is_finished, is_question

NOT_A_QUESTION = "not a question"
MENTION = "mentions the passage"
DEPENDENT = "question does not name its subject"
OFF_TOPIC = "question is not about the passage"
NO_ANSWER = "does not answer the question"
UNGROUNDED = "answer is not in the passage"

MIN_QUESTION_SHARE = 0.6
MIN_ANSWER_SHARE = 0.75
"""The shares of the question's content words, and of those that the answer adds, to be found."""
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
_QUESTION_WORDS = re.compile(
    r"\b(?:(?<=ow )(?:long|old|large|far)"
    r"|(?:year|date|time|name|type|kind|main|primary|purpose|role|reason)s?)\b"
)
"""Words that say what is asked for, which the passage need not have."""
_EMPTY_IT = re.compile(r"\bit (?:takes?|cost|mean|\w+ to)\b")
_YES_OR_NO = re.compile(
    r"\**(?:(?P<yes>yes|ja|oui|sí|да|是的?|支持|included|supported|available|[✓✔✅☑])"
    r"|no|nein|non|нет|否|不支持|not (?:included|supported|available)|[-\u2013\u2014\xd7✗✘✖❌])"
    r"[*\ufe0f]*(?:[.,!\u3002\uff0c]|\Z)",
    re.IGNORECASE,
)
_CONDITION = re.compile(r"\b(?:[Ii]f|when|[Uu]nless|To avoid)\b[^,.:?]*")
_DENIAL = re.compile(
    r"\b(?:not(?! only| limited)|no(?= )|never|cannot|\w+n['\u2019]ts?|except|lacks?|banned"
    r"|(?:exclu[ds](?!iv)|prohibit|forbid|avoid|unsupport|kein|verbot|запре)\w*"
    r"|nicht|nie(?:mals)?|pas|jamais|nunca|não|не|нельзя)\b|不(?![同锈仅限])|禁|勿",
    re.IGNORECASE,
)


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


def question_problem(question: str, passage: Passage) -> str | None:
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
    if not has_subject or _POINTER.search(question):
        return DEPENDENT
    known = _terms(read_words(passage.text))
    is_known = _names(words) <= known and _share(_topic(question), known) >= MIN_QUESTION_SHARE
    return None if is_known else OFF_TOPIC


def evidence_for(question: str, passage: Passage, intended: int) -> int:
    """Return the index of the sentence that a question fits best. A tie goes to `intended`."""
    asked = _terms(read_words(question)) - _terms(read_words(passage.title))
    fits = [len(asked & _terms(read_words(text))) for text in passage.sentences]
    # The intended sentence may refer to its subject by a pronoun, and so have fewer of the words.
    if intended and _REFERS_BACK.search(passage.sentences[intended]) and fits[intended]:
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


def answer_problem(question: str, answer: str, passage: Passage, evidence: int) -> str | None:
    """Return why an answer is unusable, or None if the sentence at `evidence` supports it."""
    if _mentions(answer):
        return MENTION
    asked = _terms(read_words(question))
    title = _terms(read_words(passage.title))
    added = [word for word in read_words(answer) if _terms([word]) - asked]
    fact = passage.fact(evidence)
    is_denied = _is_denied(fact, answer)
    is_yes_or_no = is_denied is not None and _YES_OR_NO.match(answer)
    if not (added or is_yes_or_no) or answer.endswith(("?", "\uff1f")):
        return NO_ANSWER
    if _ASKS_NUMBER.search(question) and not _NUMBER.search(" ".join(one.stem for one in added)):
        return NO_ANSWER
    sentence = read_words(passage.sentences[evidence])
    stated = _terms(sentence) | title
    # An earlier sentence may name the subject.
    earlier = _terms(read_words(" ".join(passage.sentences[:evidence])))
    is_supported = (
        _share(_topic(question), stated | earlier) >= MIN_QUESTION_SHARE
        and _names(read_words(question)) <= stated | earlier
        and _names(added) <= stated
        and (not added or _share(_terms(added), stated) >= MIN_ANSWER_SHARE)
    )
    if is_denied is None:
        agrees = not _contradicts(added, sentence)
    else:
        agrees = is_denied == _denies(question, answer)
    return None if is_supported and agrees else UNGROUNDED


def added_terms(question: str, answer: str) -> frozenset[str]:
    """Return the stems of the content words that an answer adds to its question."""
    return _terms(read_words(answer)) - _terms(read_words(question))


def _is_denied(fact: Fact, answer: str) -> bool | None:
    """Return whether a fact is an exclusion or a "No", or None if only its wording can tell."""
    verdict = _YES_OR_NO.match(fact.text)
    if verdict and (verdict[0] == fact.text or _YES_OR_NO.match(answer)):
        return not verdict["yes"]
    # A whole sentence that answers a question has its own negation.
    is_reply = is_question(fact.lead_in) and is_finished(fact.text)
    if not is_reply and _DENIAL.search(_CONDITION.sub("", f"{fact.lead_in} {fact.column}")):
        return True
    is_plain_item = fact.lead_in and not is_finished(fact.text) and not _DENIAL.search(str(fact))
    return False if is_plain_item and not fact.row and not _YES_OR_NO.match(answer) else None


def _denies(question: str, answer: str) -> bool:
    """Return whether a question and its answer together say that something is not so."""
    if verdict := _YES_OR_NO.match(answer):
        return bool(verdict["yes"]) == bool(_DENIAL.search(_CONDITION.sub("", question)))
    return bool(_DENIAL.search(_CONDITION.sub("", f"{question} {answer}")))


def _place(fact: Fact) -> set[str]:
    return set(re.findall(r"\w+", f"{fact.row} {fact.column}"))


def _contradicts(added: Iterable[Word], sentence: list[Word]) -> bool:
    """Return whether an answer asserts most of what the sentence denies, or the reverse."""
    stated = {(word.stem, word.is_negated) for word in sentence}
    balance = sum(
        1
        if (word.stem, word.is_negated) in stated
        else -((word.stem, not word.is_negated) in stated)
        for word in added
    )
    return balance < 0


def _mentions(text: str) -> bool:
    return mentions_hint(text) or bool(_MENTION.search(text))


def _terms(words: Iterable[Word]) -> frozenset[str]:
    stems = (word.stem for word in words if not word.is_filler)
    return frozenset(stem if stem[-1].isdigit() else stem[:STEM_LETTERS] for stem in stems)


def _topic(question: str) -> frozenset[str]:
    return _terms(read_words(_QUESTION_WORDS.sub("", question)))


def _names(words: Iterable[Word]) -> frozenset[str]:
    return _terms(word for word in words if word.is_name or word.stem.isdigit())


def _share(terms: frozenset[str], known: frozenset[str]) -> float:
    return len(terms & known) / max(1, len(terms))
