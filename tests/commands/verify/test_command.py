"""`megadistill verify` as a user runs it, on a machine without a GPU."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from megadistill.commands.verify.stages import STAGES
from tests.commands.verify.conftest import with_warm_vllm_cache

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow]


@pytest.mark.timeout(1800)
@pytest.mark.extended  # CI runs the same stages on an emulated GPU.
def test_every_stage_passes_or_says_what_it_needs(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "megadistill", "verify", "--device", "cpu"]
    done = subprocess.run(
        [*command, "--out", str(tmp_path)],
        capture_output=True,
        text=True,
        check=False,
        env=with_warm_vllm_cache(),
    )
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads((tmp_path / "verify.json").read_text())
    verdicts = {stage["stage"]: stage["verdict"] for stage in report["stages"]}
    assert verdicts.keys() == STAGES.keys()
    assert verdicts.pop("slurm") in ("pass", "skip")
    assert set(verdicts.values()) == {"pass"}
    assert "torch" in report["versions"]
    for_gpus = {
        stage["stage"]
        for stage in report["stages"]
        for finding in stage["findings"]
        if finding["found"] == "needs a GPU"
    }
    assert for_gpus >= STAGES.keys() - {"slurm"}
    assert "| skipped | needs a GPU |" in (tmp_path / "verify.md").read_text()
    assert report["rates"] == {}
    attachment = tmp_path / "bug-report.json"
    assert str(attachment) in done.stdout.splitlines()[-1]
    text = attachment.read_text()
    assert "served teacher: log-probs" in text
    assert text.count("read-only home directory") == len(STAGES) - 2
    assert [word for word in (str(tmp_path), sys.prefix, "127.0.0.1") if word in text] == []
