"""The fault matrix: whatever befalls a real job, its steps and weights are the undisturbed ones.

One job takes six faults in turn, or those that MEGADISTILL_FAULTS names with commas between; `all` are
all. MEGADISTILL_FAULTS_TABLE is a file for a table of what each has cost, in Markdown.
With MEGADISTILL_FAULTS_CONTINUOUS=1, the run combines `tail: carry` with `max_staleness`.
"""

import os
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

import pytest

from megadistill.rundir import RunDir
from megadistill.verify.small_run import finish, losses, make_models, start
from tests.e2e.faults import (
    FAULTS,
    NUM_TESTED,
    OF_TEACHERS,
    PATIENCE_S,
    Disturbed,
    Outcome,
    let_finish,
    same_rollouts,
    same_rows,
    same_weights,
    small_disk,
    submit_command,
    suffer,
    write_config,
)
from tests.e2e.local_slurm import Cluster, local_cluster, used_here

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

NAMED = os.environ.get("MEGADISTILL_FAULTS") or ",".join(list(FAULTS)[:NUM_TESTED])
CHOSEN = list(FAULTS) if NAMED == "all" else NAMED.split(",")
CONTINUOUS = os.environ.get("MEGADISTILL_FAULTS_CONTINUOUS") == "1"
SERVED = not OF_TEACHERS.isdisjoint(CHOSEN)


@dataclass
class World:
    """The cluster, the run that suffers, and what has been done to it."""

    folder: Path
    cluster: Cluster
    disturbed: Disturbed
    disk: bool
    """Whether the run directory is on a disk of its own, which can be filled."""
    outcomes: list[Outcome] = field(default_factory=list)


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    folder = tmp_path_factory.mktemp("faults")
    make_models(folder)
    with small_disk(folder / "disk") as disk, local_cluster(MEGADISTILL_PYTHON=sys.executable) as c:
        world = World(
            folder,
            c,
            Disturbed(cluster=c, folder=folder, continuous=CONTINUOUS, served=SERVED),
            disk,
        )
        world.disturbed.submit()
        world.disturbed.reach(2)
        yield world
        c.call("scancel", "--quiet", world.disturbed.job)
    write_table(world.outcomes)


def write_table(outcomes: list[Outcome]) -> None:
    lines = ["| fault | at step | starts | seconds to a new step |", "| --- | --- | --- | --- |"]
    lines += [
        "| {fault} | {step} | {attempts} | {seconds:.0f} |".format(**asdict(outcome))
        for outcome in outcomes
    ]
    if file := os.environ.get("MEGADISTILL_FAULTS_TABLE"):
        Path(file).write_text("\n".join(lines) + "\n")


@pytest.mark.parametrize("fault", CHOSEN)
def test_the_run_goes_on_after(world: World, fault: str) -> None:
    if fault == "disk full" and not world.disk:
        pytest.skip("may not mount a small file system")
    world.outcomes.append(suffer(world.disturbed, fault))


@pytest.fixture(scope="module")
def undisturbed(world: World) -> RunDir:
    """The run of as many steps that nothing befell, by `megadistill submit train`.

    So jobs of submitit give what those of the job script give.
    """
    steps = let_finish(world.disturbed)
    config = write_config(world.folder, "undisturbed", steps, continuous=CONTINUOUS, served=SERVED)
    with used_here(world.cluster):
        said = finish(start(submit_command(config)))
    job = said.split("job ", 1)[1].split(",")[0]
    world.cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=PATIENCE_S)
    run = RunDir(world.folder / "runs" / "undisturbed")
    logs = [file.read_text()[-4000:] for file in run.path.glob("jobs/*/*.out")]
    assert world.cluster.state(job) == "COMPLETED", logs
    return run


def test_every_step_is_the_undisturbed_one(world: World, undisturbed: RunDir) -> None:
    assert same_rows(world.disturbed, losses(undisturbed))


def test_the_weights_in_the_end_are_the_undisturbed_ones(world: World, undisturbed: RunDir) -> None:
    assert same_weights(world.disturbed.run, undisturbed)


def test_the_rollout_log_is_the_undisturbed_one(world: World, undisturbed: RunDir) -> None:
    assert same_rollouts(world.disturbed.run, undisturbed)
