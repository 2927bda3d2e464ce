"""`specialize --dry-run` prints the configs, and neither trains nor writes."""

import re

import pytest

from megadistill.config import RefineConfig, parse
from tests.recipes.pipeline.simulation import Simulation

H100S = ("--nodes=1", "--gpus=8", "cluster.gpu_type=h100")


def test_a_dry_run_shows_the_run_the_rows_and_the_costs(large, dry_run):
    configs, text = dry_run(large.specialize, *H100S, "--system-prompt=Label.", "steps=7")
    assert list(configs["campaign"]["stages"]) == ["rows", "conversations", "evaluate"]
    assert (configs["conversations"]["steps"], configs["rows"]["contexts"]) == (7, 7)
    assert "GPU memory per trainer rank" in text
    assert re.search(r"system: 'Label.'\n  user: 'question \d+'\n  assistant: 'label_\d'", text)
    assert not large.output.exists()


def test_a_dry_run_names_the_fuser_the_judge_and_wandb(simulated, dry_run):
    base = simulated.inputs / "base"
    fuser = ("fuser.base_url=http://127.0.0.1/v1", "fuser.model=strong")
    words = ("--rewriter", base, "--judge", base, "--wandb=offline", "--metric=token_f1", *fuser)
    configs, _ = dry_run(simulated.specialize, *words)
    config = parse(RefineConfig, configs["refine"])
    (judge,) = (config.models[name] for name in config.fusion.judges)
    assert config.models[config.fusion.model].model == "strong"
    assert (judge.path, judge.thinking, config.rewrite.model) == (str(base), False, str(base))
    assert configs["raft"]["log"]["wandb"] == "offline"


def test_a_served_fuser_and_its_judge_must_fit_on_one_node(simulated, large, dry_run, capsys):
    models = [str(large.inputs / name) for name in ("base", "specialist")]
    words = ["--fuser", models[0], "--judge", models[1], "--metric=token_f1", "--nodes=1"]
    words += ["--rewriter", simulated.inputs / "base", "cluster.gpu_memory_gb=24"]
    assert simulated.specialize(*words, "--gpus=2", "--dry-run") == 2
    assert re.search(r"--gpus: found 2, .* need 4", capsys.readouterr().err)
    config = parse(RefineConfig, dry_run(simulated.specialize, *words, "--gpus=4")[0]["refine"])
    used = [config.models[name] for name in (config.fusion.model, *config.fusion.judges)]
    assert [(one.path, one.engine.tp) for one in used] == [(path, 2) for path in models]


@pytest.mark.parametrize("words", [[], ["--dry-run"]])
def test_rows_without_answers_are_rejected_before_any_work(tmp_path, capsys, words):
    simulation = Simulation.of(tmp_path, [{"prompt": f"question {n}"} for n in range(60)])
    assert simulation.specialize(*words) == 2
    assert re.search(r"--data.*domain\.jsonl.*domain\.source\.answer", capsys.readouterr().err)
    assert not simulation.output.exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--fp8 current cluster.gpu_type=a100", "--fp8: .*a100"),
        ("--fuser ./missing", "--fuser: found './missing'"),
        ("--judge org/critic", "judges: .*--fuser"),
        ("--fuser org/large --judge org/a --judge org/a", "judges: .*twice"),
        ("--fuser org/large --method sft", "fuser: found 'org/large'"),
        ("fuser.base_url=http://127.0.0.1/v1", r"fuser\.model"),
        ("fuser.base_url=http://127.0.0.1/v1 fuser.model=m", "--fuser: .*Exact match"),
    ],
)
def test_an_option_that_cannot_work_is_rejected(large, capsys, options, message):
    assert large.specialize(*H100S, "--dry-run", *options.split()) == 2
    assert re.search(message, capsys.readouterr().err)
