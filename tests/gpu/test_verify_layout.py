"""The checks of `verify` that need two GPUs: those of the medical job's layout."""

import subprocess
import sys

import pytest

from megadistill.commands.verify import loop
from megadistill.commands.verify.small_run import write_run
from megadistill.commands.verify.stages import read_findings
from tests.gpu.conftest import emulated_gpus

pytestmark = [
    pytest.mark.emulated,
    pytest.mark.extended,
    pytest.mark.megatron,
    pytest.mark.vllm,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

LAST_PLACEMENT = """
import sys
from megadistill.common.utils.own_process import run_alone
from megadistill.commands.verify import engines, stages

placements = engines.placements
engines.placements = lambda context: placements(context)[-1:]
run_alone(lambda: stages.main(stages.STAGES["engines"].function, sys.argv[1], "cuda", "quick"))
"""


def test_an_engine_on_all_gpus_gets_its_weights_and_frees_its_memory(tmp_path):
    with emulated_gpus(tmp_path / "gpus", 2, ["tests.gpu.small_verify"]):
        subprocess.run([sys.executable, "-c", LAST_PLACEMENT, tmp_path], check=True)
    verdicts = {finding.check: finding.verdict for finding in read_findings(tmp_path)}
    assert "fail" not in verdicts.values(), verdicts
    for check in (
        "log-probs after weight sync via CUDA IPC and NCCL",
        "sleep (discard): memory freed",
    ):
        assert verdicts[f"colocated, tp 2: {check}"] == "pass"


def test_the_run_in_fp8_learns_and_resumes(tmp_path):
    loop.make_teachers(tmp_path)
    sections = loop.gpu_runs(2, fp8=True)["colocated-fp8_blockwise"]
    file = write_run(tmp_path, "fp8", steps=loop.QUICK_STEPS, checkpoint={"every": 2}, **sections)
    with emulated_gpus(tmp_path / "gpus", 2, ["tests.gpu.small_verify"]):
        verdicts = {finding.check: finding.verdict for finding in loop.run_once(file, "fp8")}
    assert "fail" not in verdicts.values(), verdicts
    assert verdicts["fp8: resumed"] == verdicts["fp8: final / initial held-out KL"] == "pass"
