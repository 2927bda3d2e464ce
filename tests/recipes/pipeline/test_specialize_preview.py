"""`specialize --dry-run` prints the plan, and neither trains nor writes."""

import re

import pytest

from megadistill.recipes.pipeline.mixture.composition import SPECIALIZATION
from tests.migrations.support import run_cli
from tests.recipes.pipeline.simulation import LARGE, make_inputs


@pytest.fixture
def command(tmp_path, bpe_tokenizer):
    inputs = make_inputs(tmp_path, bpe_tokenizer, LARGE)
    return (
        f"specialize {inputs['base']} --data {inputs['domain']['source']['path']} --nodes 1 "
        f"--gpus 8 --output {tmp_path / 'out'} --dry-run cluster.gpu_type=h100"
    )


def test_a_dry_run_shows_the_runs_the_rows_and_the_costs(command, tmp_path, capsys):
    assert run_cli(f"{command} --system-prompt Label. steps=7") == 0
    text = capsys.readouterr().out
    assert re.findall(r"`(\w+)` trains all weights for 7 steps", text) == ["conversations"]
    seen, epochs = re.search(r"sees (\d+) domain rows \((\S+) epochs", text).groups()
    assert int(seen) == 7 * SPECIALIZATION.domain_rows
    rows = int(re.search(r"has (\S+) training", text)[1].replace(",", ""))
    assert float(epochs) == pytest.approx(int(seen) / rows, abs=0.01)
    assert re.search(r"system: 'Label.'\n  user: 'question \d+'\n  assistant: 'label_\d'", text)
    assert re.search(r"(?s)sample and measure .*train conversations .*total .*disk, at most", text)
    assert not (tmp_path / "out").exists()


def test_a_dry_run_follows_the_method_and_warns_of_a_short_budget(command, capsys):
    assert run_cli(f"{command} --method sft --minutes 1 steps=90") == 0
    text = capsys.readouterr().out
    assert not re.search("RAFT|fitt|mixture", text)
    assert re.search("--minutes 1 will be exceeded.*steps=90", text)


def test_a_dry_run_names_the_fuser_the_judge_and_wandb(command, capsys):
    base = command.split()[1]
    fuser = "fuser.base_url=http://127.0.0.1/v1 fuser.model=strong"
    options = f"--rewriter {base} --judge {base} --wandb offline --metric token_f1 {fuser}"
    assert run_cli(f"{command} {options}") == 0
    text = capsys.readouterr().out
    assert f"fused by strong, and scored by {base}." in text
    assert re.search("Weights & Biases.*offline", text)


def test_a_dry_run_rejects_rows_without_answers(command, tmp_path, bpe_tokenizer, capsys):
    make_inputs(tmp_path, bpe_tokenizer, LARGE, answers=False)
    assert run_cli(command) == 2
    assert "have no answer" in capsys.readouterr().err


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
def test_an_option_that_cannot_work_is_rejected(command, capsys, options, message):
    assert run_cli(f"{command} {options}") == 2
    assert re.search(message, capsys.readouterr().err)
