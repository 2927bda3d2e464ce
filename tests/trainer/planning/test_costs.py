"""`plan` and `new` offer cheaper runs, whose overrides give the cost that they promise."""

import json
import re
import shlex

import pytest
import yaml

from tests.commands.test_cli import run_cli
from tests.helpers.tiny import write_model_config
from tools.bench.scale.idle_jobs import CAMOPD_CONFIGS, QWEN3_8B

pytestmark = pytest.mark.integration

QWEN2_7B = QWEN3_8B | {"hidden_size": 3584, "num_attention_heads": 28, "num_key_value_heads": 4}
OFFER = re.compile(r"^(?:# )?(.+) \(([\d.]+) h, ([\d.]+) GPU-hours\): (.*)$", re.MULTILINE)


@pytest.fixture(autouse=True)
def few_layouts(monkeypatch):
    monkeypatch.setattr("megadistill.trainer.planning.suggest.MICRO_BATCHES", (8192,))


@pytest.fixture
def plan(capsys):
    """Runs `plan`, and returns the exit code and the output."""
    return lambda *words: (run_cli("plan", *map(str, words)), capsys.readouterr().out)


def medical(folder, shape):
    model = write_model_config(folder / "model", **shape)
    paths = [f"{key}.path={model}" for key in ("student", "teachers.general", "teachers.domain")]
    return [CAMOPD_CONFIGS / "medical.yaml", *paths]


def offers(text):
    """Returns each offer's hours, GPU-hours and overrides, by title."""
    return {
        title: (float(hours), float(cost), [] if words == "no change" else shlex.split(words))
        for title, hours, cost, words in OFFER.findall(text)
    }


def totals(text):
    hours, cost = re.search(r"take ([\d.]+) h, or ([\d.]+) GPU-hours", text).groups()
    return float(hours), float(cost)


def check_offers(plan, command, text):
    """Plans each offer as a user would, with later overrides replacing those of `command`."""
    for hours, cost, changes in offers(text).values():
        code, again = plan(*command, *changes)
        assert code == 0, again
        assert totals(again) == (hours, cost)


@pytest.mark.parametrize("shape", [QWEN3_8B, QWEN2_7B], ids=["32 heads", "28 heads"])
def test_the_offers_for_a_student_that_no_config_lists_can_be_run(plan, tmp_path, shape):
    command = [*medical(tmp_path, shape), "cluster.nodes=2"]
    _, text = plan(*command)
    cheapest, fastest, short = offers(text).values()
    hours, cost = totals(text)
    assert short[1] < cheapest[1] < 0.6 * cost
    assert fastest[0] < 0.6 * hours
    assert {"rollout.placement=colocated", "cluster.nodes=1"} <= set(cheapest[2])
    assert "rollout.max_tokens=4096" in short[2]
    check_offers(plan, command, text)


def test_a_budget_buys_the_fastest_layout_or_else_a_shorter_run(plan, tmp_path):
    command = [*medical(tmp_path, QWEN3_8B), "cluster.nodes=1", "auto_layout=true"]
    _, text = plan(*command, "--budget=150")
    rows = re.findall(r"^  \d+ x \d+ .* ([\d.]+) +([\d.]+)$", text, re.MULTILINE)
    affordable = [(float(hours), float(cost)) for hours, cost in rows if float(cost) <= 150]
    assert 1 < len(affordable) < len(rows)
    assert offers(text)["Fastest within 150 GPU-hours"][:2] == min(affordable)

    _, text = plan(*command, "--budget=40")
    cheapest, _, short = offers(text).values()
    assert f" {int(120 * 40 / cheapest[1])} of the 120 steps" in text
    assert short[1] <= 40
    assert "rollout.max_tokens=4096" in short[2]


def test_a_budget_buys_more_than_twice_the_nodes(plan, tmp_path):
    _, *paths = medical(tmp_path, QWEN3_8B)
    _, text = plan(CAMOPD_CONFIGS / "medical_short.yaml", *paths, "--budget=50")
    _, cost, changes = offers(text)["Fastest within 50 GPU-hours"]
    assert cost <= 50
    assert "cluster.nodes=4" in changes


def test_an_offer_on_part_of_a_node_requests_the_host_memory_that_it_needs(plan, tmp_path):
    _, *paths = medical(tmp_path, QWEN3_8B)
    command = [CAMOPD_CONFIGS / "medical_short.yaml", *paths]
    changes = offers(plan(*command)[1])["Cheapest"][2]
    settings = dict(change.split("=") for change in changes)
    assert settings["cluster.exclusive"] == "false"
    code, text = plan(*command, *changes)
    assert code == 0
    needed = float(re.search(r"fullest node\D+([\d.]+)", text)[1])
    assert needed < int(settings["cluster.memory_gib"]) < 1.5 * needed


