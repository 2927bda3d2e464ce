"""Without judges, a rewrite and its answer must entail each other."""

import json

import pyarrow.parquet as pq
import pytest

from megadistill.config.refine import FilterConfig
from megadistill.prepare.documents.entailment import EntailmentModel, fetch_checker
from megadistill.prepare.refine import meaning, pipeline
from megadistill.prepare.refine.summary import describe
from tests.prepare.refine.world import FRUIT, PAIRS, WordChecker, echo, make_world

LONG = " ".join(
    f"The {color} {fruit} grows in the valley and ripens early."
    for color in ("red", "green", "yellow", "purple", "white", "black", "brown", "pink")
    for fruit in FRUIT
)
"""About 1,000 tokens."""


@pytest.fixture
def world(tmp_path, monkeypatch):
    """A refinement whose rewriter reverses the second answer."""
    world = make_world(tmp_path, monkeypatch, [*PAIRS, "hardly"])
    world.engine.reply = lambda prompt: echo(prompt).replace("indeed banana is", "banana is hardly")
    return world


@pytest.mark.integration
def test_a_rewrite_with_another_meaning_leaves_the_original(world):
    summary = world.run()
    assert summary["kept_original"] == {"other_meaning": 1}
    row = world.refined()[1]
    assert row["answer"] == row["filtered"] == PAIRS[1]["answer"]
    source = pq.read_table(world.root / "provenance.parquet").to_pylist()[1]
    assert (source["entailment"], json.loads(source["hashes"])["check"].keys()) == (
        0.1,
        {"checker"},
    )
    assert "banana" in source["weakest_sentence"]
    assert "No model checked" not in describe(summary, world.root)
    assert world.run(filter={"min_entailment": 0.05})["decisions"] == {"rewrite": 10}
    assert world.runs == []
    world.run(filter={"checker": "org/other"})
    assert world.runs == ["check 0", "check 1"]


@pytest.mark.integration
def test_a_score_that_is_not_a_number_leaves_the_original(world, monkeypatch):
    scores = [0.9, float("nan")]
    monkeypatch.setattr(WordChecker, "probabilities", lambda *_: scores)
    assert world.run()["kept_original"] == {"other_meaning": 10}


@pytest.mark.integration
def test_a_missing_checker_stops_the_command_before_any_work(world, monkeypatch):
    monkeypatch.setattr(meaning, "fetch_checker", fetch_checker)
    with pytest.raises(ValueError, match=r"filter\.checker: .*/missing/checker.*fusion"):
        world.run(filter={"checker": "/missing/checker"})
    assert not world.root.exists()
    assert "No model checked" in describe(world.run(filter={"checker": None}), world.root)


@pytest.mark.integration
def test_work_that_began_without_a_checker_keeps_its_shards_and_needs_none(world, monkeypatch):
    world.run(filter={"checker": None})
    before = world.refined()
    monkeypatch.setattr(meaning, "fetch_checker", None)
    for module in (meaning, pipeline):
        monkeypatch.setattr(module, "source_as_begun", lambda source, _: source.as_lenient())
    summary = world.run()
    assert (world.runs, world.refined()) == ([], before)
    assert "No model checked" in describe(summary, world.root)


@pytest.fixture(scope="module")
def model(checker):
    return EntailmentModel(checker, gpu=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        (
            "Metformin lowers blood sugar in adults with diabetes.",
            "In adults who have diabetes, metformin reduces blood sugar.",
            "Metformin raises blood sugar in adults with diabetes.",
        ),
        (
            f"{LONG} Frost harms the trees. {LONG}",
            f"{LONG} The trees are harmed by frost. {LONG}",
            f"{LONG} Frost helps the trees. {LONG}",
        ),
        ("Rest in bed. Never drive.", "Stay in bed and rest. Never drive.", "Rest in bed."),
        (
            "The red pump fills it. It runs at night. The blue pump drains it. It runs by day.",
            "It is filled by the red pump. It runs at night. The blue pump drains it. It runs by day.",
            "The red pump fills it. It runs by day. The blue pump drains it. It runs at night.",
        ),
        ("Apply it twice a day.", "Apply it two times a day.", "Apply it once a day."),
        (
            "Insulin senkt den Blutzucker.",
            "Der Blutzucker wird durch Insulin gesenkt.",
            "Insulin erhöht den Blutzucker.",
        ),
    ],
    ids=["opposite", "long", "omission", "pronouns", "number in words", "German"],
)
def test_the_default_checker_tells_a_paraphrase_from_a_change(model, answer, right, wrong):
    scores = [meaning.weakest(model, text, answer, "")[0] for text in (right, wrong)]
    assert scores[0] >= FilterConfig().min_entailment > scores[1]
