"""Evaluations of replies in the forms in which real models, judges and servers write them."""

import json
import random
from unittest import mock

import pytest

from megadistill.evaluate import scoring
from megadistill.evaluate.answers.options import chosen_option
from megadistill.evaluate.benchmarks import arena_hard, coser_gca
from megadistill.evaluate.benchmarks.coser_gca import Line
from megadistill.inference import chat
from megadistill.migrations.settings.formats import FORMAT_FILE
from tests.evaluate import test_coser
from tests.evaluate.test_evaluation import World
from tests.inference.scripted import Endpoint, endpoint_tree
from tests.inference.test_chat import reply_with

pytestmark = pytest.mark.integration

MEDGEMMA = "<unused94>thought\nIt may be at dawn.<unused95>noon"


@pytest.fixture
def servers():
    started = {"actor": Endpoint(lambda *_: "noon"), "director": Endpoint(judge)}
    yield started
    for server in started.values():
        server.stop()


def judge(_, body):
    return f"**Decision:** {'No' if 'dawn' in body['messages'][-1]['content'] else 'Yes'}"


@pytest.fixture
def world(tmp_path, servers):
    rows = [{"question": f"When is high water {n}?", "answer": "noon"} for n in range(4)]
    file = tmp_path / "tides.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    tree = {
        "name": "tiny",
        "runs_dir": str(tmp_path / "runs"),
        "device": "cpu",
        "systems": {"actor": endpoint_tree(servers["actor"].url)},
        "models": {"judge": endpoint_tree(servers["director"].url, tries=1)},
        "benchmarks": {"d_acc": {"path": str(file), "judge": "judge"}},
    }
    return World(tmp_path, {}, tree)


def by_question(*replies):
    return lambda _, body: replies[int(body["messages"][-1]["content"][-2])]


def mark_as_format_7(world):
    (world.path / "runs" / "tiny" / FORMAT_FILE).write_text("7\n")


def test_medgemmas_thought_is_not_scored(world, servers):
    servers["actor"].script = by_question(MEDGEMMA, MEDGEMMA, MEDGEMMA, MEDGEMMA + "ish")
    path = world.tree["benchmarks"]["d_acc"]["path"]
    assert "| actor | 75.0 " in world.run(benchmarks={"exact_match": {"path": path}})


def test_lost_answers_are_missing_with_their_cause_until_a_rerun_gets_them(world, servers):
    misplaced = reply_with(content=None, reasoning_content="noon")
    servers["actor"].script = by_question("noon", misplaced, misplaced, "")
    assert "3 of 4 answers are missing: 2 answer in reasoning field, 1 empty reply" in world.run()
    servers["actor"].script = lambda *_: "noon"
    assert "| actor | 100.0 " in world.run()
    assert len(servers["actor"].bodies) == 4 + 3


@pytest.mark.parametrize("kind", ["d_acc", "exact_match"])
def test_an_empty_reply_stays_in_the_mean_until_a_rerun_replaces_it(world, servers, kind):
    settings = world.tree["benchmarks"]["d_acc"]
    benchmarks = {kind: settings if kind == "d_acc" else {"path": settings["path"]}}
    servers["actor"].script = by_question("noon", "noon", "noon", "")
    servers["director"].script = lambda _, body: (
        f"Verdict: {'no' if 'water 3' in str(body) else 'yes'}"
    )
    table = world.run(benchmarks=benchmarks, max_missing_fraction=0.5)
    assert "| actor | 75.0 " in table
    assert "1 empty reply" in table
    servers["actor"].script = lambda *_: "noon"
    servers["director"].script = judge
    assert "| actor | 100.0 " in world.run(benchmarks=benchmarks)


@pytest.mark.parametrize(
    ("text", "letter"),
    [
        ("The drug that needs INR checks is **C. Warfarin**.", "C"),
        ("It inhibits VKOR, so C is correct.", "C"),
        ("Protein C is the best marker.", None),
        ("Neither B nor C is correct.", None),
        ("I would never choose C.", None),
    ],
)
def test_a_letter_counts_only_if_it_is_chosen(text, letter):
    assert chosen_option(text, {"A": "Aspirin", "B": "Heparin", "C": "Warfarin"}) == letter


