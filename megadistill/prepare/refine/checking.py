"""Rejects generated answers that are empty, mention the task, or change what the original says."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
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
from megadistill.migrations.files.format_8_refinement import with_digits, without_rates
from megadistill.prepare.refine.literals import changed_literal
from megadistill.prepare.refine.quantities import quantities, without_quantities
from megadistill.prepare.refine.scripts import LATIN, main_scripts

EMPTY = "empty"
_MARKER = re.compile(rf"(?:{ANNOUNCEMENT}|final answer *[-\n]|####(?=.*\Z))\s*", re.IGNORECASE)
_SENTENCE_END = re.compile(rf"(?<!\b[A-Z])[.!?](?:\s|\Z)|[\n{FULL_STOPS}]")
_COMMAND = re.compile(r"\\[A-Za-z]+")
_POLAR = {"yes", "no", "maybe", "true", "false"}
_OPERATOR = re.compile(r"[+<>=^/\u2264\u2265]")
_INPUT_TAG = re.compile(r"</?(answer_[ab]|final_answer)>")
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

    A tag around the final answer, in imitation of that prompt, counts too.

    A weak judge accepts "Answer A is correct". If the `row` lists options A and B, however, that
    sentence may be a real answer.
    """
    has_tag = _INPUT_TAG.search(fused) and not _INPUT_TAG.search(row)
    has_name = _INPUT_NAME.search(fused) and not (_OPTIONS.search(row) or _INPUT_NAME.search(row))
    return bool(has_tag or has_name)


def changed_content(
    text: str, answer: str, question: str, *, is_judged: bool, is_lenient: bool = False
) -> str | None:
    """Return what `text` changes in `answer` that can be told without understanding either.

    The meaning is left to the judges or the entailment model. Work that `is_lenient` has no such
    model, and compares words instead.
    """
    scripts = main_scripts(answer)
    if scripts and (scripts - {LATIN} or scripts).isdisjoint(main_scripts(text)):
        return "other_script"  # A multilingual encoder gives a translation a high similarity.
    if not same_final_answer(text, answer, question):
        return "other_final_answer"
    if not _same_numbers(text, answer, question, is_judged=is_judged, is_lenient=is_lenient):
        return "other_numbers"
    pairs: Iterable[tuple[list[Word], list[Word]]] = _same_sentences(text, answer)
    if is_lenient and not is_judged:
        pairs = [(read_words(text), read_words(answer))]
    if any(_drops_negation(new, old) or _drops_negation(old, new) for new, old in pairs):
        return "other_negation"
    return None if is_lenient else changed_literal(text, answer, question, is_judged=is_judged)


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
        if not actual:
            return set(words) <= set(_content_words(text))
        has_same_operators = _OPERATOR.findall(actual) == _OPERATOR.findall(expected)
        return has_same_operators and words == _content_words(actual)
    if not actual and (numbers := numbers_in(text)):
        actual = numbers[-1][0].text + _SENTENCE_END.split(numbers[-1][1])[0]
    if is_numeric(expected) and "%" not in expected and re.search("%|percent", question):
        actual = actual.removesuffix("%")  # GSM8K's references leave it out.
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
    has_unit = words or any(quantity.unit for quantity in quantities(actual))
    if has_unit and expected_words and words != expected_words:  # `5 drops` are not `5 tablets`.
        return False
    if is_numeric(actual) and is_numeric(expected):
        return is_equal
    is_scaled = any(number.scale != 1 for number, _ in numbers_in(f"{actual}; {expected}"))
    return is_equal if is_scaled else have_same_result(actual, expected)


def _choice(text: str, question: str) -> str | None:
    """Return the letter or letters of the options that a text chooses."""
    verdict = (reference_verdict(text, question) or "").upper()
    if options := options_in(question):
        return verdict if set(verdict.split(", ")) <= options.keys() else None
    # Either reader alone would find a choice in `The worst type is B` or in `Answer: E. coli`.
    return verdict if verdict == chosen_option(text, ANY) else None


def _marked_result(text: str) -> str:
    """Return the last box, or else the sentence that a text marks as its answer, or nothing."""
    tagged = tagged_answer(text)
    _, box, rest = (tagged or text).rpartition("\\boxed")
    if box:
        return unboxed(box + rest)
    _, *marked = _MARKER.split(standard_characters(text).replace("**", "").strip())
    return tagged or (_SENTENCE_END.split(marked[-1])[0] if marked else "")


def _content_words(text: str) -> list[tuple[str, bool]]:
    """Return the stem of each word that is not a filler, and whether it is negated."""
    words = read_words(text)
    kept = {*_POLAR, "than"}
    return [
        (word.stem, word.is_negated) for word in words if not word.is_filler or word.stem in kept
    ]


def _same_numbers(
    text: str, answer: str, question: str, *, is_judged: bool, is_lenient: bool
) -> bool:
    """Return whether `text` replaces no quantity of `answer`, and drops or invents none.

    The question's numbers may come and go. Omissions, additions and the steps of a calculation are
    left to the judges, if there are any.
    """
    result = _marked_result(answer)
    if is_judged and numbers_in(result):
        return True
    if "\\boxed" in answer:  # Equivalent formulas may have different numbers.
        text = text.replace(f"{{{_marked_result(text)}}}", "")
        answer = answer.replace(f"{{{result}}}", "")
    old, new = (quantities(with_digits(one) if is_lenient else one) for one in (answer, text))
    lost = old.keys() - {*new, *new.values()}
    added = {one for one, bare in new.items() if bare not in old} - {*old, *old.values()}
    in_digits = lost | added
    if is_lenient:
        in_digits = {one for part in (answer, text) for one in quantities(without_rates(part))}
    has_same_unit = {one.unit for one in lost} & {one.unit for one in added}
    if has_same_unit or (lost & in_digits and added & in_digits):
        return False
    if is_judged or (is_lenient and (result or _choice(answer, question))):
        return True
    asked = quantities(question)
    return (lost | added) & in_digits <= {*asked, *asked.values()}


def _same_sentences(text: str, answer: str) -> Iterator[tuple[list[Word], list[Word]]]:
    """Pair the sentences of two texts that differ only in filler words, such as `not`."""
    new, old = (
        {
            tuple(word.stem for word in words if not word.is_filler): words
            for words in map(read_words, _SENTENCE_END.split(one))
        }
        for one in (text, answer)
    )
    return ((new[stems], old[stems]) for stems in new.keys() & old.keys())


def _drops_negation(words: Sequence[Word], others: Sequence[Word]) -> bool:
    """Return whether `words` affirm a word that directly follows a negation in `others`."""
    change = Counter((word.stem, word.is_negated) for word in words)
    change.subtract((word.stem, word.is_negated) for word in others)
    clauses = (run for is_negated, run in groupby(others, lambda w: w.is_negated) if is_negated)
    denied = (next((word.stem for word in run if not word.is_filler), "") for run in clauses)
    return any(change[stem, True] < 0 < change[stem, False] for stem in denied)
