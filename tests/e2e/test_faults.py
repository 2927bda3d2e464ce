"""The fault matrix: after any fault, a real job has the steps and weights of an undisturbed one.

One job suffers three faults in turn. With `--all`, it suffers every fault, and so does a second job
that combines `tail: carry` with `max_staleness`. `-rP` shows the time that each recovery took.
Throughout the first job, the model also calls a tool that hangs and one that crashes.
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from megadistill.commands.verify.small_run import finish, losses, start
from megadistill.launch.rundir import RunDir
from tests.e2e.faults import (
    FAULTS,
    NUM_TESTED,
    OF_TEACHERS,
    PATIENCE_S,
    Disturbed,
    let_finish,
    make_calling_models,
    same_rollouts,
    same_rows,
    same_weights,
    small_disk,
    submit_command,
    suffer,
    write_config,
)
from tests.e2e.faulty_tools import ERRORS
from tests.e2e.local_slurm import Cluster, local_cluster, used_here
from tests.tiers import runs_all

pytestmark = [
    *([pytest.mark.cold] if runs_all() else []),
    pytest.mark.slurm,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

CHOSEN = list(FAULTS) if runs_all() else list(FAULTS)[:NUM_TESTED]
SAMPLING = ["synchronous", "continuous"] if runs_all() else ["synchronous"]
SERVED = not OF_TEACHERS.isdisjoint(CHOSEN)


@dataclass
class World:
    """The cluster, and the run that suffers the faults."""

    folder: Path
    cluster: Cluster
    disturbed: Disturbed
    disk: bool
    """Whether the run directory is on a disk of its own, which can be filled."""


@pytest.fixture(scope="module", params=SAMPLING)
def world(request, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    continuous = request.param == "continuous"
    folder = tmp_path_factory.mktemp("faults")
    make_calling_models(folder)
    with small_disk(folder / "disk") as disk, local_cluster(MEGADISTILL_PYTHON=sys.executable) as c:
        world = World(
            folder,
            c,
            Disturbed(cluster=c, folder=folder, continuous=continuous, served=SERVED),
            disk,
        )
        world.disturbed.submit()
        world.disturbed.reach(2)
        yield world
        c.call("scancel", "--quiet", world.disturbed.job)


@pytest.mark.parametrize("fault", ERRORS)
def test_the_run_continues_when_a_tool_fails(world: World, fault: str) -> None:
    run = world.disturbed
    if run.continuous:
        pytest.skip("`tail: carry` rules out tools")

    def has_reached_the_model() -> bool:
        tables = (pq.read_table(file, columns=["episode"]) for file in run.run.rollout_files())
        return any(ERRORS[fault] in str(table.to_pylist()) for table in tables)

    run.wait(lambda: has_reached_the_model() or run.step > 20)
    assert has_reached_the_model()
    assert run.attempts == 1


@pytest.mark.parametrize("fault", CHOSEN)
def test_the_run_resumes_after_a_fault(world: World, fault: str) -> None:
    if fault == "disk full" and not world.disk:
        pytest.skip("may not mount a small file system")
    print(suffer(world.disturbed, fault))  # noqa: T201


@pytest.fixture(scope="module")
def undisturbed(world: World) -> RunDir:
    """The run of as many steps that nothing befell, by `megadistill submit`.

    So jobs of submitit give what those of the job script give.
    """
    steps = let_finish(world.disturbed)
    continuous = world.disturbed.continuous
    config = write_config(world.folder, "undisturbed", steps, continuous=continuous, served=SERVED)
    with used_here(world.cluster):
        said = finish(start(submit_command(config)))
    job = said.split("job ", 1)[1].split(",")[0]
    world.cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=PATIENCE_S)
    run = RunDir(world.folder / "runs" / "undisturbed")
    logs = [file.read_text()[-4000:] for file in run.path.glob("jobs/*/*.out")]
    assert world.cluster.state(job) == "COMPLETED", logs
    return run


def test_every_step_matches_the_uninterrupted_run(world: World, undisturbed: RunDir) -> None:
    assert same_rows(world.disturbed, losses(undisturbed))


def test_the_final_weights_match_the_uninterrupted_run(world: World, undisturbed: RunDir) -> None:
    assert same_weights(world.disturbed.run, undisturbed)


def test_the_rollout_log_matches_the_uninterrupted_run(world: World, undisturbed: RunDir) -> None:
    assert same_rollouts(world.disturbed.run, undisturbed)
