"""Sets of labels and several references, checked against scikit-learn and SQuAD's scorer."""

import itertools
import json
import time

import pytest
from sklearn.metrics import f1_score
from sklearn.preprocessing import MultiLabelBinarizer

from megadistill.config.matching import MatchConfig
from megadistill.evaluate.matching import choose_metric, reference_problem, score_answer

LABEL_SET = MatchConfig(kind="label_set")
LABELS = ["fog", "gale", "ice"]
SETS = [list(one) for size in range(4) for one in itertools.combinations(LABELS, size)]


def test_the_score_is_the_f1_of_each_sample():
    binary = MultiLabelBinarizer(classes=LABELS).fit_transform
    for expected, actual in itertools.product(SETS, SETS):
        f1 = f1_score(binary([expected]), binary([actual]), average="samples", zero_division=1)
        score = score_answer(LABEL_SET, json.dumps(actual[::-1]), json.dumps(expected))
        assert score == pytest.approx(f1)


@pytest.mark.parametrize(
    ("answer", "reference"),
    [
        ("Gale, fog.", '["fog", "gale"]'),
        ("['gale' 'fog']", "fog|gale"),
        ("- gale\n- **fog**", "['fog', 'gale']"),
        ('<think>["ice"]</think>Labels: ["gale", "fog", "fog"]', '["fog", "gale"]'),
        ("大风\uff0c雾", '["雾", "大风"]'),
        ("5, 3", "[3, 5]"),
        ("Labels: ['gale', 'fog'].", "fog, gale"),
        ("```python\n['gale', 'fog']\n```", "fog, gale"),
        ("[gale, fog]", "fog, gale"),
        ("**gale, fog**", "fog, gale"),
        ("gale, ice, and fog", "fog, gale, ice"),
        ("[FOG]", "[FOG]"),
        ("fog", ["[]", '["fog"]']),
        ("fog, Wind, rain and hail", '["wind, rain and hail", "fog"]'),
        ("None", "[]"),
        ('[{"b": 2}, {"a": 1}]', '[{"a": 1}, {"b": 2}]'),
        ("gale, fog", ["fog", "gale"]),
        ("[('Oslo', 'port'), ('Hull', 'city')]", '[["Hull", "city"], ["Oslo", "port"]]'),
    ],
)
def test_neither_order_nor_notation_matters(answer, reference):
    assert score_answer(LABEL_SET, answer, reference) == 1


@pytest.mark.parametrize(
    "answer", ["no fog", "foggy", "[" * 5000 + "]" * 5000, "none", "", "[{'tags': {'ice'}}]"]
)
def test_a_wrong_answer_scores_zero(answer):
    assert score_answer(LABEL_SET, answer, '["fog"]') == 0


@pytest.mark.parametrize("answer", ["Kingston upon Hull", "in Hull", "port of Kingston", "Oslo"])
def test_the_best_of_several_references_counts(answer):
    compute_f1 = pytest.importorskip("transformers.data.metrics.squad_metrics").compute_f1
    references = ["Hull", "Kingston upon Hull", "the port of Hull"]
    expected = max(compute_f1(reference, answer) for reference in references)
    assert score_answer(MatchConfig(kind="token_f1"), answer, references) == pytest.approx(expected)


@pytest.mark.parametrize("kind", ["exact_match", "token_f1", "label_set"])
def test_an_answer_tag_is_read_unless_the_reference_has_one(kind):
    metric = MatchConfig(kind=kind)
    hunyuan = "<think>\nIce?\n</think>\n<answer>\nfog\n</answer>"
    assert [score_answer(metric, hunyuan, one) for one in ("fog", "ice")] == [1, 0]
    quiz = "<answer>ice</answer> <answer>fog</answer>"
    assert score_answer(metric, quiz.replace("ice", "gale"), quiz) < 1
    assert score_answer(metric, quiz, quiz) == 1


def test_one_usable_reference_is_enough():
    numeric = MatchConfig(kind="numeric")
    assert reference_problem(numeric, ["three", "3"]) is None
    assert "'three'" in reference_problem(numeric, ["three", "drei"])
    assert [score_answer(numeric, one, ["three", "3"]) for one in ("Three", "3.0", "4")] == [
        1,
        1,
        0,
    ]


@pytest.mark.parametrize(
    ("kind", "references"),
    [
        ("label_set", list(map(json.dumps, SETS))),
        ("label_set", list(map(str, SETS))),
        ("label_set", [", ".join(one) for one in SETS[1:]]),
        ("label_set", ["[0]", "[0, 2]", "[1, 2]"]),
        ("label_set", ['[{"name": "Ann"}, {"name": "Bo"}]', '[{"name": "Cy"}]']),
        ("label_set", ["[0, 1, 0]", "[1, 1, 0]"]),
        ("json_fields", ["[3, 7]", "[7, 9]", "[3, 9]"]),
        ("tag_sequence", ['["O", "B-LOC", "O"]', '["O", "O"]']),
        ("json_fields", list(map(json.dumps, itertools.permutations(LABELS)))),
        ("exact_match", ["Hull, England", "York, England", "Oslo, Norway"]),
    ],
)
def test_label_sets_are_distinguished_from_sequences_and_names(kind, references):
    assert choose_metric(references * 5).kind == kind


def test_a_looping_answer_is_read_in_linear_time():
    start = time.process_time()
    assert score_answer(LABEL_SET, "fog" + "\n" * 100_000 + "ice", '["ice", "fog"]') == 1
    assert time.process_time() - start < 2
