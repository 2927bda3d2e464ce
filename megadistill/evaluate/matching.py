"""Scores an answer against its reference by a rule, and chooses a rule for a set of references."""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from megadistill.config.matching import MatchConfig, MatchKind
from megadistill.data.rows.structured_answers import MIN_ROWS_PER_LABEL
from megadistill.evaluate.answers import label_sets
from megadistill.evaluate.answers.json_values import (
    find_json,
    find_value,
    flatten,
    reference_json,
    whole_json,
    whole_value,
)
from megadistill.evaluate.answers.math_answers import (
    has_math_verify,
    have_same_result,
    written_result,
)
from megadistill.evaluate.answers.numbers import (
    final_number,
    is_numeric,
    reference_number,
    tagged_answer,
)
from megadistill.evaluate.answers.options import chosen_option, is_bare_choice, options_in
from megadistill.evaluate.answers.text import normalize, token_f1, tokenize
from megadistill.evaluate.benchmarks.letters import ANY
from megadistill.inference.thoughts import split_thought

Reference = str | Sequence[str]
"""The correct answer, or several answers of which any is correct."""

TITLES: dict[MatchKind, str] = {
    "exact_match": "Exact match",
    "token_f1": "Token F1",
    "numeric": "Numeric match",
    "regex": "Regex match",
    "json_fields": "JSON fields",
    "label_set": "Label set F1",
    "multiple_choice": "Choice accuracy",
    "math_result": "Math accuracy",
}
WHOLE_KINDS: tuple[MatchKind, ...] = ("json_fields", "label_set")
"""The rules that compare a list as a whole."""
_TEXT_KINDS: tuple[MatchKind, ...] = ("exact_match", "token_f1", "label_set")
"""The rules that compare all of an answer, instead of searching it."""
MIN_SHARE = 0.9
"""Share of the references that must have a form for `choose_metric` to pick that form's rule."""
MAX_SHORT_TOKENS = 4
"""Length up to which an answer is expected verbatim."""
MAX_SHOWN = 5
"""Number of alternative references that a report shows."""
MAX_INSPECTED = 5000
"""Approximate number of references that `choose_metric` reads."""
CONTINUOUS_SHARE = 0.4
"""Share of the references with decimal places from which they look like measurements."""
_DECIMAL = re.compile(r"-?\d+\.\d+")


@dataclass(frozen=True, slots=True)
class MatchResult:
    """The result of comparing an answer with its reference."""

    value: float
    """The score, from 0 to 1."""
    extracted: str | None
    """The part of the answer that was compared, or None if it has none."""


NO_ANSWER = MatchResult(0.0, None)


def score_answer(metric: MatchConfig, answer: str, reference: Reference, prompt: str = "") -> float:
    """Score an answer from 0 to 1, as `compare_answer` does."""
    return compare_answer(metric, answer, reference, prompt).value


def compare_answer(
    metric: MatchConfig, answer: str, reference: Reference, prompt: str = ""
) -> MatchResult:
    """Compare an answer with its reference, ignoring a thought in either.

    An empty answer scores 0. A reference that the rule cannot use (see `reference_problem`), such
    as `unknown` among numbers, must be matched exactly. Of several references, the best counts.
    `multiple_choice` finds the options in the `prompt`.
    """
    answer = _answer_of(answer)
    if not answer:
        return NO_ANSWER
    texts = _alternatives(reference)
    if metric.kind in _TEXT_KINDS and not any(map(tagged_answer, texts)):
        answer = tagged_answer(answer) or answer
    if metric.kind == "label_set" and len(texts) > 1 and label_sets.whole_array(texts[0]) is None:
        texts = [json.dumps(texts)]  # Under this rule, a list of plain texts is one set.
    comparisons = (_compare(metric, answer, text, prompt) for text in texts)
    return max(comparisons, key=lambda comparison: comparison.value)


def _compare(metric: MatchConfig, answer: str, reference: str, prompt: str) -> MatchResult:
    if _problem(metric, reference, prompt):
        return _exact_match(metric, answer, reference)
    if metric.kind == "multiple_choice":
        return _multiple_choice(answer, reference, prompt)
    return _RULES[metric.kind](metric, answer, reference)


def reference_text(reference: Reference) -> str:
    """Format a reference, or the first few of several, for a report."""
    return reference if isinstance(reference, str) else " | ".join(reference[:MAX_SHOWN])


def _alternatives(reference: Reference) -> list[str]:
    """List the references without their thoughts."""
    return list(map(_answer_of, [reference] if isinstance(reference, str) else reference)) or [""]


