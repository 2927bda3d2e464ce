"""The rows of a recovery's run, as the trainer reads them."""

import json
import re
from pathlib import Path

import pytest

from megadistill.config import RunConfig, load, parse
from megadistill.data.pools import token_counts
from megadistill.data.records import Record
from megadistill.data.tokens.template import template_of
from megadistill.evaluate.answers.degenerate import words_of
from megadistill.recipes.fit.calibration import general_records
from megadistill.recipes.pipeline.mixture.records import with_response
from megadistill.recipes.pipeline.mixture.run import MixtureRun, RunStyle
from megadistill.recipes.pipeline.stages.measuring import as_response
from megadistill.recipes.prompts.contexts.drawing import chat
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer
from tests.recipes.fit.chat_models import write_rows
from tests.recipes.pipeline.conftest import CONTROLS
from tests.recipes.pipeline.plans import planned
from tests.recipes.pipeline.simulation import LARGE, make_inputs, on
from tests.recipes.pipeline.written_runs import trainer_pools


def domain_of(tmp_path, rows):
    file = write_rows(tmp_path / "domain.jsonl", rows)
    return {"domain": {"source": {"kind": "file", "path": str(file)}}, "steps": 5, "start": 1}


@pytest.mark.parametrize("answer", [{"answer": "label_1"}, {}], ids=["references", "sampled"])
@pytest.mark.all_rows
def test_each_step_has_the_same_contexts_on_both_sides_and_no_held_out_row(
    simulate_recover, tmp_path, answer
):
    rows = [{"prompt": f"question {n}"} | answer for n in range(400)]
    # A run with a deadline gets several passes of domain rows.
    simulate_recover(domain_of(tmp_path, rows) | {"steps": None, "minutes": 1})
    config = load(RunConfig, tmp_path / "out/configs/conversations.yaml")
    names = ["domain", "general"]
    pools = trainer_pools(config)
    shares = config.algorithm.schedule.shares
    domain, general = (pools[name].draw(0, 5 * int(shares[name])) for name in names)
    assert {prompt.answer for prompt in domain + general} == {"label_1"}
    for number, own in enumerate(domain):
        other = general[number * len(general) // len(domain)]
        history = [turn for turn in own.messages[:-1] if turn["role"] != "system"]
        assert all(turn in other.messages for turn in history)
        if len(own.messages) > 1:
            assert len(own.teacher_prompts["teacher"]["messages"]) == 1
    assert any({"role": "assistant", "content": "label_1"} in one.messages for one in general)

    def numbers(prompts):
        return {re.findall(r"\d+", one.messages[-1]["content"])[-1] for one in prompts}

    assert numbers(pools["domain"].train).isdisjoint(numbers(pools["domain_heldout"].heldout))
    packaged = {tuple(words_of(one.messages[-1]["content"])) for one in general_records(None, 0)}
    for name in ("general", "safety"):
        trained, heldout = (
            {tuple(words_of(one.messages[-1]["content"])) for one in prompts}
            for prompts in (pools[name].train, pools[f"{name}_heldout"].heldout)
        )
        heldout &= packaged if name == "general" else heldout  # Templated requests recur.
        assert heldout
        assert heldout.isdisjoint(trained)


@pytest.mark.all_rows
def test_a_long_run_repeats_no_ability_prompt_and_validates_on_no_trained_request(
    simulate_recover, tmp_path
):
    simulate_recover({"steps": 300, "start": 1, "abilities": ["arithmetic"]})
    pools = trainer_pools(load(RunConfig, tmp_path / "out/configs/conversations.yaml"))
    assert len({one.messages[-1]["content"] for one in pools["abilities"].train}) == 300
    # A request that depends on its context, such as a follow-up, may recur in another one.
    alone = [one for one in pools["general"].train if len(one.messages) == 1]
    trained, heldout = (
        {tuple(words_of(one.messages[-1]["content"])) for one in prompts}
        for prompts in (alone, pools["general_heldout"].heldout)
    )
    assert heldout
    assert heldout.isdisjoint(trained)


@pytest.mark.parametrize("refusals", [True, False])
def test_refusals_are_trained_without_probes_or_time(simulate_recover, refusals):
    simulation, _ = simulate_recover({"minutes": 1, "probes": 0, "refusals": refusals})
    assert ("safety" in simulation.runs["conversations"].algorithm.fixed_teachers) == refusals


def test_camopd_has_the_papers_settings_and_trains_refusals_as_general_rows(simulate_recover):
    simulation, _ = simulate_recover({"method": "camopd"})
    (run,) = simulation.runs.values()
    paper = load(RunConfig, Path(__file__).parents[3] / "configs/camopd/medical.yaml")
    names = dict.fromkeys(("general", "domain"), frozenset(("pool", "teacher", "teacher_context")))
    assert run.algorithm.model_dump(exclude=names) == paper.algorithm.model_dump(exclude=names)
    teachers = [run.teachers[one.teacher].path for one in run.algorithm.all_branches().values()]
    assert teachers == [simulation.settings["base"], simulation.settings["specialist"]]
    assert run.student.path == simulation.settings["specialist"]
    assert run.steps % 4 == run.evaluate.every % 4 == 0
    assert any("safety" in one.id for one in trainer_pools(run)["general"].train)


def test_the_run_has_room_for_long_domain_turns(simulate_recover, tmp_path):
    rows = [{"prompt": f"question {n} " * 20, "answer": f"answer {n} " * 60} for n in range(200)]
    simulation, _ = simulate_recover(domain_of(tmp_path, rows))
    lengths = token_counts(trainer_pools(simulation.runs["conversations"])["domain"].train)
    assert 2 * min(lengths) < max(lengths)


def test_the_run_has_room_for_long_thoughts(bpe_tokenizer, tmp_path):
    inputs = make_inputs(tmp_path, bpe_tokenizer, LARGE | {"max_position_embeddings": 65536})
    context, plan = planned(inputs | on(1, 8) | {"max_tokens": 12_000}, tmp_path / "out")
    files = dict.fromkeys(plan.mixture.recipe.rows, tmp_path)
    run = parse(RunConfig, MixtureRun(context, plan.mixture.recipe, RunStyle()).tree(files, files))
    assert run.algorithm.max_tokens >= run.data.max_prompt_tokens + 12_000


def test_the_plan_counts_the_tokens_of_fixed_answers(recover_settings, tmp_path):
    def step_s(tokens):
        _, plan = planned(recover_settings | {"max_tokens": tokens, "minutes": 1}, tmp_path)
        return plan.runs["conversations"].layout.step_s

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
