"""Real trainers on two nodes of the test site resume bitwise after the faults of a real cluster."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from megadistill.commands.verify.small_run import WORDS, losses, make_model, save_model
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import read_attempts
from tests.e2e.faults import same_weights
from tests.e2e.local_slurm import ROOT
from tests.e2e.realistic_site import (
    WARNING_S,
    Site,
    first_node_cut_off,
    preempt,
    reach_time_limit,
    realistic_site,
    restore_time_limit,
    wait_for,
)

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.megatron,
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.timeout(2400),
]
STEPS = 20


@pytest.fixture(scope="module")
def site():
    with realistic_site() as started:
        save_model(make_model(num_hidden_layers=2), started.home / "model")
        rows = [{"prompt": " ".join(WORDS[n : n + 5]), "answer": WORDS[n + 9]} for n in range(90)]
        (started.home / "rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        started.give(started.home)
        yield started


@dataclass(frozen=True)
class Training:
    """A run of two data-parallel trainers, which saves only when it is stopped."""

    site: Site
    launcher: str
    in_image: bool = False
    runs: str = "runs"

    @property
    def folder(self) -> Path:
        """The working directory, with the config and the signals of `PacedSft`."""
        return self.site.home / f"{self.launcher}-{self.in_image}-{self.runs}"

    @property
    def run(self) -> RunDir:
        return RunDir(self.site.home / self.runs / self.folder.name)

    def write_config(self, **cluster):
        home = self.site.home
        paced = {"run": str(self.run.path), "signals": str(self.folder)}
        tree = {
            "name": self.run.path.name,
            "runs_dir": str(self.run.path.parent),
            "steps": STEPS,
            "device": "cpu",
            "precision": "fp32",
            "student": {"path": str(home / "model")},
            "algorithm": {
                "kind": "custom",
                "import_path": "tests.e2e.paced_training:PacedSft",
                "kwargs": paced,
                "pool": "all",
            },
            "data": {
                "pools": {"all": {"sources": [{"kind": "file", "path": f"{home}/rows.jsonl"}]}}
            },
            "batch": {"size": 4, "micro_batch_tokens": 64},
            "optimizer": {"lr": 1e-3},
            "parallel": {"dp": 2},
            "checkpoint": {"every": STEPS},
            "log": {"wandb": "off"},
            "cluster": {"nodes": 2, "time_minutes": 120, "signal_seconds": WARNING_S, **cluster},
        }
        self.folder.mkdir(exist_ok=True)
        (self.folder / "run.yaml").write_text(yaml.safe_dump(tree))
        self.site.give(self.folder)

    def submit(self, *, requeue=True):
        """Submit the run. Without `requeue`, it continues as the manual says for such sites."""
        partition = "main" if requeue else "no-requeue"
        if self.launcher == "submitit":
            container = self.site.container if self.in_image else None
            self.write_config(partition=partition, requeue=requeue, container=container)
            command = (sys.executable, "-m", "megadistill", "submit", "run.yaml")
            self.site.run(*command, cwd=self.folder)
            return
        self.write_config()
        variables = [f"MEGADISTILL_PYTHON={sys.executable}"]
        if self.in_image:
            binds = ",".join(self.site.container["mounts"])
            apptainer = f"apptainer exec --bind={binds} {self.site.image}"
            variables += [f"MEGADISTILL_CONTAINER={apptainer}", f"SBATCH_SIGNAL=B:USR1@{WARNING_S}"]
        options = ["--nodes=2", f"--partition={partition}"]
        if not requeue:
            options += ["--no-requeue", "--dependency=singleton"]
        command = ("env", *variables, "sbatch", *options, ROOT / "slurm/camopd_medical.sh")
        for _ in range(1 if requeue else 2):
            self.site.run(*command, "run.yaml", cwd=self.folder)

    def wait_for_attempt(self, attempt):
        """Wait until the attempt has trained, and return its job."""
        wait_for(self.site, (self.folder / f"waiting-{attempt}").exists)
        (job,) = self.site.queue("%A", "--states=RUNNING")
        return job

    def finish(self):
        (self.folder / "release").touch()
        wait_for(self.site, lambda: self.run.read_progress().done and not self.site.queue("%A"))

    def assert_equal(self, other):
        assert [step for step, *_ in losses(self.run)] == list(range(1, STEPS + 1))
        assert losses(self.run) == losses(other)
        assert same_weights(self.run, other)


@pytest.fixture(scope="module")
def undisturbed(site):
    training = Training(site, "sbatch", runs="undisturbed")
    training.submit()
    training.finish()
    return training.run


@pytest.fixture(autouse=True)
def _empty_queue(site):
    yield
    site.run("scancel", "--me")
    wait_for(site, lambda: not site.queue("%A"))


@pytest.mark.parametrize(
    "setup",
    [
        pytest.param({"launcher": "sbatch"}, id="sbatch-bare"),
        pytest.param({"launcher": "sbatch", "in_image": True}, id="sbatch-apptainer"),
        pytest.param({"launcher": "submitit"}, id="submitit-bare"),
        pytest.param({"launcher": "submitit", "in_image": True}, id="submitit-apptainer"),
        pytest.param({"launcher": "submitit", "runs": "cached"}, id="caching-mount"),
    ],
)
def test_a_run_survives_every_fault_and_resumes_bitwise(site, undisturbed, setup):
    training = Training(site, **setup)
    training.submit(requeue=False)
    first = training.wait_for_attempt(0)
    reach_time_limit(site, first)
    successor = training.wait_for_attempt(1)
    assert successor != first
    site.run("scancel", successor)
    wait_for(site, lambda: not site.queue("%A"))

    training.submit()
    job = training.wait_for_attempt(2)
    reach_time_limit(site, job)
    restore_time_limit(site, job)
    training.wait_for_attempt(3)
    preempt(site)
    training.wait_for_attempt(4)
    with first_node_cut_off(site, job):
        training.wait_for_attempt(5)
        training.finish()

    training.assert_equal(undisturbed)
    assert site.history(job) == ["REQUEUED", "REQUEUED", "NODE_FAIL", "COMPLETED"]
    attempts = read_attempts(training.run)
    assert [attempt.status for attempt in attempts] == [*4 * ["stopped"], "interrupted", "done"]
    assert all("SIGUSR1" in attempts[number].message for number in (0, 2))
