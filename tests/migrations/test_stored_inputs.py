"""The repository keeps the data file that stored runs read from it."""

import hashlib
from pathlib import Path

import pytest

from megadistill.launch.rundir import RunDir

ROOT = Path(__file__).parents[2]
RUN = ROOT / "tests/report/recorded/miniature_raft/raft-original-s1"
SHA256 = "65bc711e800966bec82c978cd31f1a39752fdc11278ad748c9100291038890fb"


@pytest.mark.skipif(not (ROOT / "results").exists(), reason="a distribution has no results")
def test_a_stored_raft_run_finds_its_refined_answers_unchanged():
    pools = RunDir(RUN).look_at_config().data.pools
    (source,) = pools["refined"].sources
    assert hashlib.sha256((ROOT / source.path).read_bytes()).hexdigest() == SHA256
