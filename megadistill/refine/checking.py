"""Rejects generated answers that are empty, mention the task, or change what the original says."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby

from megadistill.evaluate.answers.math_answers import have_same_result
from megadistill.evaluate.answers.numbers import (
    ANNOUNCEMENT,
    is_numeric,
    numbers_in,
    reference_number,
    tagged_answer,
)
from megadistill.evaluate.answers.options import chosen_option, options_in
from megadistill.evaluate.answers.text import FULL_STOPS, standard_characters
from megadistill.evaluate.answers.verdicts import answer_verdict, marked_verdict, reference_verdict
from megadistill.evaluate.answers.words import Word, read_words
from megadistill.evaluate.benchmarks.letters import ANY, unboxed
from megadistill.refine.quantities import quantities, without_quantities
from megadistill.refine.scripts import LATIN, main_scripts

EMPTY = "empty"
_MARKER = re.compile(rf"(?:{ANNOUNCEMENT}|final answer *[-\n]|####(?=.*\Z))\s*", re.IGNORECASE)
_SENTENCE_END = re.compile(rf"(?<!\b[A-Z])[.!?](?:\s|\Z)|[\n{FULL_STOPS}]")
_COMMAND = re.compile(r"\\[A-Za-z]+")
_POLAR = {"yes", "no", "maybe", "true", "false"}
_NUMBER_WORDS = "one|once two|twice three four five six seven eight nine ten eleven twelve"
_INPUT_TAG = re.compile(r"</?answer_[ab]>")
_INPUT_NAME = re.compile(r"\b[Aa]nswer [AB]\b")
_OPTIONS = re.compile(r'\bA([.):\]*"\u3001]| -).+\bB\1', re.DOTALL | re.ASCII)
"""The letters A and B with the same mark after each, as in `A) Oslo B) Lima`."""
APOSTROPHE = "\u2019"


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteRules:
    """Banned phrases and openings, and whether the final answer must be preserved."""

    phrases: Sequence[str]
    openings: Sequence[str]
    check_final_answer: bool


def rejection_reason(text: str, answer: str, rules: RewriteRules, question: str = "") -> str | None:
    """Return the reason why `text` cannot replace `answer`, or None if it can."""
    lowered = text.lower().replace(APOSTROPHE, "'")
    if not text.strip():
        return EMPTY
    if any(phrase.lower() in lowered for phrase in rules.phrases):
        return "mentions_task"
    if any(lowered.lstrip().startswith(opening.lower()) for opening in rules.openings):
        return "mentions_task"
    if rules.check_final_answer and not same_final_answer(text, answer, question):
        return "other_final_answer"
    return None


def names_an_input(fused: str, row: str) -> bool:
    """Return whether a fused answer refers to the two answers that the fusion prompt showed.

    A weak judge accepts "Answer A is correct". If the `row` lists options A and B, however, that
    sentence may be a real answer.
    """
    has_tag = _INPUT_TAG.search(fused) and not _INPUT_TAG.search(row)
    has_name = _INPUT_NAME.search(fused) and not (_OPTIONS.search(row) or _INPUT_NAME.search(row))
    return bool(has_tag or has_name)


def changed_content(text: str, answer: str, question: str) -> str | None:
    """Return what `text` changes in `answer` that an embedding similarity would not reveal."""
    scripts = main_scripts(answer)
    if scripts and (scripts - {LATIN} or scripts).isdisjoint(main_scripts(text)):
        return "other_script"  # A multilingual encoder gives a translation a high similarity.
    if not same_final_answer(text, answer, question):
        return "other_final_answer"
    if not _same_numbers(text, answer, question):
        return "other_numbers"
    new, old = read_words(text), read_words(answer)
    if _drops_negation(new, old) or _drops_negation(old, new):
        return "other_negation"
    return None


def same_final_answer(text: str, answer: str, question: str = "") -> bool:
    """Return whether `text` has the same final answer as `answer`, or `answer` has none."""
    if choice := _choice(answer, question):
        return _choice(text, question) == choice
    expected, actual = _marked_result(answer), _marked_result(text)
    if not expected:
        verdict, other = reference_verdict(answer, ""), answer_verdict(text, answer, "")
        return verdict == other or not (marked_verdict(answer, "") or {verdict, other} <= _POLAR)
    if "\\boxed" not in answer and reference_number(expected) is None:
        words = _content_words(expected)
        return words == _content_words(actual) if actual else words <= _content_words(text)
    if not actual and (numbers := numbers_in(text)):
        actual = numbers[-1][0].text + _SENTENCE_END.split(numbers[-1][1])[0]
    return _same_result(actual, expected)


def _same_result(actual: str, expected: str) -> bool:
    """Compare two numbers or formulas as evaluation does, but also their units and scales."""
    is_equal = quantities(actual).keys() == quantities(expected).keys()
    words, expected_words = (
        _content_words(without_quantities(_COMMAND.sub(" ", one))) for one in (actual, expected)
    )
    if any(quantity.unit for quantity in quantities(expected)):
        is_plain = all(map(reference_number, (actual, expected)))
        return (
            is_equal
            and words == expected_words
            and (is_plain or have_same_result(actual, expected))
        )
    if words and expected_words and words != expected_words:  # `5 drops` are not `5 tablets`.
        return False
    if is_numeric(actual) and is_numeric(expected):
        return is_equal
    is_scaled = any(number.scale != 1 for number, _ in numbers_in(f"{actual}; {expected}"))
    return is_equal if is_scaled else have_same_result(actual, expected)


def _choice(text: str, question: str) -> str | None:
    """Return the letter or letters of the options that a text chooses."""
    options = options_in(question)
    verdict = (marked_verdict(text, question) or "").upper() if options else ""
    if set(verdict.split(", ")) <= options.keys():
        return verdict
    return chosen_option(text, options or ANY)


def _marked_result(text: str) -> str:
    """Return the last box, or else the sentence that a text marks as its answer, or nothing."""
    tagged = tagged_answer(text)
    _, box, rest = (tagged or text).rpartition("\\boxed")
    if box:
        return unboxed(box + rest)
    _, *marked = _MARKER.split(standard_characters(text).replace("**", "").strip())
    return tagged or (_SENTENCE_END.split(marked[-1])[0] if marked else "")


def _content_words(text: str) -> set[tuple[str, bool]]:
    """Return the stem of each word that is not a filler, and whether it is negated."""
    words = read_words(text)
    kept = {*_POLAR, "than"}
    return {
        (word.stem, word.is_negated) for word in words if not word.is_filler or word.stem in kept
    }


def _same_numbers(text: str, answer: str, question: str) -> bool:
    """Return whether `text` replaces no quantity of `answer`, and drops or invents none.

    A solution with a final answer may have more or fewer steps, and the question's numbers and
    small numbers in words may come and go.
    """
    result = _marked_result(answer)
    if "\\boxed" in answer:  # Equivalent formulas may have different numbers.
        text = text.replace(f"{{{_marked_result(text)}}}", "")
        answer = answer.replace(f"{{{result}}}", "")
    old, new = quantities(_with_digits(answer)), quantities(_with_digits(text))
    lost = old.keys() - {*new, *new.values()}
    added = {one for one, bare in new.items() if bare not in old} - {*old, *old.values()}
    if lost and added:
        return False
    if result or _choice(answer, question):
        return True
    asked = quantities(question)
    in_digits = quantities(answer).keys() | quantities(text).keys()
    return (lost | added) & in_digits <= {*asked, *asked.values()}


def _with_digits(text: str) -> str:
    for value, words in enumerate(_NUMBER_WORDS.split(), start=1):
        text = re.sub(rf"(?i)\b(?:{words})\b", f" {value}", text)
    return text


def _drops_negation(words: Sequence[Word], others: Sequence[Word]) -> bool:
    """Return whether `words` affirm a word that directly follows a negation in `others`."""
    change = Counter((word.stem, word.is_negated) for word in words)
    change.subtract((word.stem, word.is_negated) for word in others)
    clauses = (run for is_negated, run in groupby(others, lambda w: w.is_negated) if is_negated)
    denied = (next((word.stem for word in run if not word.is_filler), "") for run in clauses)
    return any(change[stem, True] < 0 < change[stem, False] for stem in denied)
