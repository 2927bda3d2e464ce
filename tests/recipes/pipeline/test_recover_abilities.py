"""`recover` trains on prompts for the abilities, and reports on their probes."""

import re
from dataclasses import replace
from typing import get_args

import pytest

from megadistill import Outcome
from megadistill.config import MixtureConfig, parse
from megadistill.config.intent import AbilityName
from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.abilities import ABILITIES, MAX_ITEMS
from megadistill.recipes.diagnose.results import ProbeScores, ScoredAnswer
from megadistill.recipes.pipeline.mixture import answers, prompts
from megadistill.recipes.pipeline.mixture.composition import ABILITIES as ABILITY_PART
from megadistill.recipes.pipeline.mixture.composition import SAFETY_ABILITIES
from megadistill.recipes.pipeline.mixture.files import NOT_TRAINED
from megadistill.recipes.pipeline.mixture.split import stored_split
from megadistill.recipes.pipeline.mixture.summary import MixtureSummary
from megadistill.recipes.pipeline.report.delivery import deliver
from megadistill.recipes.pipeline.scores.findings import AbilityScores
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import make_bpe_tokenizer
from tests.recipes.pipeline.findings import passes, recovery, workspace_in, write_kls
from tests.recipes.pipeline.simulation import CONTROLS, Simulation, write_inputs
from tests.recipes.pipeline.written_runs import trainer_pools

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


def dictated(prompted):
    """Return the probes' results, in which each model passes its share of 24 items."""

    def scores(name, share):
        items = enumerate(passes(share, 24))
        scored = tuple(ScoredAnswer(item=str(n), prompt="q", value=value) for n, value in items)
        return ProbeScores(title=ABILITIES[name].title, answers=scored)

    models = (
        {name: scores(name, SCORES.get(name, (1, 1, 1))[column]) for name in ABILITIES}
        for column in range(3)
    )
    return AbilityScores(*models, prompted)


def requests_for(inputs, folder, names, **base):
    tree = {"name": "rows", "runs_dir": str(folder), "contexts": 8, "abilities": names}
    tree["base"] = {"path": str(inputs / "base"), **base}
    tree["domain"] = {"source": {"kind": "file", "path": str(inputs / "domain.jsonl")}}
    config = parse(MixtureConfig, tree)
    return prompts.Prompts(config, stored_split(config)).sources([]).abilities


def test_the_table_and_its_warnings_reach_every_output(tmp_path):
    workspace = workspace_in(tmp_path)
    deliver(workspace, recovery(tmp_path, abilities=dictated(("tool_calls", "language"))))
    outcome = Outcome.read(workspace.root)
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


def test_an_ability_that_is_still_lost_is_said_to_have_had_no_prompts(tmp_path):
    outcome = deliver(workspace_in(tmp_path), recovery(tmp_path, abilities=dictated(())))
    assert "no prompts for: Tool calls" in outcome.warnings[-1]


@pytest.mark.parametrize(("before", "after"), [(0.001, 0.001), (0.5, 0.5)])
def test_a_regained_ability_counts_even_if_ordinary_answers_hardly_changed(tmp_path, before, after):
    findings = recovery(tmp_path)
    write_kls(tmp_path, {"specialist": [before] * 40, "recovered": [after] * 40})
    assert not deliver(workspace_in(tmp_path), findings).passed
    assert deliver(workspace_in(tmp_path), replace(findings, abilities=dictated(()))).passed


@pytest.mark.integration
def test_every_ability_arrives_whole_in_training(tmp_path, monkeypatch):
    monkeypatch.setattr(answers, "passes", lambda *_, **__: True)
    monkeypatch.setattr(prompts, "CONTEXT_SHARE", 0.2)  # This tokenizer has a token per byte.
    tokenizer = make_bpe_tokenizer(CONTROLS, chat_template=TOOL_TEMPLATE, eos_token="<|end|>")
    simulation = Simulation.of(tmp_path, tokenizer=tokenizer)
    simulation.recover_until("evaluate", "domain_thinking=false", "steps=48")
    assert MixtureSummary.read(simulation.output / "data").abilities == tuple(ABILITIES)
    rows = trainer_pools(simulation.runs["conversations"])["general"].train
    assert len(rows) == 48 * 14
    for row in rows:
        options = {"add_generation_prompt": True, "return_dict": False, **row.chat.variables}
        expected = tokenizer.apply_chat_template(list(row.messages), row.chat.tools, **options)
        assert list(row.token_ids) == expected


@pytest.mark.parametrize(
    ("words", "names"),
    [
        (["abilities=[code]"], {"code"}),
        (["abilities=[]"], set()),
        (["--changed-abilities=code"], ABILITIES.keys() - {"code", "thinking", *SAFETY_ABILITIES}),
    ],
)
def test_all_abilities_get_prompts_unless_the_user_chooses(simulated, dry_run, words, names):
    configs, _ = dry_run(simulated.recover, *words)
    assert set(configs["rows"]["abilities"]) == names
    assert configs["conversations"]["batch"]["size"] == 16 + 12 + 2 * bool(names)


def test_a_hybrid_model_gets_prompts_in_the_mode_of_the_probes_too(tmp_path):
    inputs = write_inputs(tmp_path, tokenizer=chat_tokenizer("qwen3"))
    items = requests_for(inputs, tmp_path, ["format", "thinking"])
    modes = {(item.group, item.template_kwargs.get("enable_thinking")) for item in items}
    assert modes == {("format", None), ("format", False), ("thinking", True)}


def test_prompts_that_the_models_cannot_read_whole_are_left_out(inputs, tmp_path):
    items = requests_for(inputs, tmp_path, ["tool_calls", "long_context", "code"])
    assert {item.group for item in items} == {"code"}


@pytest.mark.integration
def test_other_probes_train_nothing_and_an_untaught_ability_is_reported(simulated):
    assert simulated.recover("abilities=[arithmetic]", "enable_thinking=false") == 0
    assert simulated.recover("abilities=[arithmetic]", "enable_thinking=false", "probes=6") == 0
    assert simulated.started == ["evaluate"]
    assert [role for role, _ in simulated.engines] == ["base", "specialist", "trained"]
    outcome = Outcome.read(simulated.output)
    assert outcome.abilities.keys() == ABILITIES.keys() - {"thinking"}
    assert NOT_TRAINED[ABILITY_PART] in outcome.caveats
    assert not outcome.abilities["arithmetic"].has_prompts


@pytest.mark.parametrize(
    ("key", "value"), [("abilities", ["tools"]), ("probes", 3), ("probes", MAX_ITEMS + 1)]
)
def test_the_settings_accept_only_what_the_probes_have(key, value):
    assert get_args(AbilityName) == tuple(ABILITIES)
    settings = {"base": "a", "specialist": "b", "output": "out", "probes": MAX_ITEMS}
    assert parse(RecoverConfig, settings).probes == MAX_ITEMS
    with pytest.raises(ValueError, match=key):
        parse(RecoverConfig, settings | {key: value})
