"""The repository keeps the data file that stored runs read from it."""

import hashlib
from pathlib import Path

import pytest

from megadistill.launch.rundir import RunDir

ROOT = Path(__file__).parents[2]
RUN = ROOT / "tests/evaluate/report/recorded/miniature_raft/raft-original-s1"
SHA256 = "65bc711e800966bec82c978cd31f1a39752fdc11278ad748c9100291038890fb"


@pytest.mark.skipif(not (ROOT / "results").exists(), reason="a distribution has no results")
def test_a_stored_raft_run_finds_its_refined_answers_unchanged(monkeypatch):
    monkeypatch.chdir(ROOT)
    pools = RunDir(RUN).look_at_config().data.pools
    (source,) = pools["refined"].sources
    assert hashlib.sha256((ROOT / source.path).read_bytes()).hexdigest() == SHA256


def test_a_file_that_is_still_at_its_stored_path_is_read_from_there(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = Path("docs/studies/miniature_raft/refined.jsonl")
    file.parent.mkdir(parents=True)
    file.touch()
    (source,) = RunDir(RUN).look_at_config().data.pools["refined"].sources
    assert source.path == str(file)