def _answer_of(text: str) -> str:
    return split_thought(text).answer


def metric_title(metric: MatchConfig) -> str:
    """Return the rule's name for tables and plots."""
    return TITLES[metric.kind]


def reference_problem(metric: MatchConfig, reference: Reference, prompt: str = "") -> str | None:
    """Say why the rule cannot use this reference, or any of several. Return None if it can."""
    problems = [_problem(metric, text, prompt) for text in _alternatives(reference)]
    return problems[0] if all(problems) else None


def _problem(metric: MatchConfig, reference: str, prompt: str) -> str | None:
    if not reference:
        return "the reference is empty, or has nothing after its thought"
    shown = repr(reference if len(reference) <= 60 else f"{reference[:25]} ... {reference[-30:]}")
    if metric.kind == "numeric" and reference_number(reference) is None:
        return f"the reference {shown} has no unambiguous final number, such as `#### -42`"
    if metric.kind == "multiple_choice" and not chosen_option(reference, options_in(prompt) or ANY):
        return f"the reference {shown} names none of the prompt's lettered options"
    if metric.kind == "json_fields":
        value = reference_json(reference)
        if value is None:
            return f"the reference {shown} has no valid JSON object or array"
        if metric.fields and not flatten(value, metric.fields):
            return f"the reference {shown} has none of the fields {metric.fields}"
    return None


def absent_fields(metric: MatchConfig, references: Sequence[Reference]) -> list[str]:
    """List the names in `metric.fields` that no reference has, which are probably misspelled."""
    if not metric.fields:
        return []
    values = [reference_json(text) or {} for one in references for text in _alternatives(one)]
    return [name for name in metric.fields if not any(flatten(one, [name]) for one in values)]


