"""`megadistill recover` on two nodes of the test site, bare and in Apptainer, with faults."""

import json
import sys

import pytest

from megadistill.recipes.pipeline.report.outcome import Outcome
from tests.e2e.realistic_site import (
    WARNING_S,
    first_node_cut_off,
    preempt,
    reach_time_limit,
    realistic_site,
    restore_time_limit,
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
    *("--nodes=2", "--gpus=0", "probes=0", STEPS, "ifeval=0", "cluster.cpus_per_node=2"),
    *("cluster.time_minutes=120", f"cluster.signal_seconds={WARNING_S}"),
)


@pytest.fixture
def site():
    with realistic_site() as started:
        yield started


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("order", [("bare", "apptainer"), ("apptainer", "bare")], ids="-".join)
def test_the_pipeline_survives_every_fault_and_returns_a_model_with_both_skills(site, order):
    containers = {"bare": None, "apptainer": site.container}
    initial, later = (f"cluster.container={json.dumps(containers[name])}" for name in order)
    root = site.home / "out"
    recover = (*MEGADISTILL, "recover", *write_inputs(site.home), f"--output={root}", *SETTINGS)
    site.give(site.home)

    def wait_for_start(number):
        """Wait until the pipeline's command has given work to a node, and return the job."""

        def count():
            return len({file.parents[1] for file in root.glob(assignments)})

        assignments = "stages/allocation/shards/*/launch-*/node-*/*.json"
        wait_for(site, lambda: count() >= number)
        (job,) = site.queue("%A", "--states=RUNNING")
        return job

    site.run(*recover, "cluster.partition=no-requeue", "cluster.requeue=false", initial)
    first = wait_for_start(1)
    reach_time_limit(site, first)
    assert wait_for_start(2) != first
    site.run(*MEGADISTILL, "cancel", root)
    wait_for(site, lambda: not site.queue("%A"))

    site.run(*recover, "cluster.partition=main", "cluster.requeue=true", later)
    job = wait_for_start(3)
    with first_node_cut_off(site, job):
        wait_for_start(4)
    wait_for(site, lambda: any(root.glob("stages/fit/**/try-*.log")), patience_s=2400)
    reach_time_limit(site, job)
    restore_time_limit(site, job)
    wait_for_start(5)
    wait_for(site, lambda: any(root.glob("runs/*/logs/trainer-0.*.log")), patience_s=2400)
    preempt(site)
    wait_for_start(6)
    wait_for(site, lambda: not site.queue("%A"), patience_s=2400)

    assert site.history(job)[-1] == "COMPLETED"
    outcome = Outcome.read(root)
    assert (outcome.returned, outcome.failures) == ("recovered", ())
    assert_both_skills(outcome.model_dir)
