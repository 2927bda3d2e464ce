"""The properties of the test site, and the checks on it that need no real trainer."""

import os
import subprocess
import sys

import pytest

from megadistill.launch.rundir import RunDir
from tests.e2e.local_slurm import LOCAL_CLUSTER, ROOT, free_port_range, wait_until
from tests.e2e.realistic_site import USER, preempt, realistic_site, wait_for
from tests.launch.configs import write_config
from tests.launch.test_submit import make_command

pytestmark = [pytest.mark.slurm, pytest.mark.extended]
ON_TWO_NODES = ("srun", "--nodes=2", "--nodelist=node[1-2]")


@pytest.fixture(scope="module")
def site():
    with realistic_site() as started:
        yield started


def test_jobs_run_as_an_ordinary_user_on_nodes_with_their_own_names_and_networks(site):
    script = "echo $(hostname) $(id -un) $(readlink /proc/self/ns/net)"
    lines = sorted(site.run(*ON_TWO_NODES, "sh", "-c", script).splitlines())
    hosts, users, networks = zip(*map(str.split, lines), strict=True)
    assert hosts == ("node1", "node2")
    assert users == (USER, USER)
    assert len({*networks, os.readlink("/proc/self/ns/net")}) == 3  # noqa: PTH115


def test_accounting_knows_a_job_that_the_controller_has_forgotten(site):
    assert int(site.run("sinfo", "--version").split()[1].partition(".")[0]) >= 26
    job = site.run("sbatch", "--parsable", "--output=/dev/null", "--wrap=exit 3")
    wait_until(lambda: job not in site.queue("%A", "--states=all"), every_s=2)
    fields = "--format=User,Account,State,ExitCode"
    record = site.run("sacct", "--noheader", "--parsable2", "--allocations", fields, "-j", job)
    assert record == f"{USER}|lab|FAILED|3:0"


@pytest.mark.parametrize("prefix", [(), ("srun",)], ids=["login", "compute"])
def test_no_route_leads_out_of_the_site(site, prefix):
    routes = site.run(*prefix, "ip", "route").splitlines()
    expected = [["192.0.2.0/24", "dev", "ib0"], ["198.51.100.0/24", "dev", "eth0"]]
    assert [route.split()[:3] for route in routes] == expected
    assert all(
        line.startswith("fe80::/64") for line in site.run(*prefix, "ip", "-6", "route").splitlines()
    )


def test_only_one_interface_connects_the_nodes(site):
    script = """if True:
        import errno, socket
        for host in ("node2-ib", "node2", "login"):
            print(errno.errorcode[socket.socket().connect_ex((host, 9))])
    """
    errors = site.run("srun", "--nodelist=node1", sys.executable, "-c", script).split()
    assert errors == ["ECONNREFUSED", "EHOSTUNREACH", "ECONNREFUSED"]


def test_one_partition_refuses_jobs_that_may_be_requeued(site):
    with pytest.raises(AssertionError, match="does not allow --requeue"):
        site.run("sbatch", "--partition=no-requeue", "--requeue", "--wrap=true")


def test_a_node_remembers_that_a_file_in_the_cached_directory_was_missing(site):
    script = """
        test ! -e cached/new
        srun --nodes=1 --nodelist=node2 touch cached/new
        ls cached
        test -e cached/new || echo missing
    """
    job = ("--parsable", "--nodelist=node[1-2]", "--nodes=2", "--output=cached.log")
    site.run("sbatch", *job, f"--wrap={script}")
    wait_until(lambda: not site.queue("%A"), every_s=1)
    assert (site.home / "cached.log").read_text().split() == ["new", "missing"]


def test_the_image_is_mounted_with_fuse_and_has_no_slurm(site):
    script = """if True:
        import shutil, megadistill.launch.node_checks as checks
        print(checks.__file__, checks.has_fuse_image(), shutil.which("scontrol"))
    """
    apptainer = ("apptainer", "exec", f"--bind={','.join(site.mounts)}", site.image)
    output = site.run("srun", *apptainer, sys.executable, "-c", script)
    assert output == "/opt/megadistill/launch/node_checks.py True None"


def test_slurm_requeues_a_preempted_job_that_crashes_as_one_in_a_sif_file_may(site):
    script = "[ -z $SLURM_RESTART_COUNT ] || exit 0; srun sh -c 'touch started; sleep 600'; exit 1"
    job = site.run("sbatch", "--parsable", "--output=/dev/null", f"--wrap={script}")
    wait_for(site, (site.home / "started").exists)
    preempt(site)
    wait_for(site, lambda: not site.queue("%A"))
    wait_until(lambda: site.history(job)[-1] in ("COMPLETED", "FAILED", "PREEMPTED"), every_s=1)
    assert site.history(job)[1:] == ["COMPLETED"]


def test_fake_trainers_save_requeue_and_finish_in_the_cached_directory(site):
    folder = site.home / "cached" / "job"
    run = RunDir(folder / "runs" / "launch")
    (run.path / "parts").mkdir(parents=True)
    part = run.path / "parts" / "trainer-0"
    part.write_text("work 100000")
    python = sys.executable
    fake = f'[[ $4 == node ]] || exec {python} "$@"; exec {python} -um tests.launch.fake_node "$5"'
    make_command(site.home, "python", fake)
    config = write_config(folder, parallel={"dp": 2})
    site.give(folder)
    sbatch = ("sbatch", "--parsable", "--nodes=2", ROOT / "slurm/camopd_medical.sh", config)
    job = site.run("env", f"MEGADISTILL_PYTHON={site.home}/python", *sbatch)
    wait_for(site, run.log_file("trainer-1", 0).exists)
    site.run("scancel", "--signal=USR1", job)
    wait_for(site, lambda: site.queue("%T") != ["RUNNING"])
    steps = run.read_progress().step + 3
    part.write_text(f"work {steps}")
    wait_for(site, lambda: run.read_progress().done and not site.queue("%A"))
    assert "saved" in run.log_file("trainer-0", 0).read_text()
    assert (run.read_progress().step, run.num_attempts) == (steps, 2)
    wait_until(lambda: site.history(job)[-1] != "RUNNING", every_s=1)
    assert site.history(job) == ["REQUEUED", "COMPLETED"]


@pytest.mark.parametrize("slurm", ["host", "site"])
def test_the_simple_cluster_starts_on_cgroup_v2_without_systemd(site, slurm):
    """The site's login node also has a name that does not resolve to 127.0.0.1."""
    script = f"""
        mount -t cgroup2 -o ro none /sys/fs/cgroup
        export MEGADISTILL_SLURM={site.state}/{slurm} MEGADISTILL_SLURM_PORT={free_port_range()}
        trap '{LOCAL_CLUSTER} stop' EXIT
        {LOCAL_CLUSTER} start
        eval "$({LOCAL_CLUSTER} env)"
        sbatch --quiet --wait -N2 -w node3,node4 --output={site.state}/out --wrap='srun hostname'
        sort {site.state}/out
    """
    command = ["unshare", "--mount", "--cgroup", "bash", "-ec", script]
    if slurm == "site":
        assert site.control("admin", *command) == "node3\nnode4"
    else:
        assert subprocess.check_output(command, text=True) == "node3\nnode4\n"
