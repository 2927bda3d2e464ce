"""Recognizes a response that refers to a hint, which only a teacher was shown."""

import re

from megadistill.evaluate.answers.text import standard_characters
from megadistill.evaluate.answers.words import read_words, stems_of

_SOURCE = (
    r"(?:answer|response|solution|information|info|context|text|passage|document|excerpt|article"
    r"|paragraph|note|fact|detail|statement|reference|example|label|source|snippet)s?"
)
_TEXT = r"(?:passage|excerpt|text|document|context|reference|paragraph|snippet|note|information)s?"
_GIVEN = r"(?:provided|given|supplied|above|attached)"
_MENTION = re.compile(
    rf"""\b(?:
        (?:the|this|that|your|a|my)\ hints?(?!\ of\b) | hint(?=:)
      | (?:reference|example|expected|suggested|sample|gold)\ (?:answer|response|solution)
      | (?:the|this|your)\ {_GIVEN}\ (?:\w+\ )?{_SOURCE}
      | {_SOURCE}\ (?:(?:that\ )?(?:is|was|were)\ )?{_GIVEN}(?!\ (?:by|to)\ (?!you|me|the\ user))
      | {_SOURCE}\ (?:that\ )?(?:you|the\ user)(?:'ve|\ have|\ has)?\ (?:provided|gave|given|shared)
      | (?:according\ to|based\ on|per|(?:stated|mentioned|described|given|provided)\ in)
        \ (?:the|this|your)\ {_TEXT}(?!\ of\b)
      | (?:the|this)\ {_TEXT}\ (?:also\ |clearly\ |does\ not\ |doesn't\ )?
        (?:say|said|state|mention|tell|indicate|suggest|specif(?:y|ie)|describe)s?
      | (?:the|this)\ (?:passage|excerpt)(?!\ (?:of|to|between|through)\b)
      | answer\ (?:is|was)\ already\ (?:given|provided|stated|there)
      | I(?:\ was|\ am|'m|'ve\ been|\ have\ been)\ (?:told|given|provided)
      | (?:you|user)(?:'ve|\ have|\ has)?\ (?:already\ |also\ )?(?:provided|gave|given|told)
        \ (?:me\ )?(?:the|an?)\ (?:correct\ )?answer
      | (?:not|n't|never|without)\ (?:to\ )?mention(?:ing)?\ (?:this|the)\ {_TEXT}
    )\b""",
    re.IGNORECASE | re.VERBOSE,
)
_ATTRIBUTION = re.compile(
    r"\b(?:user|you|they|prompt|question|query|message|sentence|statement|system)"
    r"(?:'ve| have| has| had)?(?: already| also| just| even| \w+ly)? "
    r"(?:says?|said|state[sd]|mention(?:s|ed)|told|tells|provide[sd]|gave|given)\b"
    r"(.*?)(?=[.!?;]\W|\b(?:so|but|which|therefore)\b|\Z)"
)
_NOUN = re.compile(r"hint|passage|excerpt|text|document|context|article|paragraph|statement")


def mentions_hint(response: str, prompt: str = "", reference: str = "") -> bool:
    """Return whether an English response, or its thought, cites a source that a student lacks.

    `prompt` is what the student sees. If it speaks of a passage, the response may do so too.
    "The user says ..." counts if it goes on with what only `reference` says.
    """
    prompt = prompt.casefold()
    text = " ".join(standard_characters(response).casefold().split())
    private = {word.stem for word in read_words(reference) if not word.is_filler}
    private.difference_update(stems_of(prompt))
    quoted = (private.intersection(stems_of(claim)) for claim in _ATTRIBUTION.findall(text))
    if private and any(2 * len(stems) >= len(private) for stems in quoted):
        return True
    visible = set(_NOUN.findall(prompt))
    return any(
        mention not in prompt and visible.isdisjoint(_NOUN.findall(mention))
        for mention in _MENTION.findall(text)
    )
