"""`megadistill convert fit`, its config file, its plan and its campaign stage."""

import json
import re
import signal
import subprocess
import sys

import pytest
import yaml

from megadistill.config import kind_of
from megadistill.recipes.fit import solver
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rounds import Round, RoundStart
from tests.commands.test_cli import run_cli
from tests.helpers.planted import assert_planted, plant
from tests.helpers.tiny import write_model, write_model_config
from tests.models.convert.conftest import assert_same, read_all
from tests.recipes.fit.chat_models import SMALL, questions, write_rows
from tests.recipes.fit.models import fine_tuned

QWEN3_8B = {
    "model_type": "qwen3",
    "num_hidden_layers": 36,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "intermediate_size": 12288,
    "vocab_size": 151936,
    "max_position_embeddings": 40960,
    "tie_word_embeddings": False,
}
KILLED_AFTER_A_BLOCK = """
import os, signal, sys
from megadistill.commands.cli import main
from megadistill.recipes.fit.solver import _SavedParts
_SavedParts.register = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
main(sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def _no_gpus(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


def write_config(chat, directory, **changes):
    domain = {"kind": "file", "path": str(chat.domain)}
    tree = {
        "specialists": [{"path": str(chat.specialist), "domain": domain}],
        "base": str(chat.base),
        "target": str(directory / "fit"),
        **SMALL,
    }
    (directory / "fit.yaml").write_text(yaml.safe_dump(tree | changes))
    return str(directory / "fit.yaml")


@pytest.mark.usefixtures("asked")
def test_options_and_a_config_file_give_the_same_model(chat, tmp_path, capsys):
    options = ["--rounds", "1", "--general-weight", "0.5", "--system-prompt", "word1 word2"]
    assert run_cli("convert", "fit", *chat.arguments(tmp_path / "options"), *options) == 0
    assert capsys.readouterr().out == f"{tmp_path / 'options'}\n"
    config = write_config(chat, tmp_path, rounds=1, system_prompts=["word1 word2"])
    assert kind_of(config) == "fit"
    assert run_cli("config", "check", config, "--models") == 0
    assert run_cli("convert", "fit", config, "general_weight=0.5") == 0
    assert_same(read_all(tmp_path / "fit"), read_all(tmp_path / "options"))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("S --base B --domain D", "TARGET: missing"),
        ("S fit --domain D", "--base: missing"),
        ("S fit --base B", "--domain: found 0 file.* 1 specialist"),
        ("S S fit --base B --domain D", "--domain: found 1 file.* 2 specialist"),
        ("S fit --base B --domain none.jsonl", "none.jsonl"),
        ("S fit --base B --domain empty.jsonl", "empty.jsonl: .*no rows"),
        ("S fit --base B --domain broken.jsonl", r"broken.jsonl.*\b2\b"),
        ("S fit --base B --domain fields.jsonl", "fields.jsonl.*domain.prompt=FIELD"),
        ("S fit --base B --domain long.jsonl", "long.jsonl: .*no usable rows.* 1 because"),
        ("S fit --base B --domain D --general fields.jsonl", "general.prompt=FIELD"),
        ("S fit --base B --domain D --general D --general-weight 0", "general_weight: found 0"),
        ("S fit --base B --domain D --general-weight -1", "general_weight: .*-1"),
        ("S fit --base B --domain D --general-weight nan", "general_weight: .*NaN"),
        ("S fit --base B --domain D --rounds 0", "rounds: .*0"),
        ("S fit --base B --domain D --gpus 64", "gpus: found 64"),
        ("S fit --base B --domain D --hardware h100", "--hardware"),
        ("S fit --base B --domain D tokenz=5", "tokenz"),
        ("S fit --base ./none --domain D", "base: .*none"),
        ("S fit --base ./other --domain D", "other/tokenizer.json"),
        ("fit.yaml --domain D", "--domain: .*fit.yaml"),
        ("fit.yaml specialists[0].path=S", r"specialists\[0\]"),
    ],
)
def test_bad_input_gets_a_message_and_writes_nothing(
    chat, tmp_path, monkeypatch, capsys, words, message
):
    monkeypatch.chdir(tmp_path)
    write_config(chat, tmp_path)
    write_model(tmp_path / "other")
    (tmp_path / "empty.jsonl").touch()
    (tmp_path / "broken.jsonl").write_text(
        '{"prompt": "word1"}\n{"prompt": \n{"prompt": "word2"}\n'
    )
    write_rows(tmp_path / "fields.jsonl", [{"a": "word1", "b": "word2"}])
    write_rows(tmp_path / "long.jsonl", [{"prompt": "word1 " * 600}])
    before = sorted(tmp_path.iterdir())
    paths = {"S": chat.specialist, "B": chat.base, "D": chat.domain}
    assert run_cli("convert", "fit", *(str(paths.get(word, word)) for word in words.split())) == 2
    assert re.search(message, capsys.readouterr().err, re.DOTALL)
    assert sorted(tmp_path.iterdir()) == before


def test_the_plan_fits_an_8b_model_on_one_24_gb_gpu_with_any_number_of_tokens(
    chat, tmp_path, capsys
):
    config = write_config(chat, tmp_path, base=str(write_model_config(tmp_path / "8b", **QWEN3_8B)))
    plans = []
    for tokens in (10_000, 1_000_000):
        assert run_cli("plan", config, f"tokens={tokens}", "--hardware", "rtx4090") == 0
        plans.append(capsys.readouterr().out)
    assert all("8.19B" in plan and "It fits in 22.4 GiB per GPU" in plan for plan in plans)
    few, many = (dict(re.findall(r"^  (.+?)  +(\S+)$", plan, re.MULTILINE)) for plan in plans)
    assert few["each GPU, fitting"] == many["each GPU, fitting"]
    assert float(few["host memory"]) < float(many["host memory"]) <= 32
    assert float(few["scratch space"]) == 0 < float(many["scratch space"])
    assert few["total"] < many["total"]
    options = ["--tokens", "1000000", "--dry-run", "--hardware", "rtx4090"]
    assert run_cli("convert", "fit", config, *options) == 0
    assert capsys.readouterr().out == plans[1]
    assert not (tmp_path / "fit").exists()


def test_the_default_tokens_on_gpus_grow_only_while_they_need_no_scratch_space(
    chat, tmp_path, capsys, monkeypatch
):
    base = str(write_model_config(tmp_path / "8b", **QWEN3_8B))
    config = write_config(chat, tmp_path, base=base, tokens=None)
    plans = {}
    for gib in (1, 64, 1024):
        monkeypatch.setenv("MEGADISTILL_FIT_MEMORY_GIB", str(gib))
        assert run_cli("plan", config, "--hardware", "h100") == 0
        text = capsys.readouterr().out
        tokens = int(re.search(r"reads ([\d,]+) tokens", text)[1].replace(",", ""))
        plans[gib] = (tokens, float(re.search(r"scratch space +(\S+)", text)[1]) > 0)
    assert plans[1] == (10 * QWEN3_8B["intermediate_size"], True)
    assert plans[1][0] < plans[64][0] < plans[1024][0] == 100 * QWEN3_8B["intermediate_size"]
    assert not plans[64][1]


def test_the_plan_says_when_a_model_is_too_large(chat, tmp_path, capsys):
    large = write_model_config(tmp_path / "large", **QWEN3_8B | {"num_hidden_layers": 72})
    config = write_config(chat, tmp_path, base=str(large))
    assert run_cli("plan", config, "--hardware", "rtx4090") == 1
    assert re.search("Does not fit: .* 2 of these GPUs", capsys.readouterr().out)


@pytest.mark.integration
def test_a_campaign_stage_fits_again_when_its_input_changes(chat, tmp_path):
    """Two specialists without general rows need no engine."""
    second = fine_tuned(chat.base, tmp_path / "second", seed=2)
    rows = write_rows(tmp_path / "rows.jsonl", questions(24))
    specialists = [
        {"path": str(path), "domain": {"kind": "file", "path": str(file)}}
        for path, file in ((chat.specialist, chat.domain), (second, rows))
    ]
    config = write_config(chat, tmp_path, specialists=specialists, general_weight=0, rounds=1)
    stage = {"command": "convert", "config": config, "args": ["fit"], "inputs": [str(rows)]}
    campaign = {"name": "merging", "runs_dir": str(tmp_path / "runs"), "stages": {"fit": stage}}
    (tmp_path / "campaign.yaml").write_text(yaml.safe_dump(campaign))
    submit = ["campaign", "submit", str(tmp_path / "campaign.yaml"), "--local"]
    assert run_cli("config", "check", str(tmp_path / "campaign.yaml")) == 0
    assert run_cli(*submit) == 0
    assert "| specialist 2 | 24 |" in (tmp_path / "fit/README.md").read_text()
    plant(tmp_path / "fit", "notes.txt")
    write_rows(rows, questions(20))
    assert run_cli(*submit) == 0
    assert "| specialist 2 | 20 |" in (tmp_path / "fit/README.md").read_text()
    assert_planted(tmp_path / "fit.kept-1", "notes.txt")


@pytest.mark.vllm
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_command_samples_with_vllm_and_resumes_after_sigkill(chat, tmp_path, monkeypatch):
    target = tmp_path / "out/fit"
    words = ["convert", "fit", *chat.arguments(target), "--rounds", "1", "--general-weight", "1"]
    command = [sys.executable, "-c", KILLED_AFTER_A_BLOCK, *words]
    killed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    (work,) = target.parent.glob(".fit.fit/*/")
    (sampled,) = work.glob("answers/shards/*/output/answers.json")
    prompts, calibration = (
        Calibration.read(work / f"{n}.json") for n in ("prompts", "calibration")
    )
    lengths = [len(ids) for _, ids in json.loads(sampled.read_text())["answers"]]
    assert len(lengths) == len(prompts.teachers[-1].unanswered)
    assert max(lengths) == SMALL["answer_tokens"]
    whole = tmp_path / "whole"
    Round(start=RoundStart(calibration), general_weight=1, target=whole, work=tmp_path / "w").run(
        Ranks()
    )
    solved = []
    save = solver._Solver._save
    monkeypatch.setattr(solver._Solver, "_save", lambda *a: (save(*a), solved.append(a[1])))
    assert run_cli(*words) == 0
    assert solved == [1]
    assert_same(read_all(target), read_all(whole))
    assert list(target.parent.iterdir()) == [target]
