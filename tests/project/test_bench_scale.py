"""The scale benchmark still fits the training loop that it measures."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.megatron
@pytest.mark.integration
def test_the_quick_form_trains_on_whole_batches_with_real_and_synthetic_peers(tmp_path):
    command = [sys.executable, "-m", "tools.bench", "scale", "--quick", "--output", tmp_path]
    subprocess.run(command, cwd=ROOT, check=True, timeout=300)
    results = json.loads((tmp_path / "scale.json").read_text())
    assert {result["peers"] for result in results} == {"real", "synthetic"}
    for result in results:
        expected_tokens = result["responses"] * result["mean_tokens"]
        assert result["response_tokens"] == pytest.approx(expected_tokens, rel=0.15)
        assert (result["selected_fraction"] < 1) == (result["loss"] == "sampled")
        first, other = result["ranks"]
        assert first["rank"] == 0 < other["rank"]
        assert min(first["host_s"], other["host_s"], first["peak_mib"], other["merge_s"]) > 0
