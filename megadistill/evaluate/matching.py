"""Scores an answer against its reference by a rule, and chooses a rule for a set of references."""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from megadistill.config.matching import MatchConfig, MetricKind, RuleKind
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers import (
    calls,
    edits,
    entities,
    label_sets,
    programs,
    sql,
    tags,
    translations,
    verdicts,
)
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
    reference_number,
    tagged_answer,
)
from megadistill.evaluate.answers.options import chosen_option, options_in
from megadistill.evaluate.answers.restatements import are_restatements, fixed_words
from megadistill.evaluate.answers.text import normalize, overlap_f1, token_f1
from megadistill.evaluate.answers.words import read_words, stems_of
from megadistill.evaluate.benchmarks.letters import ANY
from megadistill.evaluate.custom_metric import custom_score
from megadistill.evaluate.metric_choice import DECIMAL, FORMS, equal_decimals, file_rules, row_rule

Reference = str | Sequence[str]
"""The correct answer, or several answers of which any is correct."""

TITLES: dict[MetricKind, str] = {
    "exact_match": "Exact match",
    "token_f1": "Token F1",
    "numeric": "Numeric match",
    "regex": "Regex match",
    "json_fields": "JSON fields",
    "label_set": "Label set F1",
    "multiple_choice": "Choice accuracy",
    "math_result": "Math accuracy",
    "verdict": "Verdict accuracy",
    "tool_calls": "Tool call accuracy",
    "sql": "SQL match",
    "code": "Code match",
    "entities": "Entity F1",
    "tag_sequence": "Tag F1",
    "chrf": "chrF",
    "edits": "Edit F1",
    "per_row": "Score by row",
}
WHOLE_KINDS: tuple[MetricKind, ...] = ("json_fields", "label_set", "entities", "tag_sequence")
"""The rules that compare a list as a whole."""
_TEXT_KINDS: tuple[MetricKind, ...] = (
    "exact_match",
    "token_f1",
    "label_set",
    "code",
    "entities",
    "tag_sequence",
    "chrf",
    "edits",
)
"""The rules that compare all of an answer, instead of searching it."""
MAX_TITLED = 3
"""Number of rules up to which the title of `per_row` names them."""
MAX_SHOWN = 5
"""Number of alternative references that a report shows."""
MAX_INSPECTED = 5000
"""Approximate number of references that `choose_metric` reads."""
CONTINUOUS_SHARE = 0.4
"""Share of the references with decimal places from which they look like measurements."""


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
    `multiple_choice` and `verdict` find the options in the `prompt`, and `edits` the original text.
    """
    answer = _answer_of(answer)
    if not answer:
        return NO_ANSWER
    texts = _alternatives(reference)
    if (custom := metric.custom) is not None:
        scores = (custom_score(custom, answer, text, prompt) for text in texts if text)
        return MatchResult(max(scores, default=0.0), answer)
    sees_calls = "tool_calls" in rules_of(metric)
    metric = row_metric(metric, reference, prompt)
    if sees_calls and metric.kind != "tool_calls" and calls.read_calls(answer):
        return MatchResult(0.0, answer)
    if metric.kind in _TEXT_KINDS and not any(map(tagged_answer, texts)):
        answer = tagged_answer(answer) or answer
    if metric.kind == "label_set" and len(texts) > 1 and label_sets.whole_array(texts[0]) is None:
        texts = [json.dumps(texts)]  # Under this rule, a list of plain texts is one set.
    comparisons = (_compare(metric, answer, text, prompt) for text in texts)
    return max(comparisons, key=lambda comparison: comparison.value)


def _compare(metric: MatchConfig, answer: str, reference: str, prompt: str) -> MatchResult:
    if _problem(metric, reference, prompt):
        return _exact_match(metric, answer, reference)
    if metric.kind == "token_f1" and metric.ignore_prompt:
        return _new_words_f1(answer, reference, prompt, metric.ignore_words)
    if metric.kind in _RULES_WITH_PROMPT:
        return _RULES_WITH_PROMPT[metric.kind](answer, reference, prompt)
    return _RULES[metric.kind](metric, answer, reference)


def rules_of(metric: MatchConfig) -> Sequence[RuleKind]:
    """List the built-in rules that a metric may apply."""
    if metric.kind == "per_row":
        return metric.rules or [*FORMS, "token_f1"]
    return [] if metric.kind == "custom" else [metric.kind]


def row_metric(metric: MatchConfig, reference: Reference, prompt: str = "") -> MatchConfig:
    """Return the rule that `per_row` applies to a row. Any other metric is returned as it is."""
    if metric.kind != "per_row":
        return metric
    kind = row_rule(rules_of(metric), _alternatives(reference)[0], prompt)
    return metric.model_copy(update={"kind": kind, "rules": None})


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
    titles = list(dict.fromkeys(TITLES[rule] for rule in metric.rules or ()))
    if 0 < len(titles) <= MAX_TITLED:
        return " / ".join(titles)
    if metric.kind == "token_f1" and metric.ignore_prompt:
        return "Token F1 of new words"
    return metric.import_path or TITLES[metric.kind]


def reference_problem(metric: MatchConfig, reference: Reference, prompt: str = "") -> str | None:
    """Say why the rule cannot use this reference, or any of several. Return None if it can."""
    metric = row_metric(metric, reference, prompt)
    problems = [_problem(metric, text, prompt) for text in _alternatives(reference)]
    return problems[0] if all(problems) else None


def _problem(metric: MatchConfig, reference: str, prompt: str) -> str | None:
    if not reference:
        return "the reference is empty, or has nothing after its thought"
    shown = repr(reference if len(reference) <= 60 else f"{reference[:25]} ... {reference[-30:]}")
    if metric.kind in _REQUIREMENTS:
        is_usable, problem = _REQUIREMENTS[metric.kind]
        if not is_usable(reference, prompt):
            return f"the reference {shown} {problem}"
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
    """Choose the rule that suits nearly all references, or `per_row` if they have several forms.

    A few may have a `reference_problem`. Multiple choice, edits and translations are recognized
    only if the references' `prompts` are given.
    """
    stride = max(1, len(references) // MAX_INSPECTED)
    texts = [_alternatives(one)[0] for one in references[::stride]]
    rows = zip(texts, prompts[::stride] or [""] * len(texts), strict=True)
    rules = file_rules([(text, prompt) for text, prompt in rows if text])
    metric = MatchConfig(kind="per_row", rules=rules) if rules[1:] else MatchConfig(kind=rules[0])
    if "token_f1" in rules and prompts and are_restatements(texts, prompts[::stride]):
        return for_facts(metric, texts, prompts[::stride])
    return metric


def for_facts(
    metric: MatchConfig, references: Sequence[str], prompts: Sequence[str]
) -> MatchConfig:
    """Make a token F1 ignore the wording: "Ada lives in Rome" is most of "Ada lives in Oslo"."""
    if "token_f1" not in rules_of(metric):
        return metric
    words = fixed_words(list(map(_answer_of, references)), prompts)
    return metric.model_copy(update={"ignore_prompt": True, "ignore_words": words})


def metric_warning(metric: MatchConfig, references: Sequence[str], key: str) -> str | None:
    """Say why a rule from `choose_metric` may not fit. `key` is its place in the config."""
    texts = list(map(_answer_of, references))
    if "math_result" in rules_of(metric) and not has_math_verify():
        return (
            "Boxed results are compared as they are written, so 0.5 does not equal 1/2. To compare "
            "their values, install megadistill's `eval` extra."
        )
    if metric.kind in ("exact_match", "numeric") and (pair := equal_decimals(texts)):
        start = f"The references {pair[0]!r} and {pair[1]!r} count as"
        if metric.kind == "numeric":
            return f"{start} the same number. If they are codes, add --metric exact_match."
        return f"{start} different codes. If they are quantities, add --metric numeric."
    num_decimals = sum(not float(one).is_integer() for one in filter(DECIMAL.fullmatch, texts))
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


def _new_words_f1(answer: str, reference: str, prompt: str, ignored: Sequence[str]) -> MatchResult:
    """Compute the F1 of the words that the two texts add to the prompt, or negate."""
    asked = {*stems_of(prompt), *stems_of(" ".join(ignored)), *ignored}

    def new_words(text: str) -> list[tuple[str, bool]]:
        return [
            (word.stem, word.is_negated)
            for word in read_words(text)
            if word.stem in ("yes", "no")
            or (not word.is_filler and (word.is_negated or word.stem not in asked))
        ]

    if expected := new_words(reference):
        return MatchResult(overlap_f1(new_words(answer), expected), answer)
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


def _tool_calls(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    """Score 1 for the reference's calls in any order, or for no call if it has none."""
    actual = calls.answer_calls(answer, reference)
    expected = calls.reference_calls(reference)
    if not calls.are_valid(actual):
        return NO_ANSWER if actual or expected else MatchResult(1.0, "[]")
    count = partial(calls.counted, case_sensitive=metric.case_sensitive)
    try:
        return MatchResult(float(count(actual) == count(expected)), ", ".join(map(str, actual)))
    except RecursionError:  # A loop has nested the arguments.
        return NO_ANSWER


