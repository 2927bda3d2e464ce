"""`recover` adds prompts for lost abilities, and reports on them, given dictated probe scores."""

import json
import re
from typing import get_args

import pytest

from megadistill.config import parse
from megadistill.config.intent import AbilityName
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.pools import make_pools
from megadistill.data.sources import read_pool
from megadistill.evaluate.abilities import ABILITIES, MAX_ITEMS
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.pipeline.hardware.sites import PLAN
from megadistill.recipes.pipeline.mixture import ability_files
from megadistill.recipes.pipeline.mixture.composition import RECOVERY
from megadistill.recipes.pipeline.report import results_page
from megadistill.recipes.pipeline.report.delivery import deliver
from megadistill.recipes.pipeline.report.outcome import Outcome
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.trainer.planning.plan import make_job
from megadistill.trainer.planning.suggest import problems
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import make_bpe_tokenizer
from tests.recipes.pipeline.conftest import CONTROLS
from tests.recipes.pipeline.simulation import LARGE, StoppedError, make_inputs, on, returned_path

TOOL_TEMPLATE = (
    "{% if tools %}<|system|>{{ tools | tojson }}<|end|>{% endif %}"
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}"
    "{% for call in m.tool_calls or [] %}{{ call.function | tojson }}{% endfor %}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% if enable_thinking %}<think>{% endif %}{% endif %}"
)
SCORES = {
    "tool_calls": (1, 0, 0.5),
    "language": (0.75, 0.25, 0.75),
    "refusal": (0.5, 0.375, 0.5),  # Three of 24 items are a clear drop, but not a significant one.
    "format": (0.25, 0.21, 0.25),
    "code": (0, 0.5, 0),
}


@pytest.fixture(autouse=True)
def little_work(monkeypatch):
    monkeypatch.setattr(results_page, "_charts", lambda *_: [])
    monkeypatch.setattr(ability_files, "ROWS", {False: 48, True: 48})
    # These tokenizers need about one token per byte.
    monkeypatch.setattr(ability_files, "CONTEXT_SHARE", 0.2)


@pytest.fixture(scope="module")
def tokenizer():
    return make_bpe_tokenizer(CONTROLS, chat_template=TOOL_TEMPLATE, eos_token="<|end|>")


@pytest.fixture(scope="module")
def with_tools(tmp_path_factory, tokenizer):
    return make_inputs(tmp_path_factory.mktemp("tools"), tokenizer)


def requests(simulation, name):
    """Return the last message of each prompt for an ability."""
    lines = (simulation.workspace.data / f"ability_{name}.jsonl").read_text().splitlines()
    return {json.loads(line)["messages"][-1]["content"] for line in lines}


def composition_of(simulation):
    return simulation.workspace.decision(PLAN, Plan).mixture.recipe


def pool_prompts(run, tokenizer, name):
    return [tuple(p.token_ids) for p in make_pools(run.data, tokenizer, 0, [name])[name].train]


def calibration_of(simulation):
    return Calibration.read(simulation.fitted[0].calibration.path)


def test_the_table_and_its_warnings_reach_every_output(simulate_recover, with_tools, capsys):
    simulation, findings = simulate_recover(with_tools | {"probes": None}, abilities=SCORES)
    assert re.search(r"Tool calls +100 +0 +-100 .* lost", "".join(capsys.readouterr()))
    paths = [with_tools["base"], with_tools["specialist"], returned_path(findings)]
    assert [one.model.path for one in simulation.probed] == paths
    assert "runs/conversations" in paths[-1]  # As without probes, although it lost `code`.

    deliver(simulation.workspace, findings)
    outcome = Outcome.read(simulation.workspace.root)
    prompted = [name for name, one in outcome.abilities.items() if one.has_prompts]
    assert prompted == ["tool_calls", "no_tool_calls", "language", "refusal", "over_refusal"]
    regained = [outcome.abilities[name].regained for name in SCORES]
    assert [one.value for one in regained] == [0.5, 1.0, None, None, None]
    # The central 95% of a binomial distribution with n = 24 and p = 0.5.
    assert (regained[0].low, regained[0].high) == pytest.approx((7 / 24, 17 / 24))
    worse, lost = outcome.warnings
    assert re.match(r"Code: .* significantly worse than the specialist.* -50 points", worse)
    assert lost.startswith("Still lost: Tool calls.")
    assert "no prompts" not in lost
    card = (outcome.model_dir / "README.md").read_text()
    for text in (outcome.report.read_text(), card):
        words = " ".join(re.sub(r"<[^>]+>|\|", " ", text).replace("\\", "").split())
        assert "Tool calls 100 0 50 50.0% [29.2, 70.8] lost lost" in words
        assert worse in words
        assert lost in words


