"""The rows of the short distillation, as the trainer reads them."""

import json
from pathlib import Path

import pytest

from megadistill.config import RunConfig, load
from megadistill.data.pools import make_pools
from megadistill.data.records import Record
from megadistill.data.tokens.template import template_of
from megadistill.pipelines.measuring import as_response
from megadistill.pipelines.mixture import rows as mixture_rows
from megadistill.pipelines.mixture.records import with_response
from megadistill.prepare.contexts.drawing import chat
from tests.chat_templates import chat_tokenizer
from tests.fitting.chat_models import write_rows
from tests.pipelines.conftest import CONTROLS
from tests.pipelines.simulation import StoppedError, returned_path
from tests.tiny import CHAT_TEMPLATE, make_bpe_tokenizer


def domain_of(tmp_path, rows):
    file = write_rows(tmp_path / "domain.jsonl", rows)
    return {"domain": {"source": {"kind": "file", "path": str(file)}}, "steps": 5}


@pytest.mark.parametrize("answer", [{"answer": "label_1"}, {}], ids=["references", "sampled"])
@pytest.mark.all_rows
def test_each_step_has_the_same_contexts_on_both_sides(
    simulate_recover, bpe_tokenizer, tmp_path, answer
):
    simulate_recover(
        domain_of(tmp_path, [{"prompt": f"question {n}"} | answer for n in range(400)])
    )
    config = load(RunConfig, tmp_path / "out/configs/conversations.yaml")
    assert config.rollout is None
    names = ["domain", "general"]
    pools = make_pools(config.data, bpe_tokenizer, 0, names, answered=names, with_columns=names)
    shares = config.algorithm.schedule.shares
    domain, general = (pools[name].draw(0, 5 * int(shares[name])) for name in names)
    assert {prompt.answer for prompt in domain + general} == {"label_1"}
    for number, own in enumerate(domain):
        other = general[number * len(general) // len(domain)]
        history = [turn for turn in own.messages[:-1] if turn["role"] != "system"]
        assert all(turn in other.messages for turn in history)
        if len(own.messages) > 1:
            assert len(own.columns["teacher"]["messages"]) == 1
    assert any({"role": "assistant", "content": "label_1"} in one.messages for one in general)


@pytest.mark.parametrize("refusals", [True, False])
def test_both_runs_train_refusals_without_probes_or_time(simulate_recover, refusals):
    simulation, _ = simulate_recover({"minutes": 1, "probes": 0, "steps": 2, "refusals": refusals})
    for name in ("conversations", "distill"):
        assert ("safety" in simulation.runs[name].algorithm.fixed_teachers) == refusals


def test_both_runs_have_room_for_long_domain_turns(simulate_recover, bpe_tokenizer, tmp_path):
    rows = [{"prompt": f"question {n} " * 20, "answer": f"answer {n} " * 60} for n in range(200)]
    simulation, _ = simulate_recover(domain_of(tmp_path, rows))
    for name in ("conversations", "distill"):
        data = simulation.runs[name].data
        lines = Path(data.pools["domain"].sources[0].path).read_text().splitlines()
        chats = [json.loads(line)["messages"][:-1] for line in lines]
        lengths = list(map(len, bpe_tokenizer.apply_chat_template(chats, return_dict=False)))
        assert 2 * min(lengths) < max(lengths) <= data.max_prompt_tokens


def test_the_plan_counts_the_tokens_of_fixed_answers(simulate_recover, tmp_path):
    def step_s(tokens):
        output = tmp_path / str(tokens)
        with pytest.raises(StoppedError):
            simulate_recover({"max_tokens": tokens, "output": str(output)}, stop="mixture")
        return json.loads((output / "decisions/fit-plan.json").read_text())["short_layout"][
            "step_s"
        ]

    assert step_s(512) > 2 * step_s(8)


def test_a_long_chat_is_shortened_for_its_teacher_too(simulate_recover, bpe_tokenizer, tmp_path):
    rows = [{"messages": chat(f"question {n}", "label_1")} for n in range(200)]
    rows += [{"messages": chat(f"chat {n} " * 150, "label_2") * 12} for n in range(4)]
    simulate_recover(domain_of(tmp_path, rows))
    config = load(RunConfig, tmp_path / "out/configs/conversations.yaml")
    lines = Path(config.data.pools["domain"].sources[0].path).read_text().splitlines()
    chats = [row["teacher"]["messages"] for row in map(json.loads, lines) if "teacher" in row]
    longest = max(map(len, bpe_tokenizer.apply_chat_template(chats, return_dict=False)))
    assert 500 < longest <= config.data.max_prompt_tokens


def test_rows_that_cannot_be_written_withhold_no_fit(simulate_recover, monkeypatch):
    def fail(*_):
        raise OSError("No space left on device")

    monkeypatch.setattr(mixture_rows, "with_response", fail)
    _, findings = simulate_recover({"steps": 5})
    assert "fit-1" in returned_path(findings)
    assert "No space left" in findings.failures[0]


def test_a_sampled_call_keeps_its_control_token():
    tokenizer = make_bpe_tokenizer(
        (*CONTROLS, "[TOOL_CALLS]"), chat_template=CHAT_TEMPLATE, eos_token="<|end|>"
    )
    token_ids = tokenizer.encode("[TOOL_CALLS]f()<|end|>", add_special_tokens=False)
    response = as_response(tokenizer, [], token_ids, ended=True)
    record = with_response(Record(id="", prompt="?"), response, template_of(tokenizer))
    assert record.answer == "[TOOL_CALLS]f()"


def test_the_reference_follows_a_thought_that_was_cut():
    tokenizer = chat_tokenizer("qwen3")
    token_ids = tokenizer.encode("<think>\nSix times", add_special_tokens=False)
    response = as_response(tokenizer, [], token_ids, ended=False)
    record = with_response(Record(id="", prompt="?", answer="42"), response, template_of(tokenizer))
    assert (record.answer, record.answer_fields) == ("42", {"reasoning_content": "Six times"})
