"""The test site of `slurm/local_cluster.sh site`, its Apptainer image, and faults for its jobs."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pytest

from tests.e2e.local_slurm import LOCAL_CLUSTER, PATIENCE_S, ROOT, wait_until
from tests.forking.proxy import ADDRESS

USER = "researcher"
WARNING_S = 900
"""The jobs' time between Slurm's warning and their limit."""
IMAGE_PROGRAMS = ("bash", "sh", "env", "uname", "lscpu")


@dataclass(frozen=True)
class Site:
    """A running site. Its home directory has the same path inside and outside."""

    state: Path

    @property
    def home(self) -> Path:
        return self.state / "home"

    def control(self, *words: object, cwd: Path = ROOT) -> str:
        environment = os.environ | {
            "MEGADISTILL_SITE": str(self.state),
            "MEGADISTILL_CACHE": str(self.home / "cache"),
            "PYTHONPATH": f"{ROOT}/tests/site:{ROOT}",
        }
        # The site's user has neither this user's models nor access to the fork server.
        for name in (ADDRESS, "HF_HOME", "HF_HUB_CACHE", "HF_HUB_OFFLINE"):
            environment.pop(name, None)
        done = subprocess.run(
            [LOCAL_CLUSTER, "site", *map(str, words)],
            capture_output=True,
            text=True,
            env=environment,
            cwd=cwd,
            timeout=PATIENCE_S,
            check=False,
        )
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def run(self, *command: object, cwd: Path | None = None) -> str:
        """Run a command on the login node, as the site's user."""
        return self.control("run", *command, cwd=cwd or self.home)

    def give(self, folder: Path) -> None:
        """Hand the files that the test has written to the site's user."""
        self.control("admin", "chown", "-R", f"{USER}:", folder)

    def queue(self, field: str, *options: str) -> list[str]:
        return self.run("squeue", "--noheader", f"--format={field}", *options).split()

    def history(self, job: str) -> list[str]:
        """Return the state in which accounting has recorded each start of a job."""
        options = ("--noheader", "--parsable2", "--allocations", "--duplicates", "--format=State")
        return self.run("sacct", *options, f"--jobs={job}").splitlines()

    @cached_property
    def image(self) -> Path:
        """A SIF file with Python and megadistill, but without Slurm's commands.

        The libraries are in `mounts`, since packing them would take minutes.
        """
        tree = self.home / "tree"
        for name in ("megadistill", "tests"):
            shutil.copytree(ROOT / name, tree / "opt" / name)
        for name in ("usr/bin", "etc", ".singularity.d/env"):
            (tree / name).mkdir(parents=True)
        for name in ("bin", "lib", "lib64"):
            (tree / name).symlink_to(f"usr/{name}")
        for name in ("passwd", "group"):
            (tree / "etc" / name).touch()
        python = Path(sys.executable).resolve()
        for program in (*map(shutil.which, IMAGE_PROGRAMS), python):
            shutil.copy(program, tree / "usr" / "bin")
        for name in {"python", "python3"} - {python.name}:
            (tree / "usr" / "bin" / name).symlink_to(python.name)
        settings = tree / ".singularity.d" / "env" / "90-environment.sh"
        settings.write_text("export PYTHONPATH=/opt/tests/site:/opt\n")
        self.give(tree)
        self.run("apptainer", "build", "image.sif", tree)
        return self.home / "image.sif"

    @property
    def mounts(self) -> list[str]:
        return sorted({"/usr/lib", "/usr/lib64", sys.prefix, sys.base_prefix} - {"/usr"})

    @property
    def container(self) -> dict[str, object]:
        """The `cluster.container` section for the image."""
        return {
            "kind": "apptainer",
            "image": str(self.image),
            "mounts": [*self.mounts, str(self.home)],
            "python": sys.executable,
        }


@contextmanager
def realistic_site() -> Iterator[Site]:
    if os.getuid() != 0 or not Path("/usr/share/keyrings/debian-archive-keyring.gpg").exists():
        pytest.skip("the test site needs root on a Debian host")
    for path in (ROOT, Path(sys.prefix), Path(sys.executable).resolve()):
        if not all(parent.stat().st_mode & 0o001 for parent in path.parents):
            pytest.skip(f"the test site's user cannot read {path}")
    site = Site(Path(tempfile.mkdtemp(prefix="megadistill-site-")))
    try:
        site.control("start")
        yield site
    finally:
        site.control("stop")
        shutil.rmtree(site.state)


def wait_for(site: Site, happened: Callable[[], bool], patience_s: float = PATIENCE_S) -> None:
    """Wait for an event. If the queue empties first, fail with the end of the jobs' logs."""

    def tails() -> str:
        files = [*site.home.rglob("*.log"), *site.home.rglob("*_log.out")]
        newest = sorted(files, key=lambda file: file.stat().st_mtime)[-5:]
        return "\n".join(f"{file}:\n{file.read_text(errors='replace')[-2500:]}" for file in newest)

    wait_until(lambda: happened() or not site.queue("%A"), tails, patience_s, every_s=2)
    assert happened(), tails()


def reach_time_limit(site: Site, job: str) -> None:
    """Shorten the job, so that Slurm sends its warning at its next check of the time limits."""
    site.run("scontrol", "update", f"JobId={job}", f"TimeLimit={WARNING_S // 60}")


def restore_time_limit(site: Site, job: str) -> None:
    """Undo `reach_time_limit`, as soon as Slurm has requeued the job."""
    wait_until(lambda: site.queue("%T", f"--jobs={job}") != ["RUNNING"], every_s=1)
    site.control("admin", "scontrol", "update", f"JobId={job}", "TimeLimit=120")


def preempt(site: Site) -> None:
    urgent = ("--partition=high", "--nodes=3", "--exclusive", "--output=/dev/null")
    site.run("sbatch", *urgent, "--wrap=true")


@contextmanager
def first_node_cut_off(site: Site, job: str) -> Iterator[None]:
    """Disconnect the job's first node. Its processes live on, and keep their files and locks."""
    (host,) = site.queue("%B", f"--jobs={job}")
    number = host.removeprefix("node")
    site.control("cut", number)
    try:
        yield
    finally:
        site.control("connect", number)