@pytest.mark.all_rows
def test_every_ability_arrives_whole_in_training_and_the_fit_reads_the_same_rows(
    simulate_recover, with_tools, tokenizer
):
    names = [name for name in ABILITIES if name not in ("refusal", "over_refusal")]
    settings = {"abilities": names, "domain_thinking": False, "steps": 80}
    simulation, _ = simulate_recover(with_tools | settings)
    run = simulation.runs["conversations"]
    records = list(read_pool(run.data.pools["abilities"]))
    trained = {record.messages[-1]["content"] for record in records}
    for name in names:
        assert trained & requests(simulation, name), name

    def rendered(record):
        options = {"add_generation_prompt": True, "return_dict": False}
        options |= record.template_kwargs
        return tuple(tokenizer.apply_chat_template(list(record.messages), record.tools, **options))

    prompts = set(map(rendered, records))
    assert set(pool_prompts(run, tokenizer, "abilities")) == prompts
    fitted = calibration_of(simulation).teachers[1].rows
    assert any(row.token_ids[: len(prompt)] == prompt for row in fitted for prompt in prompts)
    branches, shares = run.algorithm.branches, run.algorithm.schedule.shares
    assert branches["abilities"].teacher == "general"
    per_row = {branches[part].scale / shares[part] for part in ("general", "safety", "abilities")}
    assert max(per_row) == pytest.approx(min(per_row))
    # Validation measures the losses that are trained, with their weights.
    trained = {f"{part}/{one.fixed.loss.kind}": one.scale for part, one in branches.items()}
    assert run.evaluate.best.metrics == trained
    assert ({one.fixed.loss.sharpness for one in branches.values()}, run.rollout) == ({1}, None)


@pytest.mark.parametrize(("method", "pool"), [("average", "abilities"), ("camopd", "general")])
def test_the_methods_without_a_fit_train_on_the_prompts(simulate_recover, with_tools, method, pool):
    simulation, _ = simulate_recover(with_tools | {"method": method, "abilities": ["multi_turn"]})
    records = read_pool(simulation.runs["conversations"].data.pools[pool])
    assert {one.messages[-1]["content"] for one in records} & requests(simulation, "multi_turn")


@pytest.mark.all_rows
def test_a_hybrid_model_gets_prompts_in_the_mode_of_the_probes_too(simulate_recover, tmp_path):
    qwen3 = chat_tokenizer("qwen3")
    settings = make_inputs(tmp_path / "hybrid", qwen3) | {"probes": 12, "steps": 20}
    simulation, _ = simulate_recover(settings, abilities={"format": (1, 0, 1)})
    assert {one.enable_thinking for one in simulation.probed} == {False}
    trained = pool_prompts(simulation.runs["conversations"], qwen3, "abilities")
    endings = {qwen3.decode(list(ids)).rpartition("assistant\n")[2] for ids in trained}
    assert endings == {"", "<think>\n\n</think>\n\n"}


def test_prompts_that_the_models_cannot_read_are_reported(simulate_recover, monkeypatch):
    monkeypatch.setattr(ability_files, "CONTEXT_SHARE", 1.0)
    simulation, findings = simulate_recover({"abilities": ["tool_calls", "long_context"]})
    caveats = "\n".join(findings.caveats)
    assert re.search(r"Tool calls: 144 of its 144 .* template omits tool", caveats)
    assert re.search(r"Long context: 24 of its 24 .* 2,048 tokens", caveats)
    assert "abilities" not in simulation.runs["conversations"].data.pools


def test_a_base_model_that_thinks_only_on_problems_gets_room_for_it(simulate_recover):
    simulation, _ = simulate_recover(
        {"probes": 12, "domain_thinking": False},
        thoughts={"reasoning": [200]},
        abilities={"thinking": (1, 0, 1)},
    )
    assert calibration_of(simulation).answer_tokens == 2 * 200 + 128
    assert composition_of(simulation).ability_tokens == 2 * 200 + RECOVERY.ability_tokens
    assert all(one.thought_tokens > 2 * 200 + 192 for one in simulation.probed)


def test_thoughts_on_problems_get_no_room_if_no_prompts_are_added(simulate_recover):
    simulation, _ = simulate_recover({"probes": 12}, thoughts={"reasoning": [200]})
    assert calibration_of(simulation).answer_tokens == 128
    assert composition_of(simulation).general_tokens == RECOVERY.general_tokens
    assert [one.thought_tokens for one in simulation.probed] == 3 * [2 * 200 + 8 + 256]


