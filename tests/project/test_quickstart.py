"""The quickstart's programs on tiny models, and its scripts with recorded commands."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.main import get_command

from megadistill.commands.cli import app
from megadistill.commands.verify.small_run import make_model, save_model
from megadistill.common.locate import locate
from tests.recipes.diagnose.models import write_letter_model
from tools import quickstart_chat, quickstart_compare, quickstart_rows

ROOT = Path(__file__).parents[2]
RECORDER = """#!/bin/sh
echo "${0##*/} $*" >>commands
[ "$1" != convert ] || { mkdir -p "$4" && touch "$4/config.json"; }
[ "$1" = train ] || exit 0
[ "$2" != "$FAILING" ] || exit 1
run=runs/$(sed -n 's/^name: //p' "$2")
mkdir -p "$run/export"
touch "$run/export/config.json" "$run/config.yaml"
"""


def read_rows(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def test_the_two_files_divide_the_questions_and_are_never_overwritten(tmp_path):
    config = ROOT / "configs/embedded/quickstart_specialist.yaml"
    model = save_model(make_model(), tmp_path / "model")

    def write(name, *flags):
        quickstart_rows.main([str(config), str(tmp_path / name), f"student.path={model}", *flags])
        return {(row["prompt"], row["answer"]) for row in read_rows(tmp_path / name)}

    train = write("train.jsonl")
    heldout = write("heldout.jsonl", "--heldout")
    packaged = read_rows(locate("data", "packaged:medical_questions"))
    assert train ^ heldout == {(row["question"], row["topic"]) for row in packaged}
    assert 0 < len(heldout) < len(train)
    with pytest.raises(SystemExit):
        write("train.jsonl", "--heldout")
    assert write("train.jsonl") == train


def test_each_model_answers_the_first_heldout_questions_among_other_requests(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(quickstart_chat, "MAX_TOKENS", 3)
    first, second = (write_letter_model(tmp_path / letter, letter) for letter in "ab")
    heldout = tmp_path / "heldout.jsonl"
    rows = [json.dumps({"prompt": f"Question {n}?", "answer": f"label_{n}"}) for n in range(3)]
    heldout.write_text("\n".join(rows))
    quickstart_chat.main([str(heldout), f"Before={first}", f"After={second}"])
    before, after = capsys.readouterr().out.split("\nAfter\n")
    for output, answer in ((before, "aaa"), (after, "bbb")):
        assert output.count(f"Model: {answer} …") == 5
        assert re.findall(r"Question (\d).*\n.*\n.*label_(\d)", output) == [("0", "0"), ("1", "1")]
    heldout.write_text(rows[0])
    for file in (heldout, tmp_path / "missing.jsonl"):
        with pytest.raises(SystemExit):
            quickstart_chat.main([str(file), f"Before={first}"])
        assert file.name in capsys.readouterr().err


def test_the_comparison_shows_the_first_prompts_and_scores_each_models_own_answers(
    tmp_path, monkeypatch, capsys
):
    for name in ("DOMAIN_TOKENS", "GENERAL_TOKENS", "ITEMS_PER_PROBE"):
        monkeypatch.setattr(quickstart_compare, name, 3)
    rows = [{"prompt": f"Question {n}?", "terms": ["bbb", "ccc" if n else "bbb"]} for n in range(4)]
    (test := tmp_path / "test.jsonl").write_text("\n".join(map(json.dumps, rows)))
    monkeypatch.setattr(quickstart_compare, "DOMAIN_TEST", str(test))
    base, specialist, result = (write_letter_model(tmp_path / letter, letter) for letter in "dbc")
    teachers = [f"teachers.general.path={base}", f"teachers.domain.path={specialist}"]
    quickstart_compare.main([str(ROOT / "configs/quickstart/camopd.yaml"), str(result), *teachers])
    output = capsys.readouterr().out
    assert re.findall(r"Question (\d)", output) == ["0", "1"]
    assert len(re.findall(r"ddd ….*bbb ….*ccc …", output)) == 5
    assert re.search(r"Medical: .* 4 .* 0% +62% +38%", output)
    assert re.search(r"General: 9 .* 0% +0% +0%", output)


@pytest.fixture
def quickstart(tmp_path, monkeypatch):
    """Runs the script in a clone whose commands are only recorded, and checks their syntax."""
    monkeypatch.chdir(tmp_path)
    for file in map(Path, (".venv/bin/megadistill", ".venv/bin/python", "tools/setup_env.sh")):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(RECORDER)
        file.chmod(0o755)
    Path("configs").symlink_to(ROOT / "configs")
    for script in ROOT.glob("tools/quickstart*.sh"):
        shutil.copy(script, "tools")
    commands = get_command(app).commands

    def run(*arguments, code=0, **variables):
        Path("commands").write_text("")
        environment = os.environ | {"MEGADISTILL_NO_SLURM": "1"} | variables
        done = subprocess.run(["tools/quickstart.sh", *arguments], env=environment, check=False)
        assert done.returncode == code
        lines = [line.split() for line in Path("commands").read_text().splitlines()]
        assert all((ROOT / words[1]).is_file() for words in lines if words[0] == "python")
        for name, *words in (words[1:] for words in lines if words[0] == "megadistill"):
            commands[name].make_context(name, words)  # This rejects an unknown flag.
        return [Path(words[1]).stem for words in lines if len(words) > 1]

    return run


@pytest.mark.integration
def test_the_script_resumes_and_repeats_no_finished_step(quickstart):
    failing = "configs/quickstart/camopd.yaml"
    assert quickstart(code=1, FAILING=failing) == ["download", "train", "train"]
    assert quickstart() == ["download", "train", "convert", "quickstart_compare"]
    assert quickstart() == ["download", "quickstart_compare"]
    assert quickstart("--recovre", code=2) == []


@pytest.mark.integration
def test_the_gpu_job_has_its_own_runs_and_installs_the_gpu_packages_if_needed(quickstart):
    quickstart()
    steps = ["download", "train", "train", "convert", "quickstart_compare"]
    assert quickstart("--gpu", PATH="/usr/bin:/bin") == ["--gpu", *steps]
    assert Path("runs/quickstart_gpu_model/config.json").exists()


@pytest.mark.integration
def test_a_flag_selects_the_demonstration_of_recover(quickstart):
    steps = ["quickstart_rows", "quickstart_rows", "recover", "quickstart_chat"]
    assert quickstart("--recover") == ["download", "train", *steps]
    assert quickstart("--recover") == ["download", *steps]
