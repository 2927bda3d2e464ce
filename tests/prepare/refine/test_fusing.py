"""Fusion against scripted endpoints."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from megadistill.config.inference import EndpointConfig
from megadistill.config.refine import FusionConfig
from megadistill.data.records import Record
from megadistill.inference.blocks import KEY, read_blocks, read_rows_of, write_rows
from megadistill.inference.chat import open_endpoint
from megadistill.inference.templates import load_template
from megadistill.launch.workflow.shards import ShardFolder
from megadistill.prepare.refine.checking import RewriteRules
from megadistill.prepare.refine.fusing import (
    COLUMNS,
    FUSE_FIELDS,
    JUDGE_FIELDS,
    FusedAnswer,
    Fuser,
)
from megadistill.prepare.refine.summary import describe
from tests.inference.scripted import Endpoint, completion, endpoint_tree
from tests.prepare.refine.test_pipeline import fusion_changes, good_model, whole
from tests.prepare.refine.world import is_judged, make_world

pytestmark = pytest.mark.integration

RECORD = Record(
    index=0, id="r", prompt=({"role": "user", "content": "What is it?"},), answer="It is a fig."
)
IN_REASONING = {
    "message": {"content": None, "reasoning_content": "A fig."},
    "finish_reason": "stop",
}
Serve = Callable[..., Endpoint]


@pytest.fixture
def serve() -> Iterator[Serve]:
    running: list[Endpoint] = []

    def start(script: Callable[[int, dict[str, Any]], Any]) -> Endpoint:
        running.append(Endpoint(script))
        return running[-1]

    yield start
    for server in running:
        server.stop()


def fuse(server: Endpoint, judges: Sequence[str] = ("strong",)) -> dict[str, Any]:
    """The row of the record; every judge lies behind the same endpoint."""

    async def run() -> dict[str, Any]:
        config = EndpointConfig(**endpoint_tree(server.url))
        models = {name: open_endpoint(name, config) for name in {"strong", *judges}}
        fuser = Fuser(
            settings=FusionConfig(model="strong", judges=list(judges)),
            models=models,
            template=load_template("packaged:fuse-v1", FUSE_FIELDS),
            judge_template=load_template("packaged:judge-v1", JUDGE_FIELDS),
            rules=RewriteRules(phrases=["reference answer"], openings=[], check_final_answer=True),
        )
        row = await fuser.fuse_record(RECORD, "Indeed, a fig.")
        for model in models.values():
            await model.close()
        return row

    return asyncio.run(run())


def scored(*scores: Any, answer: str = "A fig, then.") -> Callable[[int, dict[str, Any]], Any]:
    """Attempts `answer 1`, `answer 2`, ..., judged with these scores in turn."""
    given = iter(scores)
    attempts = iter(range(1, 100))

    def script(_: int, body: dict[str, Any]) -> Any:
        if is_judged(body):
            return f"<score>{next(given)}</score>"
        return f"{answer} {next(attempts)}"

    return script


def test_fusion_stops_at_the_first_candidate_that_meets_the_threshold(serve: Serve) -> None:
    row = fuse(serve(scored(0.5, 0.8, 1.0)))
    assert (row["fused"], row["round"], len(row["candidates"])) == ("A fig, then. 2", 2, 2)


def test_the_best_candidate_is_used_if_none_meets_the_threshold(serve: Serve) -> None:
    row = fuse(serve(scored(0.2, 0.7, 0.5)))
    assert (row["fused"], row["round"], len(row["candidates"])) == ("A fig, then. 2", 2, 3)
    assert [candidate["mean"] for candidate in row["candidates"]] == [0.2, 0.7, 0.5]


@pytest.mark.parametrize("answer", ["Answer A is correct.", "<final_answer>\nA fig, then."])
def test_an_attempt_that_echoes_the_prompt_is_not_judged_or_kept(serve: Serve, answer: str) -> None:
    row = fuse(serve(scored(1.0, 1.0, 1.0, answer=answer)))
    assert (row["fused"], row["reason"]) == (None, "all_faulty")
    assert [(c["fault"], c["scores"]) for c in row["candidates"]] == 3 * [("mentions_task", [])]


def test_ties_go_to_the_earliest_candidate(serve: Serve) -> None:
    row = fuse(serve(scored(0.3, 0.75, 0.75)))
    assert row["round"] == 2


@pytest.mark.parametrize("scores", [(0, 0), (0.6, 0.6), (1.0, 0.6)])
def test_a_candidate_needs_the_minimum_score_from_every_judge(
    serve: Serve, scores: tuple[float, float]
) -> None:
    row = fuse(serve(scored(*scores * 3)), judges=("first", "second"))
    assert (row["fused"], row["reason"], len(row["candidates"])) == (None, "low_score", 3)


def test_one_judge_does_not_decide_for_another_that_failed(serve: Serve) -> None:
    replies = iter(["A fig.", "<score>1</score>", (400, "no")])
    row = fuse(serve(lambda *_: next(replies)), judges=("first", "second"))
    assert (row["fused"], row["reason"]) == (None, "endpoint_refused")


def test_judges_have_equal_weight_and_the_threshold_is_inclusive() -> None:
    means = [
        FusedAnswer(text="", scores={"a": 0.7, "b": 0.9}),
        FusedAnswer(text="", scores={"a": 0.1, "b": None}),
        FusedAnswer(text="", scores={"a": None}),
    ]
    assert [candidate.mean for candidate in means] == [pytest.approx(0.8), None, None]
    # 0.7 + 0.9 + 0.8 sums to less than 2.4 in binary.
    third = FusedAnswer(text="", scores={"a": 0.7, "b": 0.9, "c": 0.8})
    assert means[0].passes(0.7, 0.8)
    assert third.passes(0.7, 0.8)
    assert not FusedAnswer(text="", scores={"a": 0.7999}).passes(0.7, 0.8)
    assert not means[1].passes(0)


def test_several_judges_are_asked_about_each_attempt(serve: Serve) -> None:
    server = serve(scored(0.6, 0.8, 1.0, 0.8))
    row = fuse(server, judges=("first", "second"))
    assert row["round"] == 2
    assert sorted(score["judge"] for score in row["candidates"][0]["scores"]) == ["first", "second"]
    assert [body["temperature"] for body in server.bodies if is_judged(body)] == [0.0] * 4
    first, second = (body for body in server.bodies if not is_judged(body))
    assert first["temperature"] == 0.7
    assert first["seed"] != second["seed"]


def test_unparsable_judgments_are_counted_and_retried_once(serve: Serve) -> None:
    answers = iter(["I like it", "<score>0.9</score>"])
    row = fuse(serve(lambda _, body: next(answers) if is_judged(body) else "A fig"))
    assert row["round"] == 1
    assert row["usage"][0]["unparsable"] == 1
    server = serve(lambda _, body: "Very good!" if is_judged(body) else "A fig")
    row = fuse(server)
    assert (row["fused"], row["reason"]) == (None, "no_score")
    assert row["usage"][0]["unparsable"] == 6
    assert len(server.bodies) == 3 * (1 + 2)


def test_consistently_unparsable_judgments_abort_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, serve: Serve
) -> None:
    server = serve(lambda n, body: "I like it" if is_judged(body) else good_model(n, body))
    world = make_world(tmp_path, monkeypatch, **fusion_changes(server))
    expected = r"models.strong: .*\b8 .*'I like it'"
    with pytest.raises(ValueError, match=expected):
        world.run()
    server.script = good_model
    assert world.run()["decisions"] == {"fused": 10}


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ((400, "too long"), "endpoint_refused"),
        ("I like it", "no_score"),
        ("", "empty_reply"),
        ("<think>A fig.</think>", "empty_reply"),
        ((200, json.dumps({"choices": [IN_REASONING]})), "answer_in_reasoning_field"),
    ],
)
def test_a_rerun_fuses_only_the_failed_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, serve: Serve, said: Any, reason: str
) -> None:
    """And what was measured on the set with its original answer is measured again."""

    def moody(number: int, body: dict[str, Any]) -> Any:
        is_fig = "fig is a plain thing" in body["messages"][-1]["content"]
        return said if is_fig and is_judged(body) == (reason == "no_score") else good(number, body)

    good = good_model
    server = serve(moody)
    diagnose = {"sample": 10, "base_max_tokens": 8}
    world = make_world(tmp_path, monkeypatch, **fusion_changes(server), diagnose=diagnose)
    holes = rf"max_missing_fraction: 1 of 10 .*\(1 {reason}\).* 5%"
    with pytest.raises(ValueError, match=holes):
        world.run()
    assert not (world.root / "refined.jsonl").exists()
    summary = world.run(max_missing_fraction=0.1)
    assert summary["decisions"] == {"fused": 9, "original": 1}
    assert summary["kept_original"] == {reason: 1}
    unfused = r"\b(\d+) answers? .*not .*fused"
    assert re.findall(unfused, describe(summary, world.root)) == ["1"]
    assert summary["missing"] == {reason: 1}
    server.script = good_model
    sent = len(server.bodies)
    summary = world.run()
    assert summary["decisions"] == {"fused": 10}
    assert len(server.bodies) == sent + 2
    assert world.runs == ["fusion 0", "diagnose 0"]
    assert not re.search(unfused, describe(summary, world.root))
    report = json.loads((world.root / "report/refinement.json").read_text())
    assert report["changed"] == 10
    assert sorted(row["id"] for row in world.refined()) == sorted(f"q{n}" for n in range(10))


def test_faulty_attempts_are_not_judged(serve: Serve) -> None:
    attempts = iter(["<think>So.</think>", "As the reference answer says", "A fig."])
    server = serve(lambda _, body: "<score>0.9</score>" if is_judged(body) else next(attempts))
    row = fuse(server)
    assert [c["fault"] for c in row["candidates"]] == ["empty", "mentions_task", None]
    assert row["round"] == 3
    server = serve(lambda _, body: (200, completion("A fig", "length")))
    row = fuse(server)
    assert (row["fused"], row["reason"]) == (None, "all_faulty")
    assert {c["fault"] for c in row["candidates"]} == {"cut"}


def test_a_draft_is_not_final_if_a_later_round_fails(serve: Serve) -> None:
    good = scored(0.6)
    server = serve(lambda number, body: good(number, body) if number < 2 else (400, "no"))
    row = fuse(server)
    assert (row["fused"], row["round"], row["reason"]) == (None, None, "endpoint_refused")


def test_a_record_that_the_model_rejects_keeps_its_answer(serve: Serve) -> None:
    server = serve(lambda *_: (400, '{"error": {"message": "context too long"}}'))
    row = fuse(server)
    assert (row["fused"], row["reason"], len(server.bodies)) == (None, "endpoint_refused", 1)
    assert (row["usage"][0]["requests"], row["usage"][0]["failed"]) == (1, 1)


# A whole shard


def test_a_fusion_that_changes_a_number_is_not_kept_whatever_the_judges_say(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, serve: Serve
) -> None:
    server = serve(lambda _, body: "<score>1</score>" if is_judged(body) else "take 500 mg")
    rows = [{"id": "dose", "question": "what dose ?", "answer": "take 5 mg a day"}]
    world = make_world(tmp_path, monkeypatch, rows, **fusion_changes(server))
    assert world.run()["kept_original"] == {"other_numbers": 1}
    assert world.refined()[0]["answer"] == "take 5 mg a day"
    assert json.loads((world.root / "rejected.jsonl").read_text())["excerpt"] == "take 500 mg"


def test_a_paraphrase_that_the_judges_accept_is_kept(tmp_path, monkeypatch, serve):
    server = serve(lambda _, body: "<score>1</score>" if is_judged(body) else "avoid smoking")
    rows = [{"id": "smoke", "question": "what helps ?", "answer": "do not smoke"}]
    world = make_world(tmp_path, monkeypatch, rows, **fusion_changes(server))
    world.run()
    assert world.refined()[0]["answer"] == "avoid smoking"


def test_a_saved_fusion_that_still_has_its_thought_is_not_used(tmp_path, monkeypatch, serve):
    world = make_world(tmp_path, monkeypatch, **fusion_changes(serve(good_model)))
    world.run()
    for file in world.root.glob("stages/fusion/shards/*/output/*.parquet"):
        rows = read_rows_of(file)
        for candidate in (one for row in rows for one in row["candidates"]):
            candidate["text"] = f"<unused94>thought\nBe brief.<unused95>{candidate['text']}"
        write_rows(file, rows, COLUMNS | {KEY: "string"})
    assert world.run()["kept_original"] == {"has_thought": 10}


def test_a_thought_in_medgemmas_markers_is_not_part_of_a_fusion(serve: Serve) -> None:
    reply = "<unused94>thought\nKeep to the facts.<unused95>A fig."
    row = fuse(serve(lambda _, body: "<score>1</score>" if is_judged(body) else reply))
    assert row["fused"] == "A fig."


def test_saved_fusions_count_only_as_far_as_their_scores_support_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, serve: Serve
) -> None:
    """Release 0.7 saved the best draft as finished work, whatever its scores."""
    server = serve(good_model)
    diagnose = {"sample": 10, "base_max_tokens": 8}
    world = make_world(tmp_path, monkeypatch, **fusion_changes(server), diagnose=diagnose)
    world.run()
    expected = [row["answer"] for row in world.refined()]
    # Three rejected rounds, an outage after one round, and a judge without a score.
    saved_scores = {0: [0.1, 0.1, 0.1], 1: [0.1], 2: [None, 0.1, 0.1]}
    for file in world.root.glob("stages/fusion/shards/*/output/*.parquet"):
        rows = read_rows_of(file)
        for row in (row for row in rows if row["index"] in saved_scores):
            row["fused"] = "a draft"
            row["candidates"] = [
                {"text": "a draft", "scores": [{"judge": "strong", "score": score}], "mean": score}
                for score in saved_scores[row["index"]]
            ]
        write_rows(file, rows, COLUMNS | {KEY: "string"})
    server.bodies.clear()
    assert world.run()["kept_original"] == {"low_score": 1}
    assert [row["answer"] for row in world.refined()] == ["apple is a plain thing", *expected[1:]]
    assert len(server.bodies) == 2 * 2
    assert json.loads((world.root / "report/refinement.json").read_text())["changed"] == 9
    world.run()
    assert world.runs == []


def test_a_killed_shard_neither_loses_nor_duplicates_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, serve: Serve
) -> None:
    """With a real process and a real SIGKILL in the middle of its requests."""
    process: subprocess.Popen[bytes] | None = None

    def deadly(number: int, body: dict[str, Any]) -> Any:
        if number == 13 and process is not None:
            process.send_signal(signal.SIGKILL)
        return good_model(number, body)

    server = serve(good_model)
    world = make_world(tmp_path, monkeypatch, **fusion_changes(server))
    world.run()
    rows = world.refined()
    (folder,) = (world.root / "stages" / "fusion" / "shards").iterdir()
    again = ShardFolder(folder.with_name("again"))
    again.output.mkdir(parents=True)
    shutil.copy(folder / "shard.json", again.path)
    server.bodies.clear()
    server.script = deadly
    command = [sys.executable, "-m", "megadistill", "shard", str(again.path)]
    process = subprocess.Popen(command, env=dict(os.environ))
    assert process.wait(timeout=120) == -signal.SIGKILL
    saved = read_blocks([again.output])
    assert 0 < len(saved) < 10
    server.script = good_model
    subprocess.run(command, check=True, timeout=120)
    found = read_blocks([again.output])
    assert [row["index"] for row in found] == list(range(10))
    assert [row["fused"] for row in found] == [row["answer"] for row in rows]
    assert found[: len(saved)] == saved or {r["index"] for r in saved} <= {
        r["index"] for r in found
    }
    assert json.loads(again.done_file.read_text())["seconds"] >= 0
    whole(world)
