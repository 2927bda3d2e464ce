"""Other libraries' warnings are told apart from the rest of a log file."""

import subprocess
import sys

import pytest

from megadistill.common.utils.logs import without_library_warnings


@pytest.mark.parametrize(
    "warning",
    [
        "[W1231 14:29:45.150850904 utils.cpp:68] Warning: NUMA binding: Using MEMBIND policy",
        "[rank0]:W0102 03:04:05.678000 91 torch/distributed/run.py:774] Setting OMP_NUM_THREADS",
        "[W104 13:12:46.796079672 utils.cpp:68] Warning: NUMA binding: Using MEMBIND policy",
        "(MainProcess pid=91) WARNING 01-02 03:04:05 [cpu.py:12] Casting to float32",
        "[transformers] `torch_dtype` is deprecated!",
        "/venv/site-packages/torch/cuda/__init__.py:63: FutureWarning: Old.\n  import pynvml",
    ],
)
def test_a_warning_in_a_librarys_own_format_is_removed(warning):
    assert without_library_warnings(f"step 1\n{warning}\nstep 2\n") == "step 1\nstep 2\n"


def test_errors_tracebacks_and_our_own_warnings_stay():
    text = (
        "[rank0]:[E102 03:04:05.678 ProcessGroupNCCL.cpp:616] Watchdog caught a timeout\n"
        '  File "/venv/site-packages/torch/optim/adam.py", line 3, in step\n'
        "/venv/site-packages/megadistill/types.py:3: DeprecationWarning: Old.\n"
        "2026-01-02 03:04:05,678 Warning: the domain is getting worse\n"
    )
    assert without_library_warnings(text) == text


@pytest.mark.integration
def test_a_logged_warning_of_a_library_is_in_the_file_but_is_not_shown():
    program = """
from logging import getLogger
from megadistill.common.utils.logs import start_log
start_log()
getLogger("vllm.triton_utils").warning("Disabling Triton.\\nInstall it.")
getLogger("vllm.engine").error("crashed")
getLogger("megadistill.data").warning("ours")
getLogger("my_rewards").warning("theirs")
"""
    log = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr
    assert "Disabling Triton." in log
    shown = without_library_warnings(log).splitlines()
    assert [line.split()[-1] for line in shown] == ["crashed", "ours", "theirs"]
