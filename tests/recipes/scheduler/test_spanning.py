"""One shard on all nodes of a pipeline's job. The test plays the part of the nodes."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path

import pytest

from megadistill.launch.runtime.node_context import LOCALHOST, NodeContext
from megadistill.launch.runtime.node_group import NODE_GROUP
from megadistill.launch.runtime.stopping import StopRequest
from megadistill.launch.workflow.shards import Shard, ShardArguments, run_shard
from megadistill.recipes.scheduler.allocation.assignments import Inbox, read_work
from megadistill.recipes.scheduler.allocation.spanning import SpanningScheduler, SpanningStage
from tests.recipes.scheduler.test_phases import wait_until

CONTEXT = NodeContext(node=0, num_nodes=2, hosts=(LOCALHOST, LOCALHOST), launch_id="7-0")


def note_node(directory: Path, arguments: ShardArguments) -> None:
    group = NODE_GROUP.get()
    (directory / (f"{group.node} of {group.size}" if group else "alone")).touch()


def carry_out(inbox, number):
    wait_until(lambda: number in inbox.assigned())
    work = read_work(inbox.file(number))
    assert work.gpus == (0, 1)
    copy_context().run(run_shard, work.folder)
    inbox.report_end(number, "")


@pytest.mark.parametrize(
    ("event", "expected"), [("none", {"0 of 2", "1 of 2"}), ("failure", {"alone"}), ("stop", set())]
)
def test_a_shard_runs_on_all_nodes_and_on_one_after_a_failure(tmp_path, capsys, event, expected):
    first, second = (Inbox.of(tmp_path, node) for node in range(2))
    scheduler = SpanningScheduler(context=CONTEXT, gpus_per_node=2, inboxes=[first, second])
    shard = Shard(function=note_node, arguments=ShardArguments(), gpus=2)
    stage = SpanningStage(name="fit", root=tmp_path / "fit", shards=[shard])
    stop = StopRequest()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(scheduler.execute, stage, stop, None)
        try:
            wait_until(second.assigned)
            if event == "none":
                carry_out(second, 1)
                assert not stage.is_done
                carry_out(first, 0)
            else:
                stop.reason = "the time limit" if event == "stop" else None
                second.report_end(1, "")
                wait_until(first.asked_to_stop)
                first.report_end(0, "")
            if event == "failure":
                carry_out(first, 2)
        finally:
            first.mark_lost()  # This ends the thread if an assertion has failed.
            second.mark_lost()
    running.result()
    assert {file.name for file in stage.outputs[0].iterdir()} == expected
    assert stage.is_done == (event != "stop")
    assert ("continues on one" in capsys.readouterr().out) == (event == "failure")


def test_a_shard_runs_on_one_node_if_the_others_have_no_address_for_it(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0")
    first, second = (Inbox.of(tmp_path, node) for node in range(2))
    scheduler = SpanningScheduler(context=CONTEXT, gpus_per_node=2, inboxes=[first, second])
    shard = Shard(function=note_node, arguments=ShardArguments(), gpus=2)
    stage = SpanningStage(name="fit", root=tmp_path / "fit", shards=[shard])
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(scheduler.execute, stage, StopRequest(), None)
        try:
            carry_out(first, 0)
        finally:
            first.mark_lost()
            second.mark_lost()
    running.result()
    assert [file.name for file in stage.outputs[0].iterdir()] == ["alone"]
    assert "missing0" in capsys.readouterr().out
