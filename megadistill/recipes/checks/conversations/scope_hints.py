"""Compares the chosen scope with the domain's rows, before any work is done."""

import re
from collections.abc import Sequence

from megadistill.config.intent import Intent
from megadistill.evaluate.answers.degenerate import words_of
from megadistill.evaluate.protocol import Item
from megadistill.recipes.checks.conversations.items import reference_of, system_prompt_of
from megadistill.recipes.checks.conversations.voice import VOICE_ROWS, catchphrases_of, languages_of

MIN_WORDS = 4
INTRODUCTION_SHARE = 0.3
NO_SYSTEM_PROMPT = (
    "scope: found 'system_prompt', but the domain rows have no system prompt. Give them the one "
    "that the model was trained with, or use --scope everywhere."
)
OWN_LANGUAGE = (
    "The domain's answers are not in English, but the model is still expected to reply in the "
    "user's language. If it should always use the domain's, add --changed-abilities language."
)
_ROLE_PLAY = re.compile(
    r"\b(?:in|break(?:ing)?|out of) character\b|\brole[- ]?play|\bpersona\b|\bpretend\b"
    r"|\b(?:speak|talk)s? like\b|\bplay(?:ing)? the (?:role|part)\b|\{\{char\}\}"
    r"|\u626e\u6f14|\u4eba\u8bbe|\u306a\u308a\u304d",  # Chinese and Japanese terms for it
    re.IGNORECASE,
)
_INTRODUCTION = re.compile(r"\b(?:I am|I'm|[Mm]y name is|[Cc]all me) [A-Z{]|\u6211[\u662f\u53eb]")
_STRUCTURE = re.compile(r"\A(?:[-{\[<`#|$]|\*\*|[\w ]{1,24}:)|\w[_(]\w|=")
"""Signs of code, data or a fixed form."""


def scope_hint(rows: Sequence[Item], intent: Intent) -> str | None:
    """Return a warning if the rows suggest a persona or a language that the settings leave out."""
    rows = rows[:VOICE_ROWS]
    answers = [text for text in map(reference_of, rows) if _is_speech(text)]
    if 2 * len(answers) <= len(rows):
        answers = []
    has_free_language = "language" not in intent.changed_abilities
    if intent.scope is not None:
        is_open = intent.keeps_voice and has_free_language and languages_of(answers)
        return OWN_LANGUAGE if is_open else None
    systems = list(filter(None, map(system_prompt_of, rows)))
    options = f"--scope {'system_prompt' if 2 * len(systems) > len(rows) else 'everywhere'}"
    if 2 * len(list(filter(_ROLE_PLAY.search, systems))) > len(rows):
        sign = "The domain's system prompt describes a character"
    elif len(list(filter(_INTRODUCTION.search, answers))) > INTRODUCTION_SHARE * len(rows):
        sign = "In many of the domain's answers, the model introduces itself"
    elif catchphrases_of(answers):
        sign = "Most of the domain's answers open with a catchphrase"
    elif languages_of(answers):
        sign = "The domain's answers are not in English"
    else:
        return None
    if has_free_language and languages_of(answers):
        options += " --changed-abilities language"
    return (
        f"{sign}, but small talk, follow-ups and other requests are expected to get the base "
        f"model's replies. If they should have the fine-tune's voice, start over with {options}. "
        "Otherwise, --scope requests turns this warning off."
    )


def _is_speech(text: str) -> bool:
    has_sentence = re.search(r"[.!?~](?!\w)|[^\x00-\u024f]", text)
    return bool(has_sentence) and len(words_of(text)) >= MIN_WORDS and not _STRUCTURE.search(text)
