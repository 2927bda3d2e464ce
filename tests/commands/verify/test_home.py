"""Stages run with a home directory that not even root can write to."""

import os
import sys
from pathlib import Path

import pytest

from megadistill.commands.verify.home import read_only_home
from megadistill.commands.verify.stages import STAGES, Runner
from megadistill.launch.container import COMPILER_CACHES


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    for name in (*COMPILER_CACHES, "HF_HOME", "MEGADISTILL_CACHE"):
        monkeypatch.delenv(name, raising=False)
    return home


def test_the_caches_stay_in_the_real_home_or_where_the_user_put_them(tmp_path, home, monkeypatch):
    monkeypatch.setenv("TRITON_CACHE_DIR", "~/mine")
    variables = read_only_home(tmp_path)
    assert not os.access(variables["HOME"], os.W_OK)
    assert variables["TRITON_CACHE_DIR"] == str(home / "mine")
    assert variables["HF_HOME"] == str(home / ".cache/huggingface")
    assert all(Path(variables[name]).is_relative_to(home) for name in COMPILER_CACHES)


def test_a_home_that_cannot_be_written_is_tested_as_it_is(tmp_path, home):
    home.rmdir()
    assert read_only_home(tmp_path) == {}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("cache", "verdict"),
    [("os.environ['TILELANG_CACHE_DIR']", "pass"), ("os.path.expanduser('~/.new/cache')", "warn")],
)
def test_only_a_cache_that_is_not_redirected_gives_a_warning(cache, verdict, tmp_path, monkeypatch):
    stage = tmp_path / "stage"
    stage.write_text(f"#!{sys.executable} -S\nimport os\nos.makedirs({cache})\n")
    stage.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(stage))
    (finding,) = (
        Runner(device="cpu", quick=True, out=tmp_path / "out").run(STAGES["layers"]).findings
    )
    assert (finding.check, finding.verdict) == ("read-only home directory", verdict)
    assert ("/.new" in finding.found) == (verdict == "warn")
