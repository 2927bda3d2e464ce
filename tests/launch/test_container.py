"""Container support in job scripts: cache directories and relayed requests to Slurm."""

import subprocess
import sys
from pathlib import Path

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.launch.container import COMPILER_CACHES
from megadistill.launch.node_checks import DEFAULT_CACHES, has_fuse_image, unwritable_caches
from megadistill.launch.runtime.compile_caches import NODE_CACHES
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
    shared = {name: part for name, part in COMPILER_CACHES.items() if name not in NODE_CACHES}
    script = 'source "$1"; shift; options=(); share_caches; printenv "$@"'
    command = ["bash", "-c", script, "job", ENV_SCRIPT, *shared]
    paths = subprocess.check_output(command, text=True)
    for (name, directory), path in zip(shared.items(), paths.splitlines(), strict=True):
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


@pytest.mark.integration
def test_an_image_below_an_overlay_is_recognized_by_its_fuse_server():
    assert not has_fuse_image()
    command = ["/usr/bin/squashfuse_ll", "-c", "echo; read _", "/var/apptainer/mnt/session/rootfs"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    check = "from megadistill.launch.node_checks import has_fuse_image; print(has_fuse_image())"
    with subprocess.Popen(command, executable="sh", **pipes) as server:
        server.stdout.readline()
        assert subprocess.check_output([sys.executable, "-c", check], text=True) == "True\n"


@pytest.mark.integration
def test_a_job_script_runs_its_tasks_in_the_container_command_and_relays_the_warning(tmp_path):
    wait = 'kill -USR1 "$SCRIPT"; until [[ -s $MEGADISTILL_WARNING ]]; do sleep 0.05; done'
    make_command(tmp_path, "srun", f'{wait}; while [[ $1 == --* ]]; do shift; done; exec "$@"')
    make_command(tmp_path, "apptainer", 'echo "$1 $2 on $MEGADISTILL_HOSTS"; exec "${@:3}"')
    make_command(tmp_path, "python", 'echo "$3 $4"; exit 75')
    make_command(tmp_path, "scontrol", "echo node1; echo node2")
    job = {
        "PATH": f"{tmp_path}:/usr/bin:/bin",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NODELIST": "node[1-2]",
        "SLURM_SUBMIT_DIR": tmp_path,
        "MEGADISTILL_PROJECT": ENV_SCRIPT.parents[1],
        "MEGADISTILL_PYTHON": "python",
        "MEGADISTILL_CONTAINER": "apptainer exec image.sif",
    }
    script = ENV_SCRIPT.with_name("camopd_medical.sh")
    command = ["bash", "-c", f"export SCRIPT=$$; exec bash {script}"]
    done = subprocess.run(command, env=job, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (
        75,
        "exec image.sif on node1,node2\nmegadistill node\n",
    )
    assert not list(tmp_path.glob(".warning-*"))


@pytest.mark.integration
def test_a_job_script_says_so_if_slurm_refuses_its_containers_request_to_requeue(tmp_path):
    make_command(tmp_path, "srun", 'touch "$MEGADISTILL_REQUEUE"; exit 75')
    make_command(tmp_path, "scontrol", "[[ $1 != requeue ]]")
    make_command(tmp_path, "squeue", "echo RUNNING 10:00")
    job = {"PATH": f"{tmp_path}:/usr/bin:/bin", "SLURM_JOB_ID": "7", "SLURM_SUBMIT_DIR": tmp_path}
    command = ["bash", "-ec", f"source {ENV_SCRIPT}; run_in_container srun"]
    done = subprocess.run(command, env=job, capture_output=True, text=True, check=False)
    assert done.returncode == 75
    assert "not requeue job 7" in done.stdout