@pytest.mark.parametrize("failure", ["", (500, "down")])
def test_an_answer_that_the_judge_never_rated_does_not_count_as_wrong(world, servers, failure):
    servers["director"].script = lambda _, body: (
        failure if "water 0" in str(body) else "Verdict: yes"
    )
    assert "| actor | 100.0 " in world.run(max_missing_fraction=0.5)


def test_only_the_misread_rows_of_format_7_are_done_again(world, servers):
    servers["actor"].script = by_question("noon", MEDGEMMA, "", "noon<|im_end|>")
    with (
        mock.patch.object(scoring, "visible", lambda _, written: written),
        mock.patch.object(chat, "without_leftover_tokens", str),
        mock.patch.object(chat.ChatModel, "_reject"),
    ):
        world.run()
    assert [row["value"] for row in world.results("actor", "d_acc")] == [1, 0, 1, 1]
    mark_as_format_7(world)
    servers["actor"].script = lambda *_: "at noon"
    for _ in range(2):
        assert "| actor | 100.0 " in world.run()
        assert [len(server.bodies) for server in servers.values()] == [4 + 1, 4 + 3]
    written = [row["written"] for row in world.results("actor", "d_acc")]
    assert written == ["noon", MEDGEMMA, "at noon", "noon"]


def test_an_actors_own_name_is_not_doubled_and_stored_scenes_are_judged_again(tmp_path, servers):
    def act(_, body):
        name = body["messages"][0]["content"].removeprefix("You are ").partition(" from ")[0]
        return f"{name}: [I am cold.] (nods) It is late."

    def requests():
        return json.dumps([server.bodies for server in servers.values()])

    servers["actor"].script = act
    servers["director"].script = test_coser.direct
    file = tmp_path / "test_set.json"
    file.write_text(json.dumps([test_coser.scene_row()]))
    world = test_coser.evaluate(tmp_path, file, servers)
    world.run()
    assert "Fox: (nods) It is late." in requests()
    assert "Fox: Fox" not in requests()
    mark_as_format_7(world)
    for server in servers.values():
        server.bodies.clear()
    world.run()
    assert [len(server.bodies) for server in servers.values()] == [0, len(coser_gca.DIMENSIONS)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Caw.", "Crow: Caw."),
        ("[Hm.] Crow: Caw.", "Crow: Caw."),
        ("**Crow:** Caw.", "**Crow:** Caw."),
        ("Crow\uff1aCaw.", "Crow\uff1aCaw."),
        ("Crowds: I fear them.", "Crow: Crowds: I fear them."),
    ],
)
def test_a_turn_has_its_speakers_name_once(text, expected):
    assert Line(speaker="Crow", text=text).with_name == expected


@pytest.mark.parametrize("name", ["Old Fox", "[Old Fox]", "old fox", "Old Fox (who was asked)"])
def test_the_directors_choice_is_read_with_markup_or_a_remark(name):
    chosen = coser_gca.named(f"It is his turn.\nNext speaker: {name}")
    speakers = ["Old", "Old Fox", "Crow"]
    assert coser_gca.next_speaker(chosen, "Crow", speakers, [], random.Random(0)) == "Old Fox"


def test_a_list_of_flaws_is_found_among_other_brackets():
    reply = 'Fox thinks [aloud].\n```json\n[{"severity": 3}]\n```\nOtherwise it would be [].'
    assert coser_gca.severities(reply) == [3]
    assert coser_gca.severities('[{"severity": 3}, {"severity"') is None


@pytest.mark.parametrize("verdict", ["[[A >> B]]", "[[**A>>B**]]", r"\[\[A&gt;&gt;B\]\]"])
def test_an_arena_verdict_is_read_with_spaces_or_markup(verdict):
    assert arena_hard.verdict(f"My final verdict is {verdict}.") == "A>>B"