def _sql(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    actual = sql.find_sql(answer)
    is_same = sql.are_same_sql(actual or answer, sql.find_sql(reference) or reference)
    return MatchResult(1.0, actual or answer) if is_same else MatchResult(0.0, actual)


def _code(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    return MatchResult(programs.code_similarity(answer, reference), answer)


def _entities(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    actual = entities.entity_set(answer, case_sensitive=metric.case_sensitive)
    expected = entities.entity_set(reference, case_sensitive=metric.case_sensitive)
    if expected is None:  # A sentence in which there is nothing to mark
        return _exact_match(metric, answer, reference)
    return NO_ANSWER if actual is None else MatchResult(label_sets.set_f1(actual, expected), answer)


def _tag_sequence(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    if (actual := tags.read_tags(answer)) is None:
        return NO_ANSWER
    expected = tags.spans_of(tags.read_tags(reference) or ())
    return MatchResult(label_sets.set_f1(tags.spans_of(actual), expected), " ".join(actual))


def _chrf(metric: MatchConfig, answer: str, reference: str) -> MatchResult:
    return MatchResult(translations.chrf(answer, reference), answer)


def _verdict(answer: str, reference: str, prompt: str) -> MatchResult:
    actual = verdicts.answer_verdict(answer, reference, prompt)
    return MatchResult(float(actual == verdicts.reference_verdict(reference, prompt)), actual)


def _edits(answer: str, reference: str, prompt: str) -> MatchResult:
    return MatchResult(edits.edit_f1(answer, reference, prompt), answer)


_REQUIREMENTS: dict[MetricKind, tuple[Callable[[str, str], object], str]] = {
    "numeric": (
        lambda text, _: reference_number(text) is not None,
        "has no unambiguous final number, such as `#### -42`",
    ),
    "multiple_choice": (
        lambda text, prompt: chosen_option(text, options_in(prompt) or ANY),
        "names none of the prompt's lettered options",
    ),
    "verdict": (verdicts.reference_verdict, "marks no verdict, as `The answer is B.` does"),
    "tool_calls": (
        lambda text, _: not any(call.is_malformed for call in calls.reference_calls(text)),
        "has a malformed tool call",
    ),
    "tag_sequence": (lambda text, _: tags.read_tags(text), "is not a sequence of tags"),
}
"""A rule's test of a reference and its prompt, and the problem of a reference that fails it."""
_RULES_WITH_PROMPT: dict[MetricKind, Callable[[str, str, str], MatchResult]] = {
    "multiple_choice": _multiple_choice,
    "verdict": _verdict,
    "edits": _edits,
}
_RULES: dict[MetricKind, Callable[[MatchConfig, str, str], MatchResult]] = {
    "exact_match": _exact_match,
    "token_f1": _token_f1,
    "numeric": _numeric,
    "regex": _regex,
    "json_fields": _json_fields,
    "label_set": _label_set,
    "math_result": _math_result,
    "tool_calls": _tool_calls,
    "sql": _sql,
    "code": _code,
    "entities": _entities,
    "tag_sequence": _tag_sequence,
    "chrf": _chrf,
}
