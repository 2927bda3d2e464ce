"""The nodes of a pipeline's job, as threads of the test's process."""

import errno
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest.mock import Mock

import pytest

from megadistill.config.work import LimitsConfig
from megadistill.launch.runtime import heartbeats
from megadistill.launch.runtime.heartbeats import Heartbeats
from megadistill.launch.runtime.node_context import NodeContext
from megadistill.launch.runtime.stopping import StopRequest, stop_requests
from megadistill.launch.runtime.supervisor import Timeouts
from megadistill.launch.workflow.shards import ShardFolder, Worker
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.scheduler.allocation import job, scheduler
from megadistill.recipes.scheduler.allocation.assignments import (
    Inbox,
    RunWork,
    ShardWork,
    read_work,
)
from megadistill.recipes.scheduler.allocation.worker import NodeWorker
from tests.launch.test_stages import items_shard
from tests.recipes.scheduler.test_phases import gang, wait_until

CONTEXT = NodeContext(node=0, num_nodes=2, hosts=("a", "b"), launch_id="7-0", job_id="7")


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    """The scheduler of two nodes with four GPUs each."""
    monkeypatch.setattr(scheduler, "POLL_S", 0.005)
    monkeypatch.setattr(job, "POLL_S", 0.005)
    inboxes = [Inbox.of(tmp_path, node) for node in range(2)]
    return scheduler.Scheduler(context=CONTEXT, gpus_per_node=4, inboxes=inboxes)


def allocated_node(root, node, restarts=0):
    return job.AllocatedNode(
        root=root,
        context=replace(CONTEXT, node=node, restarts=restarts),
        heartbeats=Heartbeats(directory=root, node=node),
        worker=NodeWorker(inbox=Inbox.of(root, node), gpus_per_node=4, saving_s=1),
        max_attempts=3,
        started_at=time.monotonic(),
    )


def stage_with(root, *gpus):
    shards = [replace(items_shard(root, part), gpus=count) for part, count in enumerate(gpus)]
    limits = LimitsConfig(concurrency=8)
    return ShardedStage(name="items", root=root / "items", shards=shards, limits=limits)


def test_a_shard_waits_until_its_gpus_are_free(nodes, tmp_path):
    first, second = nodes.inboxes

    def assigned():
        return [{n: read_work(box.file(n)).gpus for n in box.assigned()} for box in nodes.inboxes]

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(
            nodes.execute, stage_with(tmp_path, 1, 2, 2, None), StopRequest(), None
        )
        try:
            wait_until(lambda: 2 in first.assigned())
            time.sleep(0.05)
            assert assigned() == [{0: (0,), 2: (2, 3)}, {1: (0, 1)}]
            second.report_end(1, "")
            wait_until(lambda: 3 in second.assigned())
            assert assigned()[1][3] == (0, 1, 2, 3)
        finally:
            first.report_end(0, "disk full")
        with pytest.raises(ValueError, match="a: disk full"):
            running.result()


@pytest.mark.parametrize(("gpus", "devices"), [((2, 3), "6,7"), ((0, 1, 2, 3), "4,5,6,7")])
def test_only_a_shard_that_shares_its_node_gets_fewer_threads(
    nodes, tmp_path, monkeypatch, gpus, devices
):
    seen = {}
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    monkeypatch.setattr(Worker, "work", lambda worker, _: seen.update(worker.environment))
    node = NodeWorker(inbox=nodes.inboxes[0], gpus_per_node=4, saving_s=1)
    node.inbox.assign(0, ShardWork(folder=tmp_path, tries=1, gpus=gpus))
    node.poll()
    node.close()
    assert seen["CUDA_VISIBLE_DEVICES"] == devices
    assert ("OMP_NUM_THREADS" in seen) == (len(gpus) == 2)


def test_a_stage_that_is_larger_than_the_job_is_an_error(nodes, tmp_path):
    with pytest.raises(ValueError, match=r"items needs .* 8 GPU"):
        nodes.execute(stage_with(tmp_path, 8), StopRequest(), None)
    with pytest.raises(ValueError, match="big needs 3 node"):
        nodes.execute(gang(tmp_path, "big", cluster={"nodes": 3}), StopRequest(), None)


