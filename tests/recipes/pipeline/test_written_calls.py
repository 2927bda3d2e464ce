"""Tool calls are scored and trained on even if the chat template ignores `tool_calls`."""

import json

import pytest

from megadistill.config.data import DataConfig, PoolConfig
from megadistill.config.domain import DomainConfig
from megadistill.data.pools import make_pools
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.evaluate.answers.calls import text_with_calls
from megadistill.evaluate.matching import score_answer
from megadistill.recipes.checks.conversations.items import read_rows
from megadistill.recipes.pipeline.inputs.domain import prepare_domain
from megadistill.recipes.pipeline.inputs.domain_sources import with_fields
from megadistill.types import ChatOptions
from tests.helpers.chat_templates import chat_tokenizer, make_chat_tokenizer
from tests.inference.test_tool_parsers import PHI_4_MINI
from tests.recipes.pipeline.test_domain import TOOL, chat, prepare, records, write

ASKS = """{% if tools %}{{ tools | tojson }} Write <tool_call>\n{"name": NAME}{% endif %}"""
PLAIN = PHI_4_MINI.replace("<|tool|>", "")
HERMES = "<tool_call>\nCALL\n</tool_call>"
MODELS = {
    "smollm2": (PLAIN, "[CALL]"),
    "no_results": (PLAIN.replace("in messages", "in messages if m.role != 'tool'"), HERMES),
    "smollm3": (ASKS + PLAIN, HERMES),
    "phi": (PHI_4_MINI, "<|tool_call|>[CALL]<|/tool_call|>"),
}
"""Each kind of template, and how its model writes a call."""


def xlam(number):
    calls = [{"name": "look", "arguments": {"n": number}}]
    return {"query": f"Find {number}", "answers": json.dumps(calls), "tools": json.dumps([TOOL])}


def tokenizer_of(model):
    tokenizer = make_chat_tokenizer("phi")
    markers = ["<|tool|>", "<|/tool|>", "<|tool_call|>", "<|/tool_call|>"]
    tokenizer.add_tokens(markers, special_tokens=True)
    tokenizer.chat_template = MODELS[model][0]
    return tokenizer


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("layout", [xlam, chat])
def test_calls_are_scored_and_trained_on(tmp_path, model, layout):
    tokenizer = tokenizer_of(model)
    source = write(tmp_path / "d.jsonl", map(layout, range(40)))
    domain = prepare_domain(DomainConfig(source=source), tokenizer, tmp_path)
    row = next(r for r in read_rows(domain.test.path) if r.messages[-1]["role"] == "user")
    number = next(int(t["content"].split()[1]) for t in row.messages if t["role"] == "user")
    for name, score in (("look", 1), ("drop", 0)):
        call = json.dumps({"name": name, "arguments": {"n": number}})
        ids = tokenizer.encode(MODELS[model][1].replace("CALL", call), add_special_tokens=False)
        assert (
            score_answer(domain.metric, text_with_calls(tokenizer, [], ids), row.reference) == score
        )
    trained = records(domain.train)[0].conversation
    assert any('"arguments"' in turn["content"] for turn in trained)
    assert ("definitions" in str(domain.caveats)) == (model in ("smollm2", "no_results"))
    assert ("tool results" in str(domain.caveats)) == (model == "no_results")


def test_phi_gets_the_tokens_that_its_template_gives_tools(tmp_path):
    tokenizer = tokenizer_of("phi")
    source = write(tmp_path / "d.jsonl", map(chat, range(30)))
    domain = prepare_domain(DomainConfig(source=source), tokenizer, tmp_path)
    turns = records(domain.train)[0].messages[:2]
    system = {"role": "system", "content": "Be brief.", "tools": json.dumps([TOOL["function"]])}
    expected = tokenizer.apply_chat_template([system, turns[1]], add_generation_prompt=True)
    assert generation_ids(turns, tokenizer, ChatOptions()) == expected["input_ids"]


def test_a_named_metric_reads_the_column_as_it_is(tmp_path):
    source = write(tmp_path / "d.jsonl", map(xlam, range(40)))
    domain = prepare(tmp_path, source, metric={"kind": "token_f1"})
    assert all(json.loads(row.answer) for row in records(domain.test))


def test_a_run_trains_on_the_column_if_its_template_has_no_calls(tmp_path):
    source = with_fields(write(tmp_path / "d.jsonl", [xlam(1), xlam(2) | {"answers": "[]"}]), "")
    data = DataConfig(pools={"p": PoolConfig(sources=[source], turns="all")}, heldout_fraction=0)
    pool = make_pools(data, chat_tokenizer("phi"), 0, ["p"], answered=["p"])["p"]
    assert [prompt.answer for prompt in pool.train] == [xlam(1)["answers"], "[]"]


@pytest.mark.parametrize(
    ("model", "metric", "advice"),
    [("no_results", None, "base model"), ("smollm2", {"kind": "token_f1"}, "--metric")],
)
def test_a_new_specialist_is_not_trained_on_chats_without_their_end(
    tmp_path, model, metric, advice
):
    config = DomainConfig(source=write(tmp_path / "d.jsonl", map(chat, range(40))), metric=metric)
    with pytest.raises(ValueError, match=f"d.jsonl: .* 40 rows.*{advice}"):
        prepare_domain(config, tokenizer_of(model), tmp_path, is_source_seen=False)


@pytest.mark.parametrize("model", ["smollm2", "smollm3", "phi"])
def test_a_new_specialist_is_trained_on_every_turn_that_can_be_written(tmp_path, model):
    config = DomainConfig(source=write(tmp_path / "d.jsonl", map(chat, range(40))))
    domain = prepare_domain(config, tokenizer_of(model), tmp_path, is_source_seen=False)
    roles = [turn["role"] for turn in records(domain.train)[0].conversation]
    assert roles.count("assistant") == 3
