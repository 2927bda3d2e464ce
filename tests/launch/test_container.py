"""In a container, no library needs the home directory for its cache."""

import subprocess
from pathlib import Path

import pytest

from megadistill.launch.container import COMPILER_CACHES
from megadistill.launch.node_checks import DEFAULT_CACHES, unwritable_caches

ENV_SCRIPT = Path(__file__).parents[2] / "slurm" / "env.sh"


@pytest.mark.integration
def test_job_scripts_redirect_every_cache_that_submit_does(tmp_path, monkeypatch):
    (tmp_path / "home").touch()  # Not even root can create a directory in a file.
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in (*DEFAULT_CACHES, *COMPILER_CACHES):
        monkeypatch.delenv(name, raising=False)
    assert f"TILELANG_CACHE_DIR={tmp_path}/home/.tilelang/cache" in unwritable_caches()

    for name in ("HF_HOME", "MEGADISTILL_CACHE"):
        monkeypatch.setenv(name, str(tmp_path))
    script = 'source "$1"; shift; options=(); share_caches; printenv "$@"'
    command = ["bash", "-c", script, "job", ENV_SCRIPT, *COMPILER_CACHES]
    paths = subprocess.check_output(command, text=True)
    for (name, directory), path in zip(COMPILER_CACHES.items(), paths.splitlines(), strict=True):
        assert Path(path) == tmp_path / "container" / directory
        monkeypatch.setenv(name, path)
    assert not unwritable_caches()