@pytest.mark.parametrize(
    ("node", "restarts", "expected"), [(0, 0, ["7"]), (1, 0, ["7"]), (0, 3, [])]
)
def test_a_silent_node_requeues_the_job_up_to_the_limit(
    nodes, tmp_path, monkeypatch, node, restarts, expected
):
    def work(worker, folders):
        if folders == [command]:
            nodes.execute(stage_with(tmp_path, 0, 0), worker.stop, None)

    requeued = []
    command = ShardFolder(tmp_path)
    monkeypatch.setattr(job, "requeue", requeued.append)
    monkeypatch.setattr(job, "TIMEOUTS", Timeouts(silence_s=0.2))
    monkeypatch.setattr(Worker, "work", work)
    other = Heartbeats(directory=tmp_path, node=1 - node)
    other.post(other.heartbeat, every_s=0)
    survivor = allocated_node(tmp_path, node, restarts)
    outcome = survivor.follow() if node else survivor.lead(command, StopRequest())
    survivor.worker.close()
    assert f"node {1 - node} " in outcome.message
    assert (outcome.status, requeued) == ("stopped", expected)


def test_only_a_second_sigint_interrupts_a_command_that_is_already_stopping():
    interrupted = []
    with stop_requests() as stop:
        stop.reason = "megadistill cancel"
        for number in (1, 2):
            try:
                signal.raise_signal(signal.SIGINT)
            except KeyboardInterrupt:
                interrupted.append(number)
    assert interrupted == [2]


def test_node_0_keeps_the_other_nodes_until_its_own_work_is_saved(tmp_path, monkeypatch):
    def save(worker, folders):
        if folders != [command]:
            wait_until(lambda: worker.stop.reason)
            beat = leader.heartbeats.heartbeat.beat
            wait_until(lambda: leader.heartbeats.heartbeat.beat > beat)
            outcomes.append(leader.heartbeats.read_outcome())

    outcomes = []
    command = ShardFolder(tmp_path)
    monkeypatch.setattr(job, "TIMEOUTS", Timeouts(heartbeat_s=0))
    monkeypatch.setattr(Worker, "work", save)
    leader = allocated_node(tmp_path, 0)
    leader.worker.inbox.assign(0, ShardWork(folder=tmp_path / "saving", tries=1, gpus=()))
    leader.worker.poll()
    leader.lead(command, StopRequest())
    leader.worker.close()
    assert outcomes == [None]


@pytest.mark.parametrize(("node", "code"), [(0, errno.EDQUOT), (1, errno.ENOSPC)])
def test_a_node_that_cannot_write_its_heartbeat_fails_instead_of_requeuing(
    tmp_path, monkeypatch, node, code
):
    requeued = []
    monkeypatch.setattr(heartbeats, "write_atomic", Mock(side_effect=OSError(code, "full")))
    monkeypatch.setattr(job, "requeue", requeued.append)
    monkeypatch.setattr(job, "TIMEOUTS", Timeouts(start_s=0))
    monkeypatch.setattr(Worker, "work", lambda worker, _: wait_until(lambda: worker.stop.reason))
    own = allocated_node(tmp_path, node)
    outcome = own.follow() if node else own.lead(ShardFolder(tmp_path), StopRequest())
    assert (outcome.status, requeued) == ("failed", [])
    assert os.strerror(code) in outcome.message


@pytest.mark.integration
def test_a_run_that_is_killed_while_it_saves_names_the_setting_to_raise(tmp_path, capsys):
    node = NodeWorker(inbox=Inbox.of(tmp_path, 0), gpus_per_node=0, saving_s=0)
    work = RunWork(run=tmp_path, context=CONTEXT, log=tmp_path / "log")
    node._train(work, node.inbox.file(0), StopRequest(reason="the time limit"))
    assert "cluster.signal_seconds" in capsys.readouterr().out
