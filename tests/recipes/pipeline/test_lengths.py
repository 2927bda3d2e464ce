"""The length limits of `recover` leave room for the thoughts and answers that the models write."""

import json

import pytest

from megadistill.launch.workflow.phase_records import PhaseRecord, PipelineRecord
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.pipeline import running
from megadistill.recipes.pipeline.choosing import comparison
from megadistill.recipes.pipeline.hardware.defaults import CPU_DEFAULTS, GPU_DEFAULTS
from megadistill.recipes.pipeline.hardware.sites import PLAN
from megadistill.recipes.pipeline.mixture.composition import RECOVERY
from megadistill.recipes.pipeline.presets import RUN
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.recipes.pipeline.stages import measuring
from megadistill.recipes.pipeline.stages.measuring import SampledResponse, as_response, is_full
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer
from tests.recipes.pipeline.simulation import LARGE, StoppedError, make_inputs

THINKERS = {"base": [150, 200], "specialist": [80, 300]}


def limits(simulation):
    domain = {one.domain.max_tokens for one in simulation.measured}
    general = {one.general.max_tokens for one in simulation.measured}
    return min(domain), min(general)


def composition_of(simulation):
    return simulation.workspace.decision(PLAN, Plan).mixture.recipe


def test_sampled_responses_have_room_for_the_thoughts(simulate_recover):
    simulation, _ = simulate_recover({"method": "camopd"}, thoughts=THINKERS)
    assert simulation.runs[RUN].rollout.max_tokens >= 2 * 190 + 64


def test_models_that_do_not_think_get_no_room_for_it(simulate_recover):
    simulation, _ = simulate_recover()
    domain, general = limits(simulation)
    assert (domain < 32, general) == (True, 96)
    assert composition_of(simulation).general_tokens == 32


@pytest.mark.parametrize("defaults", [CPU_DEFAULTS, GPU_DEFAULTS], ids=["cpu", "gpu"])
def test_a_domain_answer_is_trained_as_far_as_it_is_scored(defaults):
    factor = defaults.fixed_answer_tokens // RECOVERY.general_tokens
    assert factor * RECOVERY.domain_tokens >= defaults.f1_tokens


@pytest.mark.parametrize("metric", ["exact_match", "token_f1"])
def test_every_limit_has_room_for_the_thoughts(simulate_recover, recover_settings, metric):
    domain = recover_settings["domain"] | {"metric": {"kind": metric}}
    simulation, _ = simulate_recover({"domain": domain}, thoughts=THINKERS)
    on_domain, on_general = limits(simulation)
    assert on_domain > 2 * 300
    assert on_general > 2 * 200 + 96
    for arguments in simulation.measured:
        assert arguments.model.served.max_model_len > on_domain + 100
    calibration = Calibration.read(simulation.fitted[0].calibration.path)
    assert calibration.answer_tokens >= 2 * 190 + 128
    assert calibration.tokens > 1.9 * 10 * 1536  # Ten per input of the widest layer, without them.
    # The references have no thoughts, so they are not what the specialist would write.
    assert "domain-answers" in simulation.started
    composition = composition_of(simulation)
    assert min(composition.domain_tokens, composition.general_tokens) >= 2 * 190


def test_a_specialist_that_reasons_without_tags_is_fitted_on_its_own_answers(
    simulate_recover, recover_settings
):
    probes = []

    def on_stage(stage):
        if stage.name == "lengths":
            probes.extend(shard.arguments for shard in stage.shards)

    domain = recover_settings["domain"] | {"metric": {"kind": "token_f1"}}
    settings = {"domain": domain, "method": "fit"}
    simulation, _ = simulate_recover(settings, answer_tokens=200, on_stage=on_stage)
    assert {one.model.name: one.whole for one in probes}["specialist"] == ("domain",)
    calibration = Calibration.read(simulation.fitted[0].calibration.path)
    assert calibration.answer_tokens >= 2 * 200
    assert "domain-answers" in simulation.started
    assert composition_of(simulation).domain_tokens >= 2 * 200


def test_a_specialist_that_stopped_thinking_leaves_room_for_candidates_that_think(simulate_recover):
    simulation, _ = simulate_recover(thoughts={"base": [200]})
    assert min(limits(simulation)) > 2 * 200
    assert "domain-answers" not in simulation.started


def test_a_few_loops_do_not_set_the_limit_but_many_long_thoughts_do(simulate_recover, tmp_path):
    few, _ = simulate_recover(thoughts={"specialist": [50] * 5 + [9000]})
    assert 100 < limits(few)[0] < 150
    settings = {"output": str(tmp_path / "other" / "out")}
    many, _ = simulate_recover(settings, thoughts={"specialist": [50, 50, 9000]})
    assert limits(many)[0] > 1024


def test_a_wordy_specialist_gets_room_beyond_its_short_references(simulate_recover):
    simulation, _ = simulate_recover(answer_tokens=100)
    assert limits(simulation)[0] >= 150