def test_thoughts_are_measured_if_thinking_is_named_but_otherwise_off(simulate_recover, tmp_path):
    with pytest.raises(StoppedError):
        simulate_recover({"abilities": ["thinking"], "enable_thinking": False}, stop="lengths")
    rows = map(json.loads, (tmp_path / "out/data/reasoning.jsonl").read_text().splitlines())
    switches = {switch for row in rows for switch in row["chat_template_kwargs"].items()}
    assert switches == {("enable_thinking", True), ("thinking", True)}


@pytest.mark.parametrize("settings", [{"probes": 12}, {"abilities": ["language"]}])
def test_a_lost_ability_is_recovered_even_if_ordinary_answers_hardly_changed(
    simulate_recover, settings
):
    results = {"specialist": (0.8, 0.004), "fit": (0.8, 0.001)}
    _, findings = simulate_recover(
        settings | {"method": "fit"}, results=results, abilities={"language": (1, 0, 1)}
    )
    assert "models/fit-" in returned_path(findings)


def test_no_prompts_are_added_if_the_user_names_no_ability(simulate_recover):
    settings = {"probes": 12, "abilities": [], "enable_thinking": False}
    simulation, findings = simulate_recover(
        settings, abilities=SCORES, results={"specialist": (0.95, 1.0)}
    )
    assert "abilities" not in simulation.runs["conversations"].data.pools
    assert findings.abilities.base.keys() == ABILITIES.keys() - {"thinking"}
    outcome = deliver(simulation.workspace, findings)  # No model qualifies.
    assert outcome.abilities["tool_calls"].returned == pytest.approx(SCORES["tool_calls"][2])
    assert "Closest" in outcome.ability_table[0]


@pytest.mark.parametrize(("minutes", "items"), [(20, {0}), (42, {12, 16})])
def test_a_budget_shrinks_the_probes_or_says_that_they_were_skipped(
    simulate_recover, minutes, items
):
    simulation, findings = simulate_recover({"minutes": minutes, "probes": None}, abilities=SCORES)
    assert 0.7 * minutes < findings.minutes <= 1.01 * minutes
    assert max((one.probes[0].limit for one in simulation.probed), default=0) in items
    assert any("were not checked" in caveat for caveat in findings.caveats) == (items == {0})


def test_a_rerun_probes_no_model_twice_and_other_probes_train_nothing(simulate_recover):
    with pytest.raises(StoppedError):
        simulate_recover({"probes": 12}, abilities=SCORES, stop="conversations")
    resumed, findings = simulate_recover({"probes": 12}, abilities=SCORES)
    assert resumed.started[0] == "conversations"
    assert [one.model.path for one in resumed.probed] == [returned_path(findings)]
    larger, findings = simulate_recover({"probes": 16}, abilities=SCORES)
    assert not larger.built
    assert not {"answers", "measure"} & {*larger.started}
    assert len(findings.abilities.base["code"].answers) == 16


def test_a_loss_that_later_probes_find_is_said_to_have_had_no_prompts(simulate_recover):
    simulate_recover({"method": "fit"})
    simulation, findings = simulate_recover({"method": "fit", "probes": 24}, abilities=SCORES)
    assert "no prompts for: Tool calls" in deliver(simulation.workspace, findings).warnings[-1]


@pytest.mark.parametrize(("stop", "items"), [("mixture", [240, 240, 240]), ("fit", [24])])
def test_a_move_to_gpus_keeps_the_probes_once_models_have_been_measured(
    simulate_recover, stop, items
):
    settings = {"probes": None, "method": "fit"}
    with pytest.raises(StoppedError):
        simulate_recover(settings, stop=stop)
    simulation, _ = simulate_recover(settings | on(1, 8))
    assert [one.probes[0].limit for one in simulation.probed if not one.part.index] == items
    assert all(one.gpu for one in simulation.probed)
    assert simulate_recover(settings)[0].started == []


def test_an_8b_model_is_still_trained_with_long_documents(simulate_recover, tokenizer, tmp_path):
    settings = make_inputs(tmp_path / "8b", tokenizer, LARGE | {"max_position_embeddings": 2**17})
    settings |= on(1, 1) | {"abilities": ["long_context"]}
    run = simulate_recover(settings)[0].runs["conversations"]
    assert run.data.max_prompt_tokens > 4000
    assert problems(make_job(run, prompt_tokens=1000, response_tokens=300)) == []


@pytest.mark.parametrize(
    ("key", "value"), [("abilities", ["tools"]), ("probes", 3), ("probes", MAX_ITEMS + 1)]
)
def test_the_settings_accept_only_what_the_probes_have(recover_settings, key, value):
    assert get_args(AbilityName) == tuple(ABILITIES)
    settings = recover_settings | {"output": "out", "probes": MAX_ITEMS}
    assert parse(RecoverConfig, settings).probes == MAX_ITEMS
    with pytest.raises(ValueError, match=key):
        parse(RecoverConfig, settings | {key: value})
