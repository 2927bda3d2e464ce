"""The campaign that `new raft --campaign` writes is valid, and is sized by the user's rows."""

import json
from pathlib import Path

import pytest

from megadistill.commands.cli.check import problem_of
from megadistill.config import EvaluateConfig, RefineConfig, parse
from megadistill.data.pools import make_pools
from megadistill.data.sources import read_pool
from megadistill.data.split import is_heldout, record_key
from megadistill.launch.workflow.campaign import Campaign
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.refine.assembly import refined_row
from megadistill.prepare.refine.records import read_records
from megadistill.trainer.planning.new import NewRunOptions, read_prompts
from megadistill.trainer.planning.new_campaign import new_campaign
from tests.helpers.tiny import CHAT_TEMPLATE, write_model

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("megadistill.trainer.planning.suggest.RECOMPUTE", ("none",))
    monkeypatch.setattr("megadistill.trainer.planning.suggest.MICRO_BATCHES", (8192,))
    write_model(tmp_path / "base", max_position_embeddings=4096, vocab_size=600)


def pairs(count, words=3):
    return [{"question": f"a b {n}", "answer": "c " * words} for n in range(count)]


def generate(rows, fuser=None, **hardware):
    Path("mine.jsonl").write_text("\n".join(map(json.dumps, rows)))
    options = NewRunOptions(
        kind="raft", student="./base", general=None, domain_prompts=["mine.jsonl"], **hardware
    )
    Path("mine.yaml").write_text(new_campaign(options, fuser))
    assert problem_of("mine.yaml", with_models=False) is None
    plans = Campaign.load("mine.yaml").plans
    return (
        parse(RefineConfig, plans["refine"].settings),
        plans["sft"].open_run()[0],
        plans["raft"].open_run()[0],
        parse(EvaluateConfig, plans["evaluate"].settings),
    )


def write_refined(refine):
    """Write what a refinement would, with every answer changed."""
    records, _ = read_records(refine.input)
    decided = {"refined": "b", "decision": "rewrite"}
    rows = (refined_row(record, {"rewrite": "b"}, decided) for record in records)
    refine.root.mkdir(parents=True)
    (refine.root / "refined.jsonl").write_text("\n".join(map(json.dumps, rows)))


def chat(*texts):
    roles = ("user", "assistant") * len(texts)
    return [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]


LAYOUTS = {
    "pairs": lambda n: {"question": f"a {n}", "answer": "c"},
    "completions": lambda n: {"prompt": f"a {n}", "completion": "c"},
    "queries": lambda n: {"query": f"a {n}", "response": "c"},
    "passages": lambda n: {"question": "a", "context": f"b {n}", "answer": "c"},
    "instructions": lambda n: {"instruction": f"a {n}", "input": "b", "output": "c"},
    "dolly": lambda n: {"instruction": f"a {n}", "context": "b", "response": "c"},
    "chats": lambda n: {"messages": chat(f"a {n}", "b", "a", "c")},
    "groups": lambda n: {"question": f"a {n}", "answer": "c", "split_key": f"g{n // 2}"},
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_no_run_trains_on_a_row_that_is_evaluated(layout):
    refine, sft, raft, evaluate = generate(map(LAYOUTS[layout], range(24)))
    write_refined(refine)
    records = read_prompts("rows", ["mine.jsonl"]).records
    stored = read_pool(sft.data.pools["original"])
    assert [r.conversation for r in stored] == [r.conversation for r in records]
    fraction = evaluate.data.heldout_fraction
    expected = {r.id for r in records if is_heldout(record_key(r), fraction)}
    tokenizer = load_tokenizer("base")
    for data, name in ((sft.data, "original"), (raft.data, "refined"), (evaluate.data, "original")):
        pool = make_pools(data, tokenizer, 0, [name], answered=[name])[name]
        assert expected == {prompt.id for prompt in pool.heldout} & {r.id for r in records}
        assert 3 * len(pool.train) <= raft.steps * raft.batch.size < 3.3 * len(pool.train)
    assert 0 < len(expected) < 12


def test_many_long_rows_get_three_epochs_and_longer_limits():
    refine, sft, raft, evaluate = generate(pairs(3000, words=300), "./base", nodes=2, gpus=4)
    assert sft.data.heldout_fraction == 0.03
    assert sft.steps == raft.steps == pytest.approx(3 * 2910 / 16, rel=0.02)
    assert 300 < raft.rollout.max_tokens < 600 < refine.rewrite.max_tokens < 1000
    assert evaluate.benchmarks["domain"].max_tokens == refine.rewrite.max_tokens
    assert (refine.fusion.judges, refine.models["fuser"].path) == (["fuser"], "./base")
    assert (sft.cluster.nodes, sft.cluster.rollout_nodes, raft.cluster.nodes) == (2, 0, 2)
    assert raft.rollout.placement == "colocated"
    assert refine.shards.count == 4
    assert refine.cluster is evaluate.cluster is None  # They would submit jobs despite --local.


@pytest.mark.parametrize("has_reasoning", [False, True])
def test_a_model_thinks_only_if_the_answers_do(has_reasoning):
    switch = "{% if enable_thinking is false %}<think> </think>{% endif %}"
    template = CHAT_TEMPLATE + "{% if add_generation_prompt %} " + switch + "{% endif %}"
    Path("base/chat_template.jinja").write_text(template)
    thought = "<think> a </think> " if has_reasoning else ""
    refine, _, raft, evaluate = generate(row | {"answer": f"{thought}c"} for row in pairs(24))
    expected = None if has_reasoning else False
    assert (raft.data.enable_thinking, evaluate.systems["raft"].thinking) == (expected, expected)
    assert bool(evaluate.thinking_max_tokens) == has_reasoning
    assert refine.rewrite.enable_thinking is False


def test_the_campaign_runs_again_if_the_files_of_a_pattern_change():
    def write(name, count):
        Path(name).write_text("\n".join(map(json.dumps, pairs(count))))

    write("part-1.jsonl", 24)
    options = NewRunOptions(
        kind="raft", student="./base", general=None, domain_prompts=["part-*.jsonl"]
    )
    Path("mine.yaml").write_text(new_campaign(options))
    digests = set()
    for name, count in (("part-1.jsonl", 24), ("part-1.jsonl", 25), ("part-2.jsonl", 1)):
        write(name, count)
        digests.add(Campaign.load("mine.yaml").plans["refine"].digest)
    assert len(digests) == 3


def test_rows_that_cannot_be_split_are_refused():
    with pytest.raises(ValueError, match=r"--domain-prompts: mine\.jsonl .*too few"):
        generate(pairs(1) * 24)
