"""Container support in job scripts: cache directories and relayed requests to Slurm."""

import subprocess
from pathlib import Path

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.launch.container import COMPILER_CACHES
from megadistill.launch.node_checks import DEFAULT_CACHES, unwritable_caches
from megadistill.launch.sbatch_options import setup_lines
from tests.launch.test_submit import make_command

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


@pytest.mark.integration
@pytest.mark.parametrize("launcher", ["submitit", "job script"])
@pytest.mark.parametrize("asks", [True, False])
def test_only_a_request_of_this_start_requeues_the_job_even_after_sigterm(tmp_path, launcher, asks):
    for stale in ("requeue-7", ".requeue-7"):
        (tmp_path / stale).touch()
    request = 'kill -TERM "$SCRIPT"; touch "$MEGADISTILL_REQUEUE"'
    make_command(tmp_path, "srun", f"{request if asks else ':'}; exit 75")
    make_command(tmp_path, "scontrol", 'echo "$@"')
    make_command(tmp_path, "squeue", "echo RUNNING 10:00")
    cluster = ClusterConfig(container={"kind": "pyxis", "image": "image"})
    lines = {
        "submitit": [*setup_lines(cluster, tmp_path), "srun"],
        "job script": [f"source {ENV_SCRIPT}", "run_in_container srun"],
    }[launcher]
    job = {"PATH": f"{tmp_path}:/usr/bin:/bin", "SLURM_JOB_ID": "7", "SLURM_SUBMIT_DIR": tmp_path}
    command = ["bash", "-c", "\n".join(["export SCRIPT=$$", *lines])]
    done = subprocess.run(command, env=job, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (75, "requeue 7\n" if asks else "")
