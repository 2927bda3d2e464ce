"""The quickstart's two programs on a tiny model, and its script with recorded commands."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.main import get_command

from megadistill.cli import app
from megadistill.resolve import resolve
from megadistill.verify.small_run import make_model, save_model
from tests.diagnosis.models import write_letter_model
from tools import quickstart_chat, quickstart_rows

ROOT = Path(__file__).parents[1]
RECORDER = """#!/bin/sh
echo "${0##*/} $*" >>commands
[ "$1" = train ] || exit 0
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
    packaged = read_rows(resolve("data", "packaged:medical_questions"))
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


@pytest.mark.integration
def test_the_script_runs_valid_commands_and_fine_tunes_only_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for file in map(Path, (".venv/bin/megadistill", ".venv/bin/python", "tools/setup_env.sh")):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(RECORDER)
        file.chmod(0o755)
    Path("configs").symlink_to(ROOT / "configs")
    script = shutil.copy(ROOT / "tools/quickstart.sh", "tools")
    for _ in range(2):
        environment = os.environ | {"MEGADISTILL_NO_SLURM": "1"}
        subprocess.run([script], env=environment, check=True)
    lines = [line.split() for line in Path("commands").read_text().splitlines()]
    assert all((ROOT / words[1]).is_file() for words in lines if words[0] == "python")
    chat = next(" ".join(words) for words in lines if "tools/quickstart_chat.py" in words)
    assert "runs/quickstart_heldout.jsonl Base model=HuggingFaceTB/" in chat
    calls = [words[1:] for words in lines if words[0] == "megadistill"]
    first_run = ["download", "train", "recover", "train", "status"]
    assert [name for name, *_ in calls[:7]] == [*first_run, "download", "recover"]
    commands = get_command(app).commands
    for name, *arguments in calls:
        commands[name].make_context(name, arguments)  # This rejects an unknown flag.
