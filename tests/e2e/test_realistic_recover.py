"""`megadistill recover` on two nodes of the test site, bare and in Apptainer, with faults."""

import json
import sys

import pytest

from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.e2e.realistic_site import (
    WARNING_S,
    preempt,
    realistic_site,
    wait_for,
)
from tests.e2e.test_recover_slurm import STEPS, assert_both_skills, write_inputs

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.slow,
    pytest.mark.extended,
]
MEGADISTILL = (sys.executable, "-m", "megadistill")
SETTINGS = (
    *("--nodes=2", "--gpus=0", "probes=0", *STEPS, "ifeval=0", "cluster.cpus_per_node=2"),
    *("cluster.time_minutes=120", f"cluster.signal_seconds={WARNING_S}"),
)


@pytest.fixture
def site():
    with realistic_site() as started:
        yield started


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("order", [("bare", "apptainer"), ("apptainer", "bare")], ids="-".join)
def test_the_campaign_survives_faults_and_returns_a_model_with_both_skills(site, order):
    containers = {"bare": None, "apptainer": site.container}
    initial, later = (f"cluster.container={json.dumps(containers[name])}" for name in order)
    root = site.home / "out"
    recover = (*MEGADISTILL, "recover", *write_inputs(site.home), f"--output={root}", *SETTINGS)
    site.give(site.home)

    def wait_for_file(pattern):
        wait_for(site, lambda: any(root.glob(pattern)), patience_s=2400)
        (job,) = site.queue("%A", "--states=RUNNING")
        return job

    site.run(*recover, "cluster.partition=main", initial)
    wait_for_file("data/stages/*/shards/*/try-0.log")
    site.run(*MEGADISTILL, "cancel", root)
    wait_for(site, lambda: not site.queue("%A"))

    site.run(*recover, "cluster.partition=main", later)
    job = wait_for_file("runs/*/logs/trainer-0.*.log")
    preempt(site)
    wait_for(site, lambda: not site.queue("%A"), patience_s=2400)

    assert site.history(job)[-1] == "COMPLETED"
    outcome = Outcome.read(root)
    assert (outcome.returned, outcome.failures) == ("recovered", ())
    assert_both_skills(outcome.model_dir)
