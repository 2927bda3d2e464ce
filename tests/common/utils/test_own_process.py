"""A command that skips the interpreter's teardown still ends as any other program does."""

import subprocess
import sys

import pytest

SCRIPT = """
import atexit, sys, types
from megadistill.common.utils.own_process import run_alone

class Witness:
    def __del__(self):
        sys.stderr.write("torn down")

def main():
    global log, witness
    sys.modules["torch"] = types.ModuleType("torch")
    witness = Witness()
    log = open(sys.argv[1], "w")
    log.write("never closed")
    atexit.register(print, "handler ran")
    exec(sys.argv[2])

run_alone(main)
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("ending", "code"),
    [("pass", 0), ("sys.exit()", 0), ("sys.exit(75)", 75), ("sys.exit('no')", 1), ("1 / 0", 1)],
)
def test_exit_codes_handlers_and_buffered_output_survive(tmp_path, ending, code):
    command = [sys.executable, "-c", SCRIPT, str(tmp_path / "log"), ending]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == code
    assert done.stdout == "handler ran\n"
    assert (tmp_path / "log").read_text() == "never closed"
    assert ("ZeroDivisionError" in done.stderr) == (ending == "1 / 0")
    assert "torn down" not in done.stderr
