"""The English words for numbers and rates by which refinements up to format 8 compared answers.

Such a refinement has no entailment model, and decides again whenever it is run, so it needs them to
keep its results.
"""

import re

_NUMBER_WORDS = "one|once two|twice three four five six seven eight nine ten eleven twelve"
_RATE = re.compile(r"(?:/|\b(?:per|a|each|every) )(day|week|month)\b|\b(dai|week|month)ly\b")
_HOURS = {"day": 24, "dai": 24, "week": 168, "month": 730}


def with_digits(text: str) -> str:
    """Write small numbers as digits, and `daily`, `per day` and `/day` alike as 24 hours."""
    text = re.sub(r"(?i)\bone of\b|\bno one\b|\bonce (?=it|the|you)", " ", text)
    for value, words in enumerate(_NUMBER_WORDS.split(), start=1):
        text = re.sub(rf"(?i) ?\b(?:{words})\b", f" {value}", text)
    return _RATE.sub(lambda rate: f"; {_HOURS[rate[1] or rate[2]]} hours", text)


def without_rates(text: str) -> str:
    """Remove the rates that `with_digits` writes as hours."""
    return _RATE.sub("; ", text)
