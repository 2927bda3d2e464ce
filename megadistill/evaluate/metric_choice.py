"""Recognizes the form of a file's references, and of one row's, to choose the rule for them."""

import re
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate

from megadistill.config.matching import RuleKind
from megadistill.data.rows.structured_answers import MIN_ROWS_PER_LABEL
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
from megadistill.evaluate.answers.json_values import whole_value
from megadistill.evaluate.answers.numbers import is_numeric
from megadistill.evaluate.answers.options import chosen_option, is_bare_choice, options_in
from megadistill.evaluate.answers.restatements import are_restatements
from megadistill.evaluate.answers.text import normalize, tokenize

Row = tuple[str, str]
"""A reference without its thought, and its prompt."""

MIN_SHARE = 0.9
"""Share of the references that must have a form for its rule to score all of them."""
MIN_PART = 0.05
"""Share of the references that must have a form for its rule to score those."""
MIN_CALLS = 0.01
MIN_BARE_NUMBERS = 0.25
"""The same for calls, which are unmistakable, and for numbers, which short answers often are."""
MAX_SHORT_TOKENS = 4
"""Length up to which an answer is expected verbatim, unless it is a sentence."""
_ELEMENT = re.compile(r"<(\w+)\b[^<>]*>[^<>]*</\1>")
DECIMAL = re.compile(r"-?\d+\.\d+")


def _is_choice(text: str, prompt: str) -> bool:
    """Recognize an explained choice too, because a model's answer may serve as the reference."""
    options = options_in(prompt)
    is_explained = options and chosen_option(text, options) and _is_verdict(text, prompt)
    return bool(is_explained) or is_bare_choice(text, prompt)


def _is_verdict(text: str, prompt: str) -> bool:
    if not verdicts.is_explained(text, prompt) or is_bare_choice(text, prompt):
        return False
    is_number = is_numeric(text) and not options_in(prompt)
    return not is_number and whole_value(text) is None and not programs.is_code(text)


def _is_code(text: str) -> bool:
    """Do not count prose with a few tags, such as those of a citation."""
    outside = _ELEMENT.sub("", text)
    is_tagged = len(text) / 2 < len(outside) < len(text) and "<" not in outside
    return programs.is_code(outside if is_tagged else text)


def _is_label_array(text: str, prompt: str) -> bool:
    array = label_sets.whole_array(text)
    return array is not None and not any(isinstance(one, int | float) for one in array)


FORMS: dict[RuleKind, Callable[[str, str], bool]] = {
    "tool_calls": lambda text, _: calls.are_valid(calls.reference_calls(text)),
    "verdict": _is_verdict,
    "multiple_choice": _is_choice,
    "tag_sequence": lambda text, _: tags.is_bio(text),
    "entities": entities.has_entities,
    "label_set": _is_label_array,
    "json_fields": lambda text, _: whole_value(text) is not None,
    "numeric": lambda text, _: is_numeric(text),
    "math_result": lambda text, _: "\\boxed" in text,
    "sql": lambda text, _: sql.is_sql(text),
    "code": lambda text, _: _is_code(text),
    "chrf": translations.is_requested,
    "edits": edits.is_requested,
}
"""The rules that one reference and its prompt can call for, in order of precedence."""


def row_rule(rules: Sequence[RuleKind], text: str, prompt: str) -> RuleKind:
    """Return the first rule whose form a reference has, or else the last one."""
    if "tool_calls" in rules and (text == "[]" or calls.reference_calls(text)):
        return "tool_calls"
    if "verdict" in rules and "multiple_choice" not in rules and is_bare_choice(text, prompt):
        return "verdict"
    return next((one for one in rules[:-1] if one in FORMS and FORMS[one](text, prompt)), rules[-1])


def file_rules(rows: Sequence[Row]) -> list[RuleKind]:
    """Return the one rule that suits a file, or the rules of its parts and of the rest."""
    rules: list[RuleKind] = []
    rest = list(rows)
    for rule, has_form in FORMS.items():
        matches = [has_form(*row) for row in rest]
        if _is_part(
            rule, [row for row, fits in zip(rest, matches, strict=True) if fits], len(rows)
        ):
            rules.append(rule)
            rest = [row for row, fits in zip(rest, matches, strict=True) if not fits]
        # Calls are taken out first, because no other rule sees them.
        if rule == "tool_calls":
            rest = [row for row in rest if not rules or row[0] != "[]"]
            if common := _common_rule(rest):
                return [*rules, common]
    if len(rules) == 1 and len(rest) <= (1 - MIN_SHARE) * len(rows):
        return rules
    return [*rules, (_common_rule(rest) if rules else None) or "token_f1"]


