"""Reads the option or the short verdict that an explanation marks as its result."""

import re
from collections.abc import Sequence

from megadistill.data.rows.structured_answers import MIN_ROWS_PER_LABEL
from megadistill.evaluate.answers.numbers import ANNOUNCEMENT, tagged_answer
from megadistill.evaluate.answers.options import chosen_option, lines_after, options_in
from megadistill.evaluate.answers.text import FULL_STOPS, normalize, standard_characters, tokenize
from megadistill.evaluate.benchmarks.letters import ANY, MAX_CHARACTERS, unboxed

MAX_TOKENS = 5
"""Length up to which what follows a marker is a verdict."""
_MARKER = re.compile(
    rf"(?:{ANNOUNCEMENT}|\[RESULT\]|\[\[(?=[^\[\],]+\]\])|(?=\\boxed)|#### (?=.*\Z)"
    r"|<(?:verdict|label|decision)>"
    r"|\b(?:verdict|label|decision|judge?ment|sentiment|classification|prediction)"
    r"(?: is\b:?| ?:))\s*",
    re.IGNORECASE,
)
_LAST_LETTER = re.compile(
    r"(?:(?i:option|choice|so|hence|thus|therefore|is)[ ,:]+|[.:] |\()([A-J])[).]*\Z"
)
_OPENING_LETTER = re.compile(r"\A\(?([A-J])(?:[.):] +(?=[^a-z])|[.):]?\n)")
_LISTED_LETTER = re.compile(r"(?:^|[.;] )\(?[A-J](?:[.):]|$)", re.MULTILINE)
_LETTERS = re.compile(r"[A-J](?:(?:,? and |, ?|\u3001|)[A-J])+")
_INLINE_OPTION = re.compile(r"(?<!\S)\(?([A-J])[.):] ?")
_END = re.compile(
    rf"[.!?;](?:\s|\Z)|[\n{FULL_STOPS}\u2014]|\]\]|</|,? (?:because|since|as|which|-) | \("
)
_POLAR = re.compile(r"(yes|no|maybe|true|false)(?:[,.!:;\n]| -|\Z)", re.IGNORECASE)
_FIELD = re.compile(r"(?:^|(?<=[.!?] ))[# ]*([^\W\d]+(?: [^\W\d]+){0,2}) ?:\s*", re.MULTILINE)


def marked_verdict(text: str, prompt: str) -> str | None:
    """Read the option that a text chooses, or the verdict after a marker such as `Verdict:`."""
    tagged = tagged_answer(text)
    text = _plain(f"Answer: {tagged}" if tagged else text)
    phrase = next(filter(None, map(_phrase, lines_after(_MARKER, text))), "")
    options = options_in(prompt) or options_in(_INLINE_OPTION.sub(r"\n\1. ", prompt))
    letters = set(re.findall("[A-J]", phrase))
    if _LETTERS.fullmatch(phrase) and letters <= options.keys() and phrase not in options.values():
        return ", ".join(sorted(letters)).lower()
    if options and (letter := _letter(text, options)):
        return letter.lower()
    if not options and phrase and (letter := chosen_option(phrase, ANY)):
        return letter.lower()
    return _standard(phrase)


def reference_verdict(text: str, prompt: str) -> str | None:
    """Read a marked verdict, or else the only short field, or else a very short first sentence."""
    fields = list(_fields(text).values())
    only_field = fields[0] if len(fields) == 1 else None
    return marked_verdict(text, prompt) or only_field or _standard(_phrase(_plain(text)))


def answer_verdict(answer: str, reference: str, prompt: str) -> str | None:
    """Read an answer's verdict, preferably from the field in which the reference has its own."""
    expected = reference_verdict(reference, prompt)
    if answer != reference and not marked_verdict(reference, prompt):
        for name in (name for name, value in _fields(reference).items() if value == expected):
            marker = re.compile(rf"\b{re.escape(name)}(?: is\b:?| ?:)\s*", re.IGNORECASE)
            if parts := lines_after(marker, _plain(answer)):
                return _standard(_phrase(parts[0]))
    last_line = _plain(answer).rpartition("\n")[2]
    return reference_verdict(answer, prompt) or _standard(_phrase(last_line))


def is_explained(text: str, prompt: str) -> bool:
    """Return whether a text marks a verdict, and is not a record with other short fields."""
    verdict = marked_verdict(text, prompt)
    if verdict is None or verdict == normalize(text):
        return False
    is_letter = verdict.upper() in ANY
    is_record = sum(bool(_fields(line)) for line in text.splitlines()) > 1 and all(
        _fields(line) for line in text.splitlines() if line.strip()
    )
    return is_letter or not (is_record or "\\boxed" in text)


def are_explained_labels(texts: Sequence[str], min_share: float) -> bool:
    """Return whether texts explain recurring labels, as in `Yes, ...` or `... Risk: high`."""
    labels = []
    for text in texts:
        fields = list(_fields(text).values())
        if len(fields) == 1 or _POLAR.match(_plain(text)):
            labels.append(reference_verdict(text, ""))
    is_closed = 1 < len(set(labels)) <= len(labels) / MIN_ROWS_PER_LABEL
    return is_closed and len(labels) >= min_share * len(texts)


def _plain(text: str) -> str:
    return re.sub(r"[*`\r]", "", standard_characters(text)).strip()


def _letter(text: str, options: dict[str, str]) -> str | None:
    # After an opening choice, other letters are distractors, unless one is announced as the answer.
    opening = _OPENING_LETTER.findall(text) if len(_LISTED_LETTER.findall(text)) == 1 else []
    parts = [*lines_after(_MARKER, text), *opening, text, *_LAST_LETTER.findall(text)]
    return next(filter(None, (chosen_option(part, options) for part in parts)), None)


def _phrase(text: str) -> str:
    """Return the first clause of a text, or nothing if it is too long for a verdict."""
    text = unboxed(text[:MAX_CHARACTERS])
    polar = _POLAR.match(text)
    phrase = polar[1] if polar else _END.split(text, maxsplit=1)[0].strip(" []\"'")
    return phrase if len(tokenize(phrase)) <= MAX_TOKENS else ""


def _standard(phrase: str) -> str | None:
    return re.sub(r"\A(?:an?|the) ", "", normalize(phrase)) or None


def _fields(text: str) -> dict[str, str]:
    """Map the name of each field with a short value, as in `Risk: high`, to that value."""
    text = _plain(text)
    values = {m[1].lower(): _standard(_phrase(text[m.end() :])) for m in _FIELD.finditer(text)}
    return {name: value for name, value in values.items() if value}
