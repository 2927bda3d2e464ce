"""The rule that is chosen for options, boxed results, vectors, Python literals and codes."""

import pytest

from megadistill.config.matching import MatchConfig
from megadistill.evaluate.matching import choose_metric, metric_warning, score_answer
from tests.helpers.sentences import ADVICE

PROMPT = "Example\nA. up\nB. down\n\nWhich wind?\nA. calm\nB. light breeze\nC. gale"


def scores(references, answers, prompt=""):
    """Score answers against the first reference, by the rule that is chosen for all."""
    metric = choose_metric(references, [prompt] * len(references))
    return [score_answer(metric, answer, references[0], prompt) for answer in answers]


@pytest.mark.parametrize("reference", ["C", "c", "C. gale", "(C)", "gale"])
def test_an_option_counts_however_it_is_written(reference):
    right = ["C", "c)", "Gale.", "C. gale", "The answer is C.", r"\boxed{C}", "C\nIt is strong."]
    right += ["It is strong.\n\n**C**", "<think>A</think><answer>C</answer>"]
    wrong = ["A", "calm", "C or A", "C; A", "F", "2", "A. calm\nB. light breeze\nC. gale"]
    assert scores([reference], right, PROMPT) == [1] * len(right)
    assert scores([reference], wrong, PROMPT) == [0] * len(wrong)


@pytest.mark.parametrize("references", [['["A", "C"]', '["C"]'], ["A; C", "C"], ["A, C", "C"]])
def test_several_correct_options_are_a_set(references):
    assert choose_metric(references * 9, [PROMPT] * 18).kind == "label_set"


def test_only_the_boxed_result_of_a_solution_counts(monkeypatch):
    references = [r"Divide both sides to get $\boxed{\frac{y+1}{3}}$."]
    answers = [r"\boxed{\dfrac{y + 1}{3}}", references[0].replace("3", "4"), r"\boxed{(1+y)/3}"]
    with monkeypatch.context() as patch:
        patch.setattr("megadistill.evaluate.answers.math_answers.find_spec", lambda name: None)
        assert scores(references, answers) == [1, 0, 0]
        assert "`eval`" in metric_warning(choose_metric(references), references, "metric")
    pytest.importorskip("math_verify")
    assert scores(references, answers) == [1, 0, 1]


def test_the_zeros_of_a_multi_hot_vector_earn_nothing():
    answers = ["[0,1,0,1]", "0, 1, 0, 1", "[0, 1, 0, 0]", "[0, 0, 0, 0]", "[1, 0, 1, 0]", "[0, 1]"]
    assert scores(["[0, 1, 0, 1]", "[0, 0, 0, 0]"], answers) == [1, 1, 2 / 3, 0, 0, 0]


def test_python_notation_counts_only_if_the_reference_uses_it():
    answers = ["It is {'open': True, 'port': 'Hull'}.", '{"port": "Hull", "open": false}']
    assert scores([str({"port": "Hull", "open": True})], answers) == [1, 0.5]
    assert scores(['{"port": "Hull", "open": true}'], answers) == [0, 0.5]


def test_codes_that_differ_in_a_trailing_zero_are_different():
    codes = ["780.6", "780.60", "486"] * 3
    assert scores(codes, ["780.6", "780.60"]) == [1, 0]
    assert "--metric numeric" in metric_warning(choose_metric(codes), codes, "metric")


def test_a_tolerance_is_suggested_only_for_continuous_scores():
    metric = MatchConfig(kind="numeric")
    assert "metric.tolerance=" in metric_warning(metric, ["3.8", "0.25", "5.0"], "metric")
    assert metric_warning(metric, ["3.0", "12", "5.0"], "metric") is None


@pytest.mark.parametrize(
    ("form", "count", "expected"),
    [
        ("{}.", 12, "token_f1"),
        ('"Hoot hoot! {}, little fledgling!"', 12, "token_f1"),
        ("{}.", 3, "exact_match"),
        ("{}", 12, "exact_match"),
        ("This message belongs in the class {:.10}.", 12, "exact_match"),
    ],
)
def test_recurring_sentences_are_labels_only_if_they_are_few_or_alike(form, count, expected):
    references = [form.format(text) for text in ADVICE[:count]]
    assert choose_metric(references * 4).kind == expected


@pytest.mark.parametrize(
    ("pattern", "repeats", "kind"),
    [
        ("{0} it {1}.", 1, "token_f1"),
        ("{0} it after {1}!", 1, "token_f1"),
        ("{0} it {1}.", 20, "exact_match"),
        ("{0} {1}.", 1, "exact_match"),
        ("It is {0}{1}.", 1, "exact_match"),
    ],
)
def test_short_sentences_are_matched_exactly_only_if_they_recur(pattern, repeats, kind):
    verbs = ("Wash", "Cook", "Peel", "Dry")
    times = ("today", "tomorrow", "twice", "slowly")
    references = [pattern.format(verb, time) for verb in verbs for time in times] * repeats
    assert choose_metric(references, ["What should I do?"] * len(references)).kind == kind
