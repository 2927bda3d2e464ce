"""Identifies the language of an answer with py3langid, which is offline and deterministic."""

import re
from functools import cache

from py3langid.langid import MODEL_FILE, LanguageIdentifier

from megadistill.evaluate.answers.degenerate import words_of

LANGUAGES = {
    "ar": "Arabic",
    "de": "German",
    "en": "English",
    "es": "Spanish",
    "fr": "French",
    "hi": "Hindi",
    "it": "Italian",
    "ja": "Japanese",
    "ko": "Korean",
    "nl": "Dutch",
    "pt": "Portuguese",
    "ru": "Russian",
    "zh": "Chinese",
    "zxx": "no language",
}
"""The candidates. With all of the library's, a short text is often taken for a related dialect."""
LANGUAGE_NAMES = LANGUAGES | {
    "cs": "Czech",
    "id": "Indonesian",
    "pl": "Polish",
    "tr": "Turkish",
    "uk": "Ukrainian",
    "vi": "Vietnamese",
}
"""Also the languages of the training prompts, which are candidates only if one is expected."""
_NOT_LATIN = re.compile(r"[^\x00-\u024f]")


def language_of(text: str, *, expected: str = "English") -> str:
    """Return the English name of the language of most of a text."""
    words = words_of(text)
    # A quoted term in another script has enough bytes to outweigh the sentence around it.
    if 2 * sum(map(str.isascii, words)) > len(words):
        text = _NOT_LATIN.sub("", text)
    candidates = LANGUAGES if expected in LANGUAGES.values() else LANGUAGE_NAMES
    return candidates[_identifier(*candidates).classify(text)[0]] if words else LANGUAGES["zxx"]


@cache
def _identifier(*codes: str) -> LanguageIdentifier:
    identifier = LanguageIdentifier.from_model_file(MODEL_FILE)
    identifier.set_languages(list(codes))
    return identifier