def _is_part(rule: RuleKind, rows: Sequence[Row], total: int) -> bool:
    if rule == "numeric" and len(rows) < MIN_BARE_NUMBERS * total:
        rows = [row for row in rows if len(row[0].split()) > 2]
    return bool(rows) and len(rows) >= (MIN_CALLS if rule == "tool_calls" else MIN_PART) * total


def _common_rule(rows: Sequence[Row]) -> RuleKind | None:
    """Return the rule that suits nearly all rows, unless they are prose or of several forms."""
    texts = [text for text, _ in rows]
    prompts = [prompt for _, prompt in rows]

    def nearly_all(has_form: Callable[[str, str], bool]) -> bool:
        misses = accumulate(not has_form(*row) for row in rows)
        return all(len(rows) - count >= MIN_SHARE * len(rows) for count in misses)

    values = [value for text in texts if (value := whole_value(text)) is not None]
    arrays = [value for value in values if isinstance(value, list)]
    are_json = len(values) >= MIN_SHARE * len(rows)
    are_arrays = len(arrays) >= MIN_SHARE * len(rows)
    are_numbers = nearly_all(FORMS["numeric"])
    is_closed_set = len(set(map(normalize, texts))) * MIN_ROWS_PER_LABEL <= len(texts)
    are_labels = is_closed_set and not label_sets.are_sentences(texts)
    # A sentence that does not recur can be reworded, however short it is.
    are_verbatim = is_closed_set or not label_sets.are_sentences(texts, min_words=2)
    max_tokens = label_sets.MAX_LABEL_TOKENS if are_labels else MAX_SHORT_TOKENS
    tests: list[tuple[RuleKind, Callable[[], object]]] = [
        ("multiple_choice", lambda: nearly_all(is_bare_choice)),
        ("tag_sequence", lambda: not are_numbers and tags.are_tag_sequences(texts, MIN_SHARE)),
        ("label_set", lambda: are_arrays and label_sets.are_unordered(arrays, MIN_SHARE)),
        ("entities", lambda: are_json and entities.are_entity_objects(values, MIN_SHARE)),
        ("json_fields", lambda: are_json),
        ("exact_match", lambda: are_numbers and is_closed_set and equal_decimals(texts)),
        ("numeric", lambda: are_numbers),
        ("verdict", lambda: nearly_all(_is_verdict)),
        ("math_result", lambda: nearly_all(FORMS["math_result"])),
        ("sql", lambda: nearly_all(FORMS["sql"])),
        ("entities", lambda: entities.are_entity_texts(texts, prompts, MIN_SHARE)),
        ("code", lambda: nearly_all(lambda text, _: _is_only_code(text))),
        ("label_set", lambda: label_sets.are_separated_labels(texts)),
        ("edits", lambda: edits.are_edits(texts, prompts) and not are_restatements(texts, prompts)),
        ("exact_match", lambda: are_verbatim and nearly_all(partial(_is_label, MAX_SHORT_TOKENS))),
        ("chrf", lambda: nearly_all(FORMS["chrf"])),
        ("verdict", lambda: verdicts.are_explained_labels(texts, MIN_SHARE)),
        ("exact_match", lambda: are_verbatim and nearly_all(partial(_is_label, max_tokens))),
        ("chrf", lambda: translations.are_translations(texts, prompts)),
    ]
    return next((rule for rule, suits in tests if rows and suits()), None)


def _is_only_code(text: str) -> bool:
    return _is_code(text) and not sql.is_sql(text) and whole_value(text) is None


def _is_label(max_tokens: int, text: str, prompt: str) -> bool:
    is_short = len(tokenize(text)) <= max_tokens
    return is_short and not (_is_choice(text, prompt) or sql.is_sql(text) or whole_value(text))


def equal_decimals(texts: Sequence[str]) -> tuple[str, str] | None:
    """Find two decimals that differ only in trailing zeros, as the codes 250.0 and 250.00 do."""
    spellings: dict[str, str] = {}
    for text in filter(DECIMAL.fullmatch, texts):
        if (other := spellings.setdefault(text.rstrip("0"), text)) != text:
            return other, text
    return None