def test_a_limit_beyond_the_context_gets_no_offers(plan, tmp_path):
    code, text = plan(*medical(tmp_path, QWEN3_8B), "rollout.max_tokens=65536")
    assert code == 1
    assert re.search(r"student: .*40960.*rollout.max_tokens", text)
    assert not offers(text)


def test_the_offers_leave_gpus_to_a_served_teacher(plan, tmp_path):
    served = ["teachers.general.serve={tp: 2}", "algorithm.general.mass=1", "evaluate={}"]
    command = [*medical(tmp_path, QWEN3_8B), *served, "cluster.nodes=2"]
    _, text = plan(*command, "--budget=1000")
    assert "Fastest within 1000 GPU-hours" in offers(text)
    check_offers(plan, command, text)


def test_no_offer_cuts_responses_below_the_limit_of_generated_answers(plan, tmp_path):
    _, *paths = medical(tmp_path, QWEN3_8B)
    limits = [
        "rollout.max_tokens=16384",
        "algorithm.branches.domain.fixed.generate.max_tokens=8192",
    ]
    command = [CAMOPD_CONFIGS / "medical_replayed.yaml", *paths, *limits]
    _, text = plan(*command)
    assert list(offers(text)) == ["Cheapest", "Fastest"]


def test_a_run_of_minutes_is_offered_no_further_gpus(plan, tmp_path):
    _, text = plan(*medical(tmp_path, QWEN3_8B), "steps=1", "batch.size=32", "--response-tokens=50")
    assert len(re.findall(r"^  \d+ x \d+ .*<0\.1", text, re.MULTILINE)) == 1
    assert " 0.0 h" not in text


def test_more_nodes_are_offered_if_nothing_fits(plan, tmp_path):
    command = [*medical(tmp_path, QWEN3_8B), "cluster.nodes=1", "cluster.gpus_per_node=1"]
    code, text = plan(*command, "auto_layout=true")
    assert code == 1
    assert plan(*command, *offers(text)["Cheapest"][2])[0] == 0


@pytest.mark.parametrize("setting", ["minutes=60", "cluster.rollout_gpus_per_node=8"])
def test_a_budget_is_refused_if_sizes_cannot_be_compared(tmp_path, capsys, setting):
    assert run_cli("plan", *map(str, medical(tmp_path, QWEN3_8B)), setting, "--budget=9") == 2
    assert re.search(rf"--budget: .*{setting.partition('=')[0]}", capsys.readouterr().err)


def test_new_keeps_within_a_teachers_shorter_context(plan, tmp_path, capsys):
    mine = write_model_config(tmp_path / "mine", **QWEN3_8B)
    base = write_model_config(tmp_path / "base", **QWEN3_8B | {"max_position_embeddings": 2048})
    rows = tmp_path / "rows.jsonl"
    rows.write_text("\n".join(json.dumps({"question": f"a {n}"}) for n in range(200)))
    options = [f"--student={mine}", f"--general={base}", f"--domain-prompts={rows}", "--gpus=8"]
    assert run_cli("new", "camopd", *options) == 0
    (tmp_path / "new.yaml").write_text(capsys.readouterr().out)
    assert plan(tmp_path / "new.yaml")[0] == 0


def test_new_colocates_and_names_the_cheaper_run(plan, tmp_path, capsys):
    models = [write_model_config(tmp_path / name, **QWEN3_8B) for name in ("mine", "base")]
    rows = tmp_path / "rows.jsonl"
    rows.write_text("\n".join(json.dumps({"question": f"a {n}"}) for n in range(200)))
    options = [f"--student={models[0]}", f"--general={models[1]}", f"--domain-prompts={rows}"]
    assert run_cli("new", "camopd", *options, "--nodes=2", "--gpus=8", "--budget=1000") == 0
    text = capsys.readouterr().out
    assert yaml.safe_load(text)["rollout"]["placement"] == "colocated"
    assert "cluster.nodes=1" in offers(text)["Cheapest"][2]
    assert "Fastest within 1000 GPU-hours" in offers(text)
    (tmp_path / "new.yaml").write_text(text)
    check_offers(plan, [tmp_path / "new.yaml"], text)
