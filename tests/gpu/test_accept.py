"""The jobs of `python -m tools.accept`, and verify's timed runs, on one emulated GPU."""

import json
import subprocess
import sys

import pytest

from megadistill.commands.verify.results import MODEL_RATES
from tests.gpu.conftest import emulated_gpus
from tools.accept.jobs import FEATURES

pytestmark = [
    pytest.mark.cold,
    pytest.mark.emulated,
    pytest.mark.extended,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]


def run_job(name, directory, *options):
    command = [sys.executable, "-m", "tools.accept", "--only", name, "--out", str(directory)]
    with emulated_gpus(directory / "gpus", 1, ["tests.gpu.small_accept"]):
        subprocess.run([*command, *options], check=False)
    return json.loads((directory / "summary.json").read_text())["jobs"][name]


@pytest.mark.parametrize("name", ["quickstart", "environment", "speed", *FEATURES])
def test_a_job_passes(name, tmp_path):
    if name in ("quickstart", "precision"):
        from tools.accept.smollm import base_model

        try:
            base_model()
        except ValueError as error:
            pytest.skip(str(error))
    job = run_job(name, tmp_path)
    assert job["status"] in ("passed", "warning"), job


def test_the_speed_stage_measures_the_rates_of_the_planner(tmp_path):
    values = {
        one["check"]: one["value"] for one in run_job("speed", tmp_path, "--full")["findings"]
    }
    assert all(values[check] > 0 for check in MODEL_RATES)
