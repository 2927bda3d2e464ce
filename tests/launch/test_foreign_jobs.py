"""`cluster`'s site settings under `sbatch slurm/*.sh` and in a user's own job, with real bash."""

import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.launch.foreign_jobs import PREPARED, prepare_task
from megadistill.launch.slurm import batch_executor
from tests.launch.configs import write_config
from tests.launch.test_container import ENV_SCRIPT
from tests.launch.test_submit import make_command

pytestmark = pytest.mark.integration

SRUN = """printf "%s\\n" "$@" >"$RECORDS/arguments"
while [[ $1 != bash ]]; do shift; done
exec "${@:1:4}" env -0 >"$RECORDS/task\""""
"""Starts one task, with `env` in place of Python."""
SITE = {
    "modules": ["cuda"],
    "scratch": "$RECORDS/scratch",
    "environment": {
        "NCCL_SOCKET_IFNAME": "ib0",
        "PYTHONPATH": "/opt/tools:$PYTHONPATH",
        "CACHE": "$TMPDIR/$LOADED",
        "HF_TOKEN": "$MY_LOGIN",
    },
    "setup": ["echo once >>$RECORDS/setup", "export FROM_SETUP=$NCCL_SOCKET_IFNAME", "unset OLD"],
}


@pytest.fixture
def job(tmp_path, monkeypatch):
    """The variables of a job on one node, whose Slurm commands are stand-ins."""
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "raft-7.log").touch()
    make_command(tmp_path, "srun", SRUN)
    make_command(tmp_path, "scontrol", f'echo "   StdOut={tmp_path}/raft-7.log"')
    return {
        "PATH": f"{tmp_path}:/usr/bin:/bin",
        "HOME": str(tmp_path),
        "BASH_FUNC_module%%": "() { export LOADED=$2; }",
        "PYTHONPATH": str(ENV_SCRIPT.parents[1]),
        "RECORDS": str(tmp_path),
        "MY_LOGIN": "made-up-login",
        "OLD": "1",
        "MEGADISTILL_PROJECT": str(ENV_SCRIPT.parents[1]),
        "MEGADISTILL_PYTHON": sys.executable,
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NAME": "raft",
        "SLURM_JOB_NUM_NODES": "1",
        "SLURM_JOB_NODELIST": "node1",
        "SLURM_SUBMIT_DIR": str(tmp_path),
    }


def run_script(launcher, cluster, job):
    """Run a job's script, and return the variables of its task."""
    folder = Path(job["RECORDS"])
    if launcher == "sbatch":
        command = [ENV_SCRIPT.with_name("raft.sh"), write_config(folder, cluster=cluster)]
    else:
        executor = batch_executor("job", ClusterConfig(**cluster), folder)
        executor.folder.mkdir(parents=True)
        command = ["-c", executor.script()]
    subprocess.run(["bash", *command], env=job, cwd=folder, check=True, umask=0o022)
    return dict(entry.split("=", 1) for entry in (folder / "task").read_text().split("\0")[:-1])


def prepared(cluster, job, nodes=1):
    with mock.patch.dict(os.environ, job, clear=True):
        prepare_task(ClusterConfig(**cluster), nodes)
        return dict(os.environ)


@pytest.mark.parametrize("launcher", ["submit", "sbatch", "own job"])
def test_every_launcher_gives_its_tasks_the_same_settings(launcher, job, tmp_path):
    task = prepared(SITE, job) if launcher == "own job" else run_script(launcher, SITE, job)
    if launcher == "sbatch":  # Its tasks must not apply the settings again.
        task = prepared(SITE, task)
        assert stat.S_IMODE((tmp_path / "raft-7.yaml").stat().st_mode) == 0o600
    expected = {
        "NCCL_SOCKET_IFNAME": "ib0",
        "PYTHONPATH": f"/opt/tools:{job['PYTHONPATH']}",
        "TMPDIR": f"{tmp_path}/scratch/megadistill-7",
        "CACHE": f"{tmp_path}/scratch/megadistill-7/cuda",
        "HF_TOKEN": "made-up-login",
        "FROM_SETUP": "ib0",
        "OLD": None,
        PREPARED: None,
    }
    assert {name: task.get(name) for name in expected} == expected
    assert Path(task["TMPDIR"]).is_dir()
    assert (tmp_path / "setup").read_text() == "once\n"
    written = [file for file in tmp_path.rglob("*") if file.is_file() and file.name != "task"]
    assert not [file for file in written if b"made-up-login" in file.read_bytes()]


def test_an_sbatch_script_starts_the_configs_container(job, tmp_path):
    container = {"kind": "pyxis", "image": "/images/a.sqsh", "python": "/opt/python"}
    task = run_script("sbatch", {"container": container}, job)
    arguments = (tmp_path / "arguments").read_text().splitlines()
    assert arguments.index("--container-image=/images/a.sqsh") < arguments.index("/opt/python")
    assert {"MEGADISTILL_HOSTS", "MEGADISTILL_REQUEUE", "MEGADISTILL_WARNING"} <= task.keys()


@pytest.mark.parametrize(
    ("cluster", "variables", "nodes"),
    [
        ({"container": {"kind": "pyxis", "image": "image"}}, {}, 1),
        ({"setup": ["true"]}, {}, 2),
        ({"setup": ["true"]}, {"MEGADISTILL_HOSTS": "node1"}, 1),
        ({"modules": ["cuda"]}, {"MEGADISTILL_HOSTS": "node1"}, 1),
    ],
)
def test_a_task_refuses_what_only_a_job_script_can_apply(cluster, variables, nodes, job):
    with pytest.raises(ValueError, match=rf"cluster\.{next(iter(cluster))}:"):
        prepared(cluster, job | variables, nodes)


def test_a_task_stops_if_its_scratch_directory_needs_an_undefined_variable(job, capfd):
    with pytest.raises(ValueError, match="scratch"):
        prepared({"scratch": "$NO_SUCH/a"}, job)
    assert "NO_SUCH" in capfd.readouterr().err


def test_a_tasks_own_checks_find_the_modules_of_its_python_path(job):
    prepared({"environment": {"PYTHONPATH": "/opt/tools"}}, job)
    assert sys.path[0] == "/opt/tools"
