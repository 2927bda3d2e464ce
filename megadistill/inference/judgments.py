"""Reads the score or the decision in a judge's reply, for refinement and evaluation alike."""

import re

from megadistill.data.tokens.thoughts import split_thought

_SCORE = (
    r"(?P<number>\d{1,9}(?:[.,]\d+)?|\.\d+)"
    r"(?: ?(?:/|out of) ?(?P<scale>\d{1,9}(?:\.\d+)?)| ?(?P<percent>%))?"
)
_DECISION = r"(?P<word>yes|no)"
_MARKUP = re.compile(r"""[*_`"'#$\[\]{}\r]|\\boxed""")
_END = r"(?= ?(?:$|[.,;!](?!\w)|\(|[-\u2013\u2014] ?[^\W\d]))"
"""What may follow a value. It rules out `0.7-0.8`, `yes or no` and `no errors`."""


def read_score(reply: str) -> float | None:
    """Read a score such as 0.8, 8/10 or 80%. Return None if there is none from 0 to 1."""
    text = _plain(reply)
    # `1.` is the start of a list at which the reply was truncated.
    last_line = re.search(rf"^ *(?!1\.\Z){_SCORE}\.?\Z", text, re.MULTILINE)
    match = _stated(text, "score", "score|rating", _SCORE) or last_line
    if match is None:
        return None
    scale = 100.0 if match["percent"] else float(match["scale"] or 1)
    number = float(match["number"].replace(",", "."))
    return number / scale if scale > 0 and number <= scale else None


def read_decision(reply: str) -> bool | None:
    """Read a decision of yes or no. Return None if there is none.

    A bare `yes` is none, because it may answer the question instead of judging the response.
    """
    match = _stated(_plain(reply), "decision", "decision|verdict", _DECISION)
    return None if match is None else match["word"].lower() == "yes"


def _plain(reply: str) -> str:
    """Remove the markup, and the thought, in which any value is tentative."""
    return _MARKUP.sub("", split_thought(reply).answer).strip()


def _stated(text: str, tag: str, labels: str, value: str) -> re.Match[str] | None:
    """Find the last value in its tag, or else after a label."""
    # A label starts a sentence or a JSON field, so that `Style score: 1` is not the result.
    label = rf"(?:^|[.,!>] ?) *(?:(?:the|my|final|overall) )*(?:{labels})(?: is:?| ?[:=]|$)"
    patterns = (
        rf"<{tag}>\s*{value}[\s.!]*(?:</{tag}>|\Z)",
        rf"{label}\s*{value}{_END}",
    )
    for pattern in patterns:
        if matches := list(re.finditer(pattern, text, re.IGNORECASE | re.MULTILINE)):
            return matches[-1]
    return None