def choose_metric(references: Sequence[Reference], prompts: Sequence[str] = ()) -> MatchConfig:
    """Choose the rule that suits nearly all references. A few may have a `reference_problem`.

    Multiple choice is recognized only if the references' `prompts` are given.
    """
    stride = max(1, len(references) // MAX_INSPECTED)
    texts = [_alternatives(one)[0] for one in references[::stride]]
    if prompts and sum(map(is_bare_choice, texts, prompts[::stride])) >= MIN_SHARE * len(texts):
        return MatchConfig(kind="multiple_choice")
    return MatchConfig(kind=_kind_for([text for text in texts if text]))


def _kind_for(texts: Sequence[str]) -> MatchKind:
    def nearly_all(has_form: Callable[[str], bool]) -> bool:
        return bool(texts) and sum(map(has_form, texts)) >= MIN_SHARE * len(texts)

    arrays = [array for text in texts if (array := label_sets.whole_array(text)) is not None]
    if len(arrays) >= MIN_SHARE * len(texts) and label_sets.are_unordered(arrays, MIN_SHARE):
        return "label_set"
    if nearly_all(lambda text: whole_value(text) is not None):
        return "json_fields"
    is_closed_set = len(set(map(normalize, texts))) * MIN_ROWS_PER_LABEL <= len(texts)
    if nearly_all(is_numeric):
        return "exact_match" if is_closed_set and _equal_decimals(texts) else "numeric"
    if nearly_all(lambda text: "\\boxed" in text):
        return "math_result"
    if label_sets.are_separated_labels(texts):
        return "label_set"
    max_tokens = label_sets.MAX_LABEL_TOKENS if is_closed_set else MAX_SHORT_TOKENS
    are_short = nearly_all(lambda text: len(tokenize(text)) <= max_tokens)
    return "exact_match" if are_short else "token_f1"


def _equal_decimals(texts: Sequence[str]) -> tuple[str, str] | None:
    """Find two decimals that differ only in trailing zeros, as the codes 250.0 and 250.00 do."""
    spellings: dict[str, str] = {}
    for text in filter(_DECIMAL.fullmatch, texts):
        if (other := spellings.setdefault(text.rstrip("0"), text)) != text:
            return other, text
    return None


def metric_warning(metric: MatchConfig, references: Sequence[str], key: str) -> str | None:
    """Say why a rule from `choose_metric` may not fit. `key` is its place in the config."""
    texts = list(map(_answer_of, references))
    if metric.kind == "math_result" and not has_math_verify():
        return (
            "Boxed results are compared as they are written, so 0.5 does not equal 1/2. To compare "
            "their values, install megadistill's `eval` extra."
        )
    if metric.kind in ("exact_match", "numeric") and (pair := _equal_decimals(texts)):
        start = f"The references {pair[0]!r} and {pair[1]!r} count as"
        if metric.kind == "numeric":
            return f"{start} the same number. If they are codes, add --metric exact_match."
        return f"{start} different codes. If they are quantities, add --metric numeric."
    num_decimals = sum(not float(one).is_integer() for one in filter(_DECIMAL.fullmatch, texts))
    if metric.kind == "numeric" and num_decimals >= CONTINUOUS_SHARE * len(texts):
        return (
            "The references look like continuous values, but only an exactly equal number counts "
            "as correct. To accept a difference of up to 0.5, for example, add "
            f"{key}.kind=numeric {key}.tolerance=0.5 to the command."
        )
    return None


def _exact_match(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    actual = normalize(answer, case_sensitive=metric.case_sensitive)
    expected = normalize(reference, case_sensitive=metric.case_sensitive)
    return MatchResult(float(actual == expected), actual)


def _token_f1(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    return MatchResult(token_f1(answer, reference), answer)


def _numeric(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    actual = final_number(answer)
    expected = reference_number(reference)
    if actual is None or expected is None:
        return NO_ANSWER
    is_close = actual.matches(expected, metric.tolerance or 0, metric.relative_tolerance or 0)
    return MatchResult(float(is_close), actual.text)


def _multiple_choice(answer: str, reference: str, prompt: str) -> MatchResult:
    options = options_in(prompt) or ANY
    actual = chosen_option(answer, options)
    return MatchResult(float(actual == chosen_option(reference, options)), actual)


def _math_result(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    return MatchResult(float(have_same_result(answer, reference)), written_result(answer) or None)


def _regex(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    actual = _last_match(metric, answer)
    if actual is None:
        return NO_ANSWER
    return _exact_match(metric, actual, _last_match(metric, reference) or reference)


def _last_match(metric: MatchConfig, text: str) -> str | None:
    """Return the last match that is not blank, or its groups joined by spaces if it has any."""
    assert metric.pattern is not None
    parts = (
        " ".join(filter(None, match.groups() or [match[0]])).strip()
        for match in reversed(list(re.finditer(metric.pattern, text)))
    )
    return next(filter(None, parts), None)


def _json_fields(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    """Compute the share of equal fields among those that either side has."""
    expected_json = reference_json(reference)
    # Where the reference is JSON, an answer in Python notation is malformed.
    is_python = whole_json(reference) is None and whole_value(reference) is not None
    find = find_value if is_python else find_json
    if expected_json is None or (actual_json := find(answer, type(expected_json))) is None:
        return NO_ANSWER
    actual = flatten(actual_json, metric.fields, case_sensitive=metric.case_sensitive)
    expected = flatten(expected_json, metric.fields, case_sensitive=metric.case_sensitive)
    num_fields = len(actual.keys() | expected.keys())
    num_equal = len(actual.items() & expected.items())
    return MatchResult(num_equal / num_fields if num_fields else 1.0, json.dumps(actual_json))


def _label_set(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    """Compute the F1 of two sets of labels, in which neither order nor repetition matters."""
    if label_sets.is_multi_hot(vector := label_sets.whole_array(reference) or []):
        return _multi_hot(answer, vector)
    expected = label_sets.labels_of(reference, case_sensitive=metric.case_sensitive)
    if not expected and label_sets.says_nothing(answer):
        return MatchResult(1.0, "[]")
    actual = label_sets.labels_of(answer, expected, case_sensitive=metric.case_sensitive)
    names = sorted(label for label in actual if isinstance(label, str))
    shown = json.dumps(names, ensure_ascii=False) if len(names) == len(actual) else answer
    return MatchResult(label_sets.set_f1(actual, expected), shown)


def _multi_hot(answer: str, expected: Sequence[float]) -> MatchResult:
    actual = find_value(answer, list) or find_value(f"[{answer}]", list) or []
    if len(actual) != len(expected) or not label_sets.is_multi_hot(actual):
        return NO_ANSWER
    value = label_sets.set_f1(label_sets.hot_positions(actual), label_sets.hot_positions(expected))
    return MatchResult(value, json.dumps(actual))


_RULES: dict[MatchKind, Callable[[MatchConfig, str, str], MatchResult]] = {
    "exact_match": _exact_match,
    "token_f1": _token_f1,
    "numeric": _numeric,
    "regex": _regex,
    "json_fields": _json_fields,
    "label_set": _label_set,
    "math_result": _math_result,
}
