"""Shortening of text that does not fit the context window of a judge or a simulated speaker.

An endpoint's tokenizer and context length are unknown, so callers try the full text first and then
smaller fractions of it until the model accepts one. This is needed because the papers allow
answers of 32K tokens, which is also their verifier's entire context.

All of a judge's requests about an answer, such as Arena-Hard's two games, get the same fraction.
Style control, transcripts and rule-based scorers always get the full answer.
"""

from collections.abc import Iterator

STEP = 0.8
"""Fraction of the previous attempt's characters that each attempt keeps."""
MIN_CHARACTERS = 200
"""Minimum length of shortened text. If that still does not fit, the prompt is too long."""
HEAD_SHARE = 0.25
"""Fraction of the kept text taken from the start. The rest is the end, with the final answer."""


def truncation_fractions(num_characters: int) -> Iterator[float]:
    """Yield decreasing fractions of a text to keep, starting with 1."""
    share = 1.0
    yield share
    while (share := share * STEP) * num_characters >= MIN_CHARACTERS:
        yield share


def shorten(text: str, share: float) -> str:
    """Keep `share` of the text and replace its middle with a note of what was omitted."""
    num_kept = int(len(text) * share)
    num_head = int(num_kept * HEAD_SHARE)
    num_omitted = len(text) - num_kept
    note = f"\n(... {num_omitted} characters omitted ...)\n"
    if num_omitted <= len(note):
        return text
    return text[:num_head] + note + text[num_head + num_omitted :]
