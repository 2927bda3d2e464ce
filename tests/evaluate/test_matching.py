"""The rules that score an answer against its reference."""

import json
import random

import pytest
from pydantic import ValidationError

from megadistill.config.matching import MATCH_KINDS, MatchConfig
from megadistill.evaluate.matching import choose_metric, reference_problem, score_answer


def score(kind, answer, reference, **options):
    metric = MatchConfig(kind=kind, **options)
    assert reference_problem(metric, reference) is None
    return score_answer(metric, answer, reference)


@pytest.mark.parametrize(
    ("answer", "reference"),
    [
        (" refund_not_showing_up\n", "Refund_not_showing_up"),
        ("**reverted_card_payment?**", "reverted_card_payment?"),
        ('"`card_arrival`".', "card_arrival"),
        ("<think>card_linking</think>\n\ncard_arrival.", "<think>Hm.</think>card_arrival"),
        ("CAFE\u0301", "caf\u00e9"),
        ("STRASSE", "Stra\u00dfe"),
        ("\uff21\uff11", "a1"),
        ("\u22121", "-1"),
        ("don\u2019t  know", "don't know"),
        ("\u662f\u3002", "\u662f"),
    ],
)
def test_exact_match_ignores_presentation(answer, reference):
    assert score("exact_match", answer, reference) == 1


@pytest.mark.parametrize("kind", ["exact_match", "token_f1"])
def test_different_labels_are_never_merged(kind):
    labels = ["C", "C++", "C#", "A", "the", "-1", "1", "1.5", "15", "1/5", ".5", "5", "10\u00b2"]
    labels += ["102", "+", "-", ".", "...", "?", "O+", "O-", "\u00e9", "e"]
    for answer in labels:
        assert [label for label in labels if score(kind, answer, label) == 1] == [answer]


def test_case_matters_on_request():
    assert score("exact_match", "Co", "CO", case_sensitive=True) == 0
    assert score("json_fields", '{"a": "Co"}', '{"a": "CO"}', case_sensitive=True) == 0


@pytest.mark.parametrize("kind", MATCH_KINDS)
@pytest.mark.parametrize("answer", ["", " \n", '<think>{"a": 0}', '<think>{"a": 0}</think>'])
def test_an_empty_answer_or_a_thought_alone_scores_zero(kind, answer):
    options = {"pattern": ".*"} if kind == "regex" else {}
    reference = "A" if kind in ("multiple_choice", "verdict", "tag_sequence") else '{"a": 0}'
    assert score(kind, answer, reference, **options) == 0


def test_token_f1_equals_squads_on_plain_english():
    text = """The ship, an old (and well-known) ferry, didn't sail in 1998; "A storm" closed the
    U.S. port. It's 1,200 miles to THE other port: another ship sails at noon - or does it?"""
    compute_f1 = pytest.importorskip("transformers.data.metrics.squad_metrics").compute_f1
    words = text.split()
    rng = random.Random(0)
    for _ in range(200):
        answer, reference = (" ".join(rng.choices(words, k=rng.randint(4, 20))) for _ in range(2))
        assert score("token_f1", answer, reference) == pytest.approx(compute_f1(reference, answer))


def test_token_f1_counts_the_characters_of_text_without_spaces():
    answer, reference = "\u5317\u4eac\u5e02\u3002", "\u5728\u5317\u4eacGPU"
    assert score("token_f1", answer, reference) == pytest.approx(2 * 2 / (3 + 4))


NUMBERS = [
    ("So 3 + 4 = 7.\n#### 1,234\nThat took 2 steps.", "1234"),
    ("#### 1. Add\n2 + 2 gives 4", "4"),
    (r"It is $\boxed{\$1{,}234.50}$ after 3 days", "1234.5"),
    (r"\boxed{-\dfrac{3}{4}}", "-0.75"),
    (r"\boxed{2\frac12 \text{ cm}^2}", "2.5"),
    (r"\boxed{x = 90^\circ}", "90"),
    ("**Answer:** 12 apples in 3 bags", "12"),
    ("The answer is 3 + 4 = 7. It took 2 steps.", "7"),
    ("Answer: She sold 48/2 = 24 in May.\nIn all, 72.", "72"),
    ("Here is the answer:\n\n1. Halve 48.\n2. Add them to get 72.", "72"),
    ("She lost -$5.", "-5"),
    ("\u2212\u20ac5", "-5"),
    ("pages 10-12", "12"),
    ("40 g of CO2 per m\u00b2", "40"),
    ("1 1/2 cups", "1.5"),
    ("1\u00bd", "1.5"),
    ("1.2e-3", "0.0012"),
    ("1.2 \u00d7 10\u207b\u00b3", "0.0012"),
    (r"6 \times 10^{3}", "6000"),
    ("3,5", "3.5"),
    ("1.234,5", "1234.5"),
    ("1 234 567", "1234567"),
    ("12,34,567", "1234567"),
    ("\u7b54\u6848\u662f\uff14\uff12\u3002", "42"),
    ("50%", "0.5"),
    ("50 percent", "50"),
    ("0.5", "50%"),
    ("$2.5 million", "2,500,000"),
    ("0.3", "0.30000000000000004"),
]
WRONG_NUMBERS = [
    ("5", "-5"),
    ("15", "1.5"),
    ("0.33", "1/3"),
    ("0.5%", "50%"),
    ("2 million", "2 billion"),
    ("12345678901234567891", "12345678901234567890"),
    (r"\boxed{2\pi}", "2"),
    (r"\boxed{2, 3}", "3"),
    ("2^3", "2"),
    ("1/0", "1"),
    ("1e999999999", "1"),
    ("1" * 5000, "1"),
    ("none", "0"),
]


