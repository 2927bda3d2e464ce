"""The trainer as a process: what its end says, and what it leaves unsaid."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from megadistill.common.utils.logs import without_library_warnings
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.final_errors import is_final
from tests.helpers.tiny import make_config, make_tokenizer, sft_tree, write_model_config

pytestmark = [pytest.mark.integration, pytest.mark.cold]


def test_a_user_error_prints_one_line_and_saves_the_traceback_to_a_file(tmp_path: Path) -> None:
    student = tmp_path / "student"
    tokenizer = make_tokenizer(["a b c"])
    tokenizer.chat_template = None
    tokenizer.save_pretrained(student)
    write_model_config(student)
    run = RunDir(tmp_path / "run")
    run.create(make_config(sft_tree(student={"path": str(student)})))
    done = subprocess.run(
        [sys.executable, "-m", "megadistill.trainer", str(run.path)],
        env={**os.environ, "MEGADISTILL_ATTEMPT": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 2
    assert done.stdout == ""
    (line,) = without_library_warnings(done.stderr).splitlines()
    assert line.startswith(f"megadistill: student.path: {student} ")
    assert "chat template" in line
    traceback = (run.path / "logs" / "trainer-0.0.traceback").read_text()
    assert "common_tokenizer" in traceback
    assert is_final(run.log_file("trainer-0", 0))
