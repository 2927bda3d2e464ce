"""`recover` as a campaign: its stages, its verdict, and what a rerun repeats."""

import json
import re
import shutil

import pytest
import yaml

from megadistill import Outcome
from megadistill.config import kind_of, read_tree
from tests.recipes.pipeline.simulation import PROSE, WEIGHTS, Simulation, label, last_request
from tests.recipes.pipeline.written_runs import trainer_pools

pytestmark = pytest.mark.integration
STAGES = ["rows", "conversations", "evaluate"]


def chats(file):
    return [json.loads(line)["messages"] for line in file.read_text().splitlines()]


def is_returned(root, model):
    return (root / "model" / WEIGHTS).read_bytes() == (root / model / WEIGHTS).read_bytes()


@pytest.fixture(scope="module")
def default(inputs, tmp_path_factory):
    simulation = Simulation(inputs, tmp_path_factory.mktemp("default") / "out")
    assert simulation.recover("probes=5") == 0
    assert simulation.started == STAGES
    return simulation


def test_the_trained_model_is_returned_and_compared_with_its_parents(default):
    outcome = Outcome.read(default.output)
    assert (outcome.passed, outcome.returned, outcome.is_complete) == (True, "recovered", True)
    assert is_returned(default.output, "runs/conversations/export")
    scores = {key: one.value for key, one in outcome.metrics["domain"].figures.items()}
    assert scores == {"base": 0, "specialist": 1, "recovered": 1}
    full = {key: one.value for key, one in outcome.metrics["general_full"].figures.items()}
    assert full == {"base": 1, "specialist": 0, "recovered": 1}
    assert outcome.headlines["general_kl_regained"].figure.value == pytest.approx(0.9)
    assert outcome.verdict.startswith("The model meets its limits.")
    assert [one.name for one in outcome.candidates] == list(outcome.models)
    assert outcome.abilities["refusal"].has_prompts


def test_the_specialist_trains_on_references_and_on_the_base_models_answers(default):
    config = default.runs["conversations"]
    assert config.student.path == str(default.inputs / "specialist")
    assert [one.path for one in config.teachers.values()] == [str(default.inputs / "base")]
    losses = {name: one.fixed.loss.kind for name, one in config.algorithm.branches.items()}
    assert losses == {"domain": "cross_entropy", "general": "forward_kl"}
    assert len(trainer_pools(config)["domain"].train) == 4 * 16
    domain, general, test = (
        chats(default.output / "data" / f"{name}.jsonl") for name in ("domain", "general", "test")
    )
    assert all(chat[-1]["content"] == label(chat[-2]["content"]) for chat in domain)
    assert all(PROSE.startswith(chat[-1]["content"]) for chat in general)
    asked = {chat[0]["content"] for chat in test}
    assert asked.isdisjoint(turn["content"] for chat in domain + general for turn in chat)


def test_every_stage_is_an_ordinary_command_with_a_config(default, capsys):
    configs = default.output / "configs"
    assert {file.stem: kind_of(file) for file in configs.iterdir()} == {
        "campaign": "campaign",
        "rows": "mixture",
        "conversations": "run",
        "benchmarks": "eval",
        "evaluate": "recipe_eval",
    }
    assert default.run("config", "check", *configs.iterdir()) == 0
    assert default.run("campaign", configs / "campaign.yaml", "--local") == 0
    assert default.started == []
    assert default.run("eval", "recipe", configs / "evaluate.yaml") == 0
    assert default.engines == []
    capsys.readouterr()
    assert default.run("status", default.output) == 0
    assert re.findall(r"(?m)^(\w+) .* done ", capsys.readouterr().out) == STAGES
    assert default.run("report", default.output) == 0
    assert Outcome.read(default.output).summary in capsys.readouterr().out


