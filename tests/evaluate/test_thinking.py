"""Evaluations whose systems and judges think for longer than the default limits allow."""

import json

import pytest

from megadistill.evaluate import matching
from tests.evaluate.test_evaluation import World
from tests.helpers.thinking_models import thinking_tokenizer, write_thinking_model, written
from tests.inference.scripted import (
    Endpoint,
    ScriptedEngine,
    completion,
    endpoint_tree,
    use_engines,
)

pytestmark = pytest.mark.integration

LONG_THOUGHT = "dawn? " * 1200
"""Has between 4,096 and 8,192 tokens."""


@pytest.fixture
def make_world(tmp_path, monkeypatch):
    def make(name, thought=LONG_THOUGHT):
        rows = [{"question": f"When is high water {n}?", "answer": "noon"} for n in range(3)]
        file = tmp_path / "tides.jsonl"
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
        model = write_thinking_model(tmp_path / "model", name)
        reply = written(name, thought, "noon")
        engine = ScriptedEngine(thinking_tokenizer(name), lambda _: reply)
        use_engines(monkeypatch, lambda _: engine)
        tree = {
            "name": "tiny",
            "runs_dir": str(tmp_path / "runs"),
            "device": "cpu",
            "systems": {"thinker": {"kind": "serve", "path": str(model)}},
            "benchmarks": {"exact_match": {"path": str(file)}},
        }
        return World(tmp_path, {"thinker": engine}, tree)

    return make


@pytest.fixture
def serve():
    """Start servers with a reasoning parser, whose model thinks for `needed` tokens."""
    servers = []

    def start(answer, needed):
        def script(_, body):
            if body["max_tokens"] >= needed:
                return answer
            cut = json.loads(completion("", "length", 10, body["max_tokens"]))
            cut["choices"][0]["message"] |= {"content": None, "reasoning": "dawn?"}
            return 200, json.dumps(cut)

        servers.append(Endpoint(script))
        return endpoint_tree(servers[-1].url, max_repeated_errors=1)

    yield start
    for server in servers:
        server.stop()


@pytest.mark.parametrize("name", ["deepseek_r1", "gemma4", "gpt_oss"])
def test_a_model_that_thinks_and_is_right_scores_100_with_the_defaults(make_world, name):
    world = make_world(name)
    assert "| thinker | 100.0 " in world.run()
    assert {row["num_tokens"] > 4096 for row in world.results("thinker", "exact_match")} == {True}


def test_truncated_thoughts_give_an_error_and_no_score_until_the_limit_is_raised(make_world):
    world = make_world("gemma4", "dawn? " * 20)
    world.tree["benchmarks"]["exact_match"]["max_tokens"] = 20
    with pytest.raises(ValueError, match=r"3 of 3 .*benchmarks\.exact_match\.max_tokens \(20\)"):
        world.run()
    assert "| no score, 3 of 3" in (world.path / "runs/tiny/report/table.md").read_text()
    assert "| thinker | 100.0 " in world.run(thinking_max_tokens=500)


def test_stored_answers_get_the_score_of_the_current_rule(make_world, monkeypatch):
    world = make_world("qwen3")
    world.engines["thinker"].reply = lambda _: written("qwen3", "dawn?", "<answer>noon</answer>")
    with monkeypatch.context() as release:
        release.setattr(matching, "tagged_answer", lambda _: "")
        assert "| thinker | 0.0 " in world.run()
    assert "| thinker | 100.0 " in world.run()
    assert world.runs == []


def test_a_context_that_truncates_the_thoughts_is_reported(make_world):
    world = make_world("qwen3")
    world.tree["systems"]["thinker"]["max_model_len"] = 256
    with pytest.raises(ValueError, match=r"Raise systems\.thinker\.max_model_len \(256\)"):
        world.run()


def test_endpoints_that_think_answer_and_judge_with_the_defaults(make_world, serve):
    world = make_world("qwen3")
    benchmark = world.tree["benchmarks"]["exact_match"] | {"judge": "judge"}
    world.tree |= {
        "systems": {"thinker": serve("noon", 2000)},
        "models": {"judge": serve("<decision>yes</decision>", 3000)},
        "benchmarks": {"d_acc": benchmark},
    }
    assert "| thinker | 100.0 " in world.run()
    with pytest.raises(ValueError, match="raise `thinking_max_tokens`"):
        world.run(thinking_max_tokens=2500)
    world.tree["benchmarks"] = {"exact_match": benchmark | {"judge": None, "max_tokens": 100}}
    with pytest.raises(ValueError, match=r"3 of 3 .*thinking_max_tokens \(200\)"):
        world.run(thinking_max_tokens=200)


def test_the_thinking_probe_sees_a_thought_that_the_server_separates(make_world, serve):
    reply = json.loads(completion("Here is the result."))
    reply["choices"][0]["message"]["reasoning"] = "Let me work through this one step at a time."
    systems = {
        "thinker": serve((200, json.dumps(reply)), 100),
        "plain": serve("Here is the result.", 0) | {"model": "plain"},
    }
    world = make_world("qwen3")
    world.run(systems=systems, benchmarks={"probe_thinking": {"limit": 2}})
    values = {s: [row["value"] for row in world.results(s, "probe_thinking")] for s in systems}
    assert values == {"thinker": [1, 1], "plain": [0, 0]}
