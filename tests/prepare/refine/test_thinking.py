"""Refinements whose models think for longer than the default limits allow."""

import json

import pytest

from megadistill.data.records import Record
from megadistill.prepare.refine.reasoning import has_reasoning, with_answer, without_reasoning
from megadistill.prepare.refine.thinking import EARLY_COUNT
from tests.helpers.thinking_models import thinking_tokenizer, write_thinking_model, written
from tests.inference.scripted import Endpoint, completion, endpoint_tree, use_engines
from tests.prepare.refine.world import PAIRS, echo, is_judged, make_world

pytestmark = pytest.mark.integration


@pytest.fixture
def thinking_world(tmp_path, monkeypatch):
    def make(name, rows=PAIRS[:3], **settings):
        world = make_world(tmp_path, monkeypatch, rows, shards={"count": 1})
        model = write_thinking_model(tmp_path / "thinker", name)
        world.tree["rewrite"] = {"model": str(model), **settings}
        world.engine.tokenizer = thinking_tokenizer(name)
        world.engine.reply = lambda prompt: written(name, "dawn? " * 300, echo(prompt))
        return world

    return make


@pytest.mark.parametrize("name", ["deepseek_r1", "gemma4"])
def test_a_rewriter_that_thinks_works_with_the_defaults(thinking_world, monkeypatch, name):
    world = thinking_world(name)
    contexts = []

    def start(settings):
        contexts.append(settings.max_model_len)
        return world.engine

    use_engines(monkeypatch, start)
    assert world.run()["rewriting"]["tokens"] > 3 * 1024
    assert [row["answer"] for row in world.refined()] == [
        f"indeed {pair['answer']}" for pair in PAIRS[:3]
    ]
    assert contexts == [8192]


def test_truncated_thoughts_stop_a_refinement_until_the_limit_is_raised(thinking_world):
    world = thinking_world("gpt_oss", max_tokens=100)
    with pytest.raises(ValueError, match=r"3 of 3 .*rewrite\.max_tokens to more than 100"):
        world.run()
    assert not (world.root / "refined.jsonl").exists()
    assert world.run(thinking_max_tokens=2000)["decisions"] == {"rewrite": 3}


def test_a_long_refinement_stops_early(thinking_world):
    rows = [{"question": f"tide {n}?", "answer": "noon"} for n in range(10 * EARLY_COUNT)]
    world = thinking_world("qwen3", rows, max_tokens=10)
    with pytest.raises(ValueError, match=f"{EARLY_COUNT} of {EARLY_COUNT} responses"):
        world.run()
    assert len(world.engine.prompts) < len(rows) / 2


def test_a_fusion_model_and_a_judge_that_think_work_with_the_defaults(tmp_path, monkeypatch):
    def script(_, body):
        if body["max_tokens"] < 3000:
            return 200, completion("<think>dawn?", "length", 10, body["max_tokens"])
        return "<think>dawn?</think>" + ("<score>0.9</score>" if is_judged(body) else "fused")

    server = Endpoint(script)
    changes = {
        "models": {"strong": endpoint_tree(server.url)},
        "fusion": {"model": "strong", "judges": ["strong"]},
    }
    world = make_world(tmp_path, monkeypatch, PAIRS[:3], **changes)
    try:
        assert world.run()["decisions"] == {"fused": 3}
        assert "think" not in json.dumps(world.refined())
        with pytest.raises(ValueError, match=r"fusion: 9 of 9 .*thinking_max_tokens .* 2500"):
            world.run(thinking_max_tokens=2500)
    finally:
        server.stop()


@pytest.mark.parametrize("thought", ["[THINK]Dawn?[/THINK]", "<|channel>thought\nDawn?<channel|>"])
def test_any_familys_thought_in_an_input_answer_is_reasoning(thought):
    record = Record(id="a", prompt="When?", answer=f"{thought}Noon.")
    assert has_reasoning(record)
    assert without_reasoning(record).answer == "Noon."
    assert with_answer(record, "At noon.", keep_reasoning=True).answer == f"{thought}At noon."