def test_finished_work_is_only_read_even_without_its_runs(default, tmp_path):
    assert default.recover("probes=5") == 0
    assert default.started == []
    shutil.copytree(default.output, tmp_path / "copy", ignore=shutil.ignore_patterns("runs"))
    assert default.run("recover", tmp_path / "copy") == 0
    assert default.run("report", tmp_path / "copy") == 0
    assert Outcome.read(tmp_path / "copy").model_dir == tmp_path / "copy" / "model"


def test_a_result_is_not_replaced_because_its_run_was_deleted(simulated, capsys):
    assert simulated.recover() == 0
    shutil.rmtree(simulated.output / "runs")
    assert simulated.recover("--max-domain-drop=0.5") == 2
    assert "was deleted" in capsys.readouterr().err
    assert (simulated.recover(), simulated.started) == (0, [])
    assert simulated.run("report", simulated.output) == 0


def test_a_deleted_fit_is_made_again(simulated):
    assert simulated.recover("--method=fit", "steps=null") == 0
    shutil.rmtree(simulated.output / "models")
    assert simulated.recover("--method=fit", "steps=null", "--max-domain-drop=0.5") == 0
    assert simulated.started == ["fit", "evaluate"]


def test_an_edited_split_keeps_its_test_rows_out_of_training(simulated):
    simulated.recover_until("rows")
    file = simulated.output / "configs" / "rows.yaml"
    tree = read_tree(file)
    tree["domain"]["heldout_fraction"] = 0.4
    file.write_text(yaml.safe_dump(tree))
    simulated.recover_until("conversations")
    train = simulated.output / "data" / "domain_train.jsonl"
    rows = train.read_text()
    assert len(rows.splitlines()) < 280
    assert simulated.recover() == 0
    assert train.read_text() == rows


def test_the_dry_run_prints_the_configs_that_the_work_gets(default, capsys):
    capsys.readouterr()
    assert default.recover("probes=5", "--dry-run") == 0
    text, _, plan = capsys.readouterr().out.partition("The plan of the run `conversations`:")
    printed = dict(re.findall(r"(?s)--- # (\S+)\n(.*?)(?=--- # |\Z)", text))
    assert sorted(printed) == sorted(map(str, (default.output / "configs").iterdir()))
    for file, config in printed.items():
        assert yaml.safe_load(config) == read_tree(file)
    assert "2 trainer(s)" in plan
    assert "Metric: Exact match" in plan


def test_the_limit_decides_only_the_verdict_and_the_exit_code(simulated, capsys):
    def forgets_a_third(prompt):
        right = label(prompt)
        return PROSE if right is None else "label_6" if right < "label_2" else right

    simulated.replies["trained"] = forgets_a_third
    assert simulated.recover() == 1
    outcome = Outcome.read(simulated.output)
    assert not outcome.passed
    assert outcome.verdict.startswith("The model fails. Its domain score is")
    assert is_returned(simulated.output, "runs/conversations/export")
    assert "(failed)" in capsys.readouterr().out
    assert "<h1>Failed" in outcome.report.read_text()
    assert "The model fails" in (outcome.model_dir / "README.md").read_text()

    for limit, code in (("0.5", 0), ("0.03", 1)):
        assert simulated.recover("--max-domain-drop", limit) == code
        assert (simulated.started, simulated.engines) == (["evaluate"], [])


@pytest.mark.parametrize(
    ("replies", "kls", "reason"),
    [
        ({"trained": lambda prompt: label(prompt) or "label_0"}, {}, "full answers"),
        ({}, {"trained": 1.0}, "general KL"),
        (
            {"specialist": lambda prompt: label(prompt) or PROSE},
            {"specialist": 0.001},
            "keep using",
        ),
        ({"specialist": lambda _: "wrong"}, {}, "The specialist scores 0"),
        (
            {
                "trained": lambda p: (
                    (p.count(last_request(p)) == 1 and len(p) < 45 and label(p)) or PROSE
                )
            },
            {},
            "in conversations",
        ),
    ],
    ids=["labels", "unchanged", "nothing lost", "broken specialist", "only first turns"],
)
def test_a_model_that_clearly_fails_is_no_success(simulated, replies, kls, reason):
    simulated.replies, simulated.kls = replies, kls
    assert simulated.recover() == 1
    outcome = Outcome.read(simulated.output)
    assert outcome.verdict.startswith("The model fails.")
    assert reason in outcome.verdict
    assert (outcome.model_dir / WEIGHTS).exists()


