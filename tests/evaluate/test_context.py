"""Verifiers, judges and simulated speakers whose context is smaller than what they are sent."""

import json

import pytest

from megadistill.evaluate.benchmarks import coser
from megadistill.evaluate.shortening import shorten
from tests.evaluate.published import gpqa_csv
from tests.evaluate.test_coser import evaluate, scene_row
from tests.evaluate.test_evaluation import World
from tests.evaluate.test_holes import serve, write  # noqa: F401 - a fixture
from tests.inference.scripted import completion, endpoint_tree

pytestmark = pytest.mark.integration

RAMBLING = "Let me think again. " * 600
YES = "<extracted_answer>it</extracted_answer><decision>yes</decision>"


def with_context(size, reply, *, reserves_max_tokens=False):
    """Script a server with `size` tokens of context, one per word, as vLLM enforces it.

    With `reserves_max_tokens`, the prompt and `max_tokens` must fit together, as OpenAI requires.
    """

    def script(_, body):
        num_prompt = sum(len(turn["content"].split()) for turn in body["messages"])
        reserved = body.get("max_tokens", 1) if reserves_max_tokens else 1
        if num_prompt + reserved > size:
            return 400, f"This model's maximum context length is {size} tokens."
        words = reply(body).split(" ")
        kept = words[: size - num_prompt]
        reason = "stop" if kept == words else "length"
        return 200, completion(" ".join(kept), reason, num_prompt, len(kept))

    return script


def world_of(tmp_path, system, judge, benchmarks):
    tree = {
        "name": "tiny",
        "runs_dir": str(tmp_path / "runs"),
        "device": "cpu",
        "systems": {"sys": endpoint_tree(system.url)},
        "models": {"judge": endpoint_tree(judge.url)},
        "benchmarks": {name: {"judge": "judge", **values} for name, values in benchmarks.items()},
    }
    return World(tmp_path, {}, tree)


def verify(body):
    right = "The answer is one half." in body["messages"][-1]["content"]
    return YES if right else YES.replace("yes", "no")


def hmmt(tmp_path, problem="Halve one."):
    rows = [{"problem_idx": 1, "problem": problem, "answer": "1/2"}]
    return {"hmmt25": {"path": write(tmp_path / "hmmt.jsonl", rows), "samples": 1}}


@pytest.mark.parametrize("reserves", [False, True])
def test_a_long_answer_is_verified_by_its_ending(tmp_path, serve, reserves):  # noqa: F811
    system = serve(lambda *_: f"{RAMBLING}The answer is one half.")
    judge = serve(with_context(1000, verify, reserves_max_tokens=reserves))
    world = world_of(tmp_path, system, judge, hmmt(tmp_path))
    assert "(1 shortened for judge)" in world.run()
    [row] = world.results("sys", "hmmt25")
    assert (row["value"], row["hole"]) == (1.0, None)
    assert row["written"].startswith(RAMBLING)
    assert 800 < len(judge.bodies[-1]["messages"][-1]["content"].split()) < 1000


def test_truncated_answers_are_wrong_and_not_missing(tmp_path, serve):  # noqa: F811
    (tmp_path / "gpqa.csv").write_bytes(gpqa_csv("diamond"))
    system = serve(lambda number, _: (200, completion(f"{number} {RAMBLING}", "length")))
    benchmarks = {"gpqa_diamond": {"path": str(tmp_path / "gpqa.csv"), "samples": 9}}
    world = world_of(tmp_path, system, serve(with_context(2000, verify)), benchmarks)
    world.run()
    rows = world.results("sys", "gpqa_diamond")
    assert [(row["value"], row["weight"], row["hole"]) for row in rows] == [(0.0, 1.0, None)] * 9


def test_a_prompt_that_fits_without_room_for_the_verdict_is_shortened(tmp_path, serve):  # noqa: F811
    system = serve(lambda *_: f"{RAMBLING}The answer is one half.")
    judge = serve(with_context(2700, lambda body: "Hmm " * 400 + verify(body)))
    world = world_of(tmp_path, system, judge, hmmt(tmp_path))
    world.run()
    assert "omitted" not in str(judge.bodies[0])
    assert len(judge.bodies) == 2
    assert [(row["value"], row["hole"]) for row in world.results("sys", "hmmt25")] == [(1.0, None)]


def test_a_question_that_is_too_long_by_itself_is_reported(tmp_path, serve):  # noqa: F811
    system = serve(lambda *_: "I do not know. " * 20)
    world = world_of(tmp_path, system, serve(with_context(1000, verify)), hmmt(tmp_path, RAMBLING))
    assert "1 judge context exceeded" in world.run()


def test_both_games_see_the_same_text_and_style_is_of_the_full_answer(tmp_path, serve):  # noqa: F811
    answer = RAMBLING * 4
    benchmarks = {"arena_hard_cw": {"limit": 1}}
    details = []
    for size in (100_000, 5000):
        judge = serve(with_context(size, lambda _: "[[A=B]]"))
        world = world_of(tmp_path / str(size), serve(lambda *_: answer), judge, benchmarks)
        world.run()
        [row] = world.results("sys", "arena_hard_cw")
        assert (row["value"], row["hole"]) == (0.5, None)
        details.append(json.loads(row["details"]))
    assert details[1] == {**details[0], "shortened_for_judge": 1.0}
    first, second = (str(body).count("think again") for body in judge.bodies[-2:])
    assert first == second < answer.count("think again")


def test_a_scene_that_outgrows_every_context_is_played_and_judged(tmp_path, serve):  # noqa: F811
    line = "[secret " + "plan " * 30 + "] " + "talk " * 80 + "done."

    def direct(body):
        system = body["messages"][0]["content"]
        if "takes the next turn" in system:
            return "Next speaker: nobody"
        return "Wind." if "You are the world" in system else '[{"severity": 5}]'

    endpoints = {
        "actor": serve(with_context(600, lambda _: line)),
        "director": serve(with_context(700, direct)),
    }
    file = tmp_path / "test_set.json"
    file.write_text(json.dumps([scene_row()]))
    world = evaluate(tmp_path, file, endpoints)
    world.run()
    [row] = world.results("actor", "coser")
    scene = coser.lines_of(row["written"])
    spoken = [turn.text for turn in scene if turn.speaker != "Environment"]
    assert len(scene) == 20
    assert set(spoken) == {line}  # no turn was truncated for lack of room
    assert row["hole"] is None
    assert row["value"] == pytest.approx(1 - 0.05 * (5 - 0.3 * len(spoken)))
    assert "secret" not in str(endpoints["director"].bodies)


def test_shortening_keeps_both_ends_and_never_lengthens():
    text = "a" * 500 + "b" * 500
    assert shorten(text, 0.4) == "a" * 100 + "\n(... 600 characters omitted ...)\n" + "b" * 300
    assert shorten("Yes, sir.", 0.1) == "Yes, sir."
