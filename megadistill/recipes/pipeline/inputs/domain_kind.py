"""Tells rows that teach facts from rows that teach labels or a skill.

A label or a skill can be learned from some rows and tested on others. A fact follows neither from
its question nor from the other rows, so a held-out row cannot show whether it was learned.
"""

import re
from collections.abc import Iterable, Sequence
from statistics import fmean, median
from typing import Literal

from megadistill.data.records import Record, last_question
from megadistill.data.shared_text import SharedText
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.text import FULL_STOPS, normalize, tokenize
from megadistill.evaluate.answers.words import read_words, stems_of
from megadistill.evaluate.matching import choose_metric, rules_of

Kind = Literal["facts", "unsure", "skill"]
MAX_WORDS = 40
"""The longest question about a fact, and the largest median length of the answers."""
MOST = 0.7
MIN_DISTINCT = 0.3
"""With fewer different answers per row, they may be labels."""
MIN_VALUES = 8
MAX_PREDICTED = 0.25
"""Recurring answers are labels if they are fewer, or if similar questions share them so often."""
INSPECTED_ROWS = 100
MAX_VALUE_WORDS = 4
"""An answer of up to this length may be a label, or a value that several facts have."""
_QUESTION = re.compile(
    r"\A(?:(?:in|on|at|for) )?(?:what|which|who|whose|when|where|why|how|name|tell me)\b"
    r"|[?\uff1f\u061f]\W*\Z",
    re.IGNORECASE,
)
_INPUT = re.compile(r"\n|\u3002.|[a-z\d]{3}[.?!] +[A-Z]|\A[^'\"\u201c]*: ")
"""A sign that a prompt brings its own material: a second line or sentence, or a colon."""
_TASK = re.compile(
    r"\byou (?:please )?(?:say|spell|(?:re)?write|rephrase|translate|suggest|create|generate|draft"
    r"|compose|convert|correct|fix|come up|(?:provide|give me) an? \w+ for)\b"
)
"""A request that is only worded as a question."""
_QUANTITY = re.compile(r"\b(?:is|are|of|in|for|on) \W?(?!(?:1\d|20)\d\d)\d")
"""A number that is neither a year nor a part of a name."""
_NOT_PROSE = re.compile(r"\A\w+[_:/][^\W\d]\w+\Z|[{}=|`]|\w\(|\s--?[a-z]|[?\uff1f]\Z")
"""An identifier, code, or a question, which is the prompt in another form."""


def kind_of(sample: Sequence[Record]) -> Kind:
    """Classify a domain by a random sample of its answered rows.

    Facts are short questions without a passage, options or tools, whose answers are not labels or
    code. The result is `unsure` if the answers are long, or if the wording does not show that
    they are looked up. Text that many prompts share is ignored.
    """
    prompts = [last_question(row.messages) for row in sample]
    shared = SharedText.of(prompts)
    questions = [shared.split(prompt)[1].strip() for prompt in prompts]
    first = questions[:INSPECTED_ROWS]
    if not sample or not _mostly(map(_may_be_fact, sample, first, strict=False)):
        return "skill"
    answers = list(map(answer_of, sample))
    metric = choose_metric(answers[:INSPECTED_ROWS], prompts[:INSPECTED_ROWS])
    if rules_of(metric)[-1] not in ("token_f1", "exact_match", "numeric"):
        return "skill"
    num_values = len(set(map(normalize, answers)))
    are_named = _mostly(map(names_in, first))
    are_predicted = _predicted(questions, answers) >= MAX_PREDICTED
    are_recurring = num_values < MIN_DISTINCT * len(answers)
    if (are_recurring and num_values < MIN_VALUES) or (
        are_predicted and (are_recurring or not are_named)
    ):
        return "skill"
    if not _mostly(map(_is_worded_as_fact, first, answers, strict=False)):
        may_answer = metric.ignore_prompt or _mostly(map(_may_answer, answers, first, strict=False))
        return "unsure" if may_answer else "skill"
    if are_recurring:
        return "facts" if are_named else "unsure"
    is_specific = are_named or _mostly(map(names_in, answers[:INSPECTED_ROWS]))
    is_short = median(len(answer.split()) for answer in answers) <= MAX_WORDS
    return "facts" if is_specific and is_short else "unsure"


def answer_of(row: Record) -> str:
    """Return a row's answer without its thought."""
    return split_thought(row.raw_answer).answer


def names_in(text: str) -> frozenset[str]:
    """Return the stems of a text's capitalized names and numbers."""
    return frozenset(one.stem for one in read_words(text) if one.is_name and not one.is_filler)


def content_of(text: str) -> set[str]:
    """Return the stems of a text, without those of function words."""
    return {one.stem for one in read_words(text) if not one.is_filler}


def _is_worded_as_fact(question: str, answer: str) -> bool:
    """Return whether a text has the form of a question whose answer cannot be computed.

    Wording does not tell an operand from a subject, as in "What is 404 in hex?" and "What is 404
    in HTTP?". Such rows are left to the user, and to the check for memorized answers.
    """
    names = names_in(question)
    num_numbers = sum(name[-1].isdigit() for name in names)
    added = content_of(answer).difference(stems_of(question))
    is_computed = _QUANTITY.search(question) and any(word[-1].isdigit() for word in added)
    is_about_numbers = num_numbers > 1 or num_numbers == len(names) == 1
    return bool(_QUESTION.search(question)) and not (is_computed or is_about_numbers)


def _may_answer(answer: str, prompt: str) -> bool:
    """Return whether a text is a short value, or its prompt does not end as a statement does."""
    return len(answer.split()) <= MAX_VALUE_WORDS or not prompt.endswith((".", "!", *FULL_STOPS))


def _may_be_fact(row: Record, question: str) -> bool:
    """Return whether a row's own question is short, and does not hold or imply its answer."""
    answer = answer_of(row)
    if row.tools or _INPUT.search(question):
        return False
    if len(tokenize(question)) > MAX_WORDS or _TASK.search(question) or _NOT_PROSE.search(answer):
        return False
    if len(answer.split()) <= MAX_VALUE_WORDS and re.search(r"\b([Ii]|[Mm]y)\b", question):
        return False  # A customer's message and its intent
    added = content_of(answer).difference(stems_of(question))
    context = " ".join(turn["content"] for turn in row.messages)
    return bool(added) and 2 * len(added.intersection(stems_of(context))) <= len(added)


def _predicted(questions: Sequence[str], answers: Sequence[str]) -> float:
    """Return the share of the rows whose answer is that of the most similar other question."""
    words = [frozenset(tokenize(question)) for question in questions]

    def is_predicted(row: int) -> bool:
        own = words[row]
        others = (index for index, other in enumerate(words) if other != own)
        nearest = max(others, key=lambda n: len(own & words[n]) / len(own | words[n]), default=row)
        return answers[nearest] == answers[row]

    return fmean(map(is_predicted, range(min(INSPECTED_ROWS, len(words)))))


def _mostly(values: Iterable[object]) -> bool:
    return fmean(map(bool, values)) >= MOST