@pytest.mark.parametrize(("role", "name"), [("specialist", "specialist"), ("base", "base model")])
def test_the_work_stops_if_most_thoughts_are_cut_off(simulate_recover, tmp_path, role, name):
    thoughts = {role: [3000, 3000, 40]}
    with pytest.raises(
        ValueError, match=rf"{name} .* 1,024 tokens on 8 of 12 .*thought_tokens=4096"
    ):
        simulate_recover(thoughts=thoughts)
    assert [path.name for path in (tmp_path / "out" / "stages").iterdir()] == ["lengths"]
    assert not running.has_results(tmp_path / "out")  # So the command accepts another setting.
    simulation, _ = simulate_recover({"thought_tokens": 4096, "method": "fit"}, thoughts=thoughts)
    assert min(limits(simulation)) > 4096


def test_the_user_sets_both_parts_of_the_limit(simulate_recover):
    settings = {"thought_tokens": 500, "answer_tokens": 40}
    simulation, _ = simulate_recover(settings, thoughts=THINKERS)
    assert limits(simulation) == (540, 596)


def test_a_small_gpu_is_named_as_the_reason_for_too_little_room(
    simulate_recover, tmp_path, bpe_tokenizer
):
    inputs = make_inputs(
        tmp_path / "large", bpe_tokenizer, LARGE | {"max_position_embeddings": 2**16}
    )
    settings = inputs | {"cluster": {"gpus_per_node": 1, "gpu_memory_gb": 22}, "slurm": True}
    with pytest.raises(ValueError, match="no GPU memory for more"):
        simulate_recover(settings, thoughts={"specialist": [9000]})


def test_rows_without_answers_are_answered_with_room_for_the_thought(
    simulate_recover, tmp_path, bpe_tokenizer
):
    inputs = make_inputs(tmp_path / "unanswered", bpe_tokenizer, answers=False)
    simulation, _ = simulate_recover(inputs, thoughts=THINKERS)
    (file,) = simulation.workspace.root.glob("stages/probe/shards/*/output/result.json")
    assert json.loads(file.read_text())["probe"]
    assert limits(simulation)[0] > 2 * 300


@pytest.mark.parametrize(
    ("opening", "thought", "answer"),
    [
        ("", "<think>two and two make four</think>", "four"),
        ("<think>", "two and two make four</think>", "four"),
        ("", "<|channel>thought\ntwo and two make four<channel|>", "four"),
        ("", "", "four of them"),
    ],
)
def test_a_response_is_divided_into_the_tokens_of_its_thought_and_its_answer(
    opening, thought, answer
):
    special = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>", "<|channel>", "<channel|>")
    tokenizer = make_bpe_tokenizer(special, chat_template=CHAT_TEMPLATE, eos_token="<|end|>")
    prompt, thought_ids, answer_ids = (
        tokenizer.encode(text, add_special_tokens=False)
        for text in (f"<|assistant|>{opening}", thought, f"{answer}<|end|>")
    )
    response = as_response(tokenizer, prompt, thought_ids + answer_ids, ended=True)
    assert (response.thought_tokens, response.answer_tokens) == (len(thought_ids), len(answer_ids))
    # However long its thought, a bare label is not a full answer.
    assert not is_full(response, base_tokens=4 * len(answer_ids))
    assert is_full(response, base_tokens=2 * len(answer_ids))
    if thought:
        cut = as_response(tokenizer, prompt, thought_ids[:-8], ended=False)
        assert cut.is_thinking
        assert not is_full(cut, base_tokens=1)


@pytest.mark.parametrize(("stop", "has_results"), [("mixture", False), ("answers", True)])
def test_the_sampled_lengths_alone_do_not_fix_the_settings(
    simulate_recover, tmp_path, stop, has_results
):
    with pytest.raises(StoppedError):
        simulate_recover(stop=stop)
    phase = PhaseRecord(title="Lengths", is_done=True)
    PipelineRecord(phases=[phase]).write(tmp_path / "out")
    assert running.has_results(tmp_path / "out") == has_results


def test_a_specialist_that_learned_to_think_has_room_on_general_prompts(
    simulate_recover, tmp_path, monkeypatch
):
    planned = {}

    def ifeval_stages(workspace, systems, **settings):
        planned.update(settings, context=systems["specialist"].max_model_len)
        return [], lambda: None

    def respond(model, items, max_tokens):
        response = SampledResponse(
            token_ids=(7,) * min(350, max_tokens),
            text="",
            ended=max_tokens >= 350,
            thought_tokens=min(300, max_tokens),
        )
        return [response] * len(items)

    monkeypatch.setattr(comparison, "ifeval_stages", ifeval_stages)
    simulation, _ = simulate_recover({"ifeval": 60}, thoughts={"specialist": [300]})
    arguments = simulation.measured[-1]
    assert arguments.checks.sizes.thinking_tokens > 2 * 300
    single_prompts = arguments.model_copy(update={"checks": None})
    monkeypatch.setattr(measuring, "_respond", respond)
    measuring._measure(tmp_path, single_prompts, None)
    measurement = measuring.read_measurement(tmp_path)
    assert measurement.full_fraction == 1
    assert {one.ended for one in measurement.samples} == {True}
    assert planned["max_tokens"] == 256
    assert planned["context"] > planned["thinking_max_tokens"] > 2 * 300 + 256