def test_numeric_reads_the_final_number_in_any_notation():
    assert [pair for pair in NUMBERS if score("numeric", *pair) != 1] == []
    assert [pair for pair in WRONG_NUMBERS if score("numeric", *pair) != 0] == []


def test_a_tolerance_includes_its_bound():
    assert [score("numeric", a, "1", tolerance=0.3) for a in ("1.3", "0.7", "1.31")] == [1, 1, 0]
    scores = [score("numeric", a, "-200", relative_tolerance=0.01) for a in ("-202", "-203")]
    assert scores == [1, 0]


def test_regex_compares_the_last_match_with_the_reference_or_its_match():
    pattern = r"Label: (\w+)"
    assert score("regex", "Label: a? No. Label: B", "b", pattern=pattern) == 1
    assert score("regex", "Label: b", "Because of x. Label: b", pattern=pattern) == 1
    assert score("regex", "b", "b", pattern=pattern) == 0
    assert score("regex", "3 by 4", "3x5", pattern=r"(\d)\D+(\d)") == 0
    assert score("regex", "first\nlast", "last", pattern=".*") == 1


ORDER = {"id": 1, "paid": True, "to": {"city": "Oslo", "zip": "0150"}, "items": ["a", "b"]}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"id": 1.0, "to": {"zip": "0150", "city": "oslo"}}, 1),
        ({"id": True, "paid": 1}, 3 / 5),
        ({"id": "1"}, 4 / 5),
        ({"to": {"city": "Oslo"}}, 4 / 5),
        ({"items": ["b", "a"]}, 4 / 5),
        ({"note": "extra"}, 5 / 6),
    ],
)
def test_json_fields_scores_the_share_of_equal_fields(changes, expected):
    value = json.dumps(ORDER | changes)
    for layout in ("VALUE", 'Not {"id": 2} but VALUE [1].', "Here:\n```json\nVALUE\n```\nNot {}."):
        answer = layout.replace("VALUE", value)
        assert score("json_fields", answer, json.dumps(ORDER)) == pytest.approx(expected)


def test_json_fields_compares_only_the_listed_fields():
    answer = json.dumps({"id": 1, "idle": 2, "to": {"city": "Oslo"}})
    assert score("json_fields", answer, json.dumps(ORDER), fields=["id", "to.city"]) == 1
    assert score("json_fields", answer, json.dumps(ORDER), fields=["to"]) == 1 / 2


def test_json_fields_handles_arrays_and_broken_answers():
    assert score("json_fields", 'Found ["a", "x"]', '["a", "b"]') == 1 / 2
    for answer in ('{"outer": {"a": 1}, "b', "{a: 1}", '[{"a": 1}]', '{"a":' * 5000):
        assert score("json_fields", answer, '{"a": 1}') == 0


@pytest.mark.parametrize(
    ("kind", "reference"),
    [
        *(("numeric", text) for text in ("unknown", "3 or 4", "2024-01-05", "1.2.3", r"\sqrt{2}")),
        *(("numeric", text) for text in ("#DIV/0!", "($3.25)", "3.25-")),
        ("json_fields", "{a: 1}"),
        ("json_fields", "See [1]."),
    ],
)
def test_an_unusable_reference_is_reported_and_must_be_matched_exactly(kind, reference):
    metric = MatchConfig(kind=kind)
    assert repr(reference) in reference_problem(metric, reference)
    assert [score_answer(metric, answer, reference) for answer in (reference, "4")] == [1, 0]


@pytest.mark.parametrize(
    ("kind", "template"),
    [
        ("json_fields", '```json\n{"n": N}\n```'),
        ("numeric", "$N.50"),
        ("numeric", "She has 2 bags, so she has twice as many.\n#### N"),
        ("exact_match", "00N"),
        ("exact_match", "N weeks"),
        ("exact_match", "<think>This is a long thought about the label.</think>label_N"),
        ("exact_match", "Send this ticket to our second line of support"),
        ("token_f1", "You should take it with water for no more than N"),
    ],
)
def test_the_metric_is_chosen_despite_a_few_odd_references(kind, template):
    references = [template.replace("N", str(number)) for number in range(40)]
    odd = ["", "n/a", "I am sorry, but " * 10]
    assert choose_metric(references + odd) == MatchConfig(kind=kind)


@pytest.mark.parametrize(
    ("key", "settings"),
    [
        ("pattern", {"kind": "regex"}),
        ("pattern", {"kind": "regex", "pattern": "("}),
        ("pattern", {"kind": "regex", "pattern": "\bA"}),
        ("tolerance", {"kind": "exact_match", "tolerance": 0}),
        ("tolerance", {"kind": "numeric", "tolerance": -1}),
        ("fields", {"kind": "json_fields", "fields": []}),
    ],
)
def test_an_invalid_or_inapplicable_option_is_an_error(key, settings):
    with pytest.raises(ValidationError, match=key):
        MatchConfig(**settings)