def test_a_rerun_continues_after_a_failed_stage_and_keeps_edits(simulated, capsys):
    simulated.failing = ("rows",)
    assert simulated.recover("--minutes=5") == 2
    assert f"megadistill recover {simulated.output}" in capsys.readouterr().err
    file = simulated.output / "configs" / "conversations.yaml"
    file.write_text(file.read_text().replace("decay: linear", "decay: cosine  # mine"))

    simulated.failing = ("evaluate",)
    assert simulated.recover("--minutes=5") == 2
    assert simulated.started == STAGES
    assert "runs/conversations/export" in capsys.readouterr().err

    simulated.failing = ()
    assert simulated.run("recover", simulated.output) == 0
    assert simulated.started == ["evaluate"]
    config = simulated.runs["conversations"]
    assert (config.optimizer.decay, config.minutes) == ("cosine", 5)

    assert simulated.recover("--minutes=2") == 2
    assert "cannot be lowered" in capsys.readouterr().err
    assert simulated.recover("--minutes=9") == 0
    assert read_tree(file)["minutes"] == 9
    assert "# mine" in file.read_text()
    assert "rows" not in simulated.started


def test_an_edited_run_is_trained_again_only_once_its_directory_is_deleted(simulated, capsys):
    assert simulated.recover() == 0
    file = simulated.output / "configs" / "conversations.yaml"
    file.write_text(file.read_text().replace("decay: linear", "decay: cosine"))
    with simulated.active(), pytest.MonkeyPatch.context() as patch:
        patch.setattr("megadistill.launch.rundir.RunDir.num_attempts", 1)
        assert simulated.recover() == 2
    assert "delete that directory" in capsys.readouterr().err
    shutil.rmtree(simulated.output / "runs" / "conversations")
    assert simulated.recover() == 0
    assert simulated.started == STAGES[1:]
    assert simulated.runs["conversations"].optimizer.decay == "cosine"


@pytest.mark.parametrize(
    ("words", "stages", "models", "returned"),
    [
        (["--method=fit", "steps=null"], ["rows", "fit", "evaluate"], [], "models/fit"),
        (["start=0.5"], ["rows", "average", *STAGES[1:]], ["average"], "runs/conversations/export"),
        (["--method=camopd"], STAGES, [], "runs/conversations/export"),
        (
            ["--adapter-rank=8"],
            [*STAGES[:2], "adapter", "evaluate"],
            ["adapter"],
            "runs/conversations/export",
        ),
    ],
    ids=["fit", "average", "camopd", "adapter"],
)
def test_each_method_has_its_stages_and_models(simulated, words, stages, models, returned):
    assert simulated.recover(*words) == 0
    outcome = Outcome.read(simulated.output)
    assert simulated.started == stages
    assert set(outcome.models) == {"base", "specialist", "recovered", *models}
    assert is_returned(simulated.output, returned)
    for config in simulated.runs.values():
        assert trainer_pools(config).keys() == {"domain", "general"}
        assert config.student.path.endswith("average" if "average" in models else "specialist")
        assert config.algorithm.kind == ("camopd" if "--method=camopd" in words else "mopd")
    if "adapter" in models:
        (fit,) = simulated.fits
        assert (fit.returns_specialist, fit.adapter_rank) == (True, 8)
        assert fit.specialists[0].path == str(simulated.output / returned)
        assert (outcome.adapter_dir / "README.md").read_text() == "Rank 8"
