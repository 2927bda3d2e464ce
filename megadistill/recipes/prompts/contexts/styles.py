"""Gives a request the letter case and the final punctuation of another."""

ENDINGS = ".?!"
MAX_CHARS = 400
"""A longer request probably holds a document, which nobody retypes."""


def styled_like(text: str, model: str) -> str:
    """Write `text` as `model` is written. Code, lists and documents stay as they are."""
    model = model.strip()
    if not (model and text[:1].isalpha()) or "\n" in text or len(text) > MAX_CHARS:
        return text
    if model.islower():
        text = text.lower()
    elif model.isupper():
        text = text.upper()
    elif model[0].isupper():
        text = text[0].upper() + text[1:]
    if model[-1].isalnum():
        return text.rstrip(ENDINGS)
    return text + model[-1] if model[-1] in ENDINGS and text[-1].isalnum() else text
