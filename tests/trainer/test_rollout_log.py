"""The rollout log is one file per step in the order of the batch, whoever wrote its rows."""

import errno
import shutil
import threading
import weakref
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from megadistill.algorithms import Selection
from megadistill.inference.rollout import store
from megadistill.inference.rollout.store import columns, read_rollouts, response_lengths
from megadistill.launch.rundir import RunDir
from megadistill.trainer import rollout_log
from megadistill.trainer.collect import Batch
from megadistill.trainer.rollout_log import RolloutLog
from tests.helpers.tiny import make_scored

LENGTHS = (3, 1, 40, 0, 7, 2, 19)
SELECTED = [4, 0, 2]


@pytest.fixture
def run(tmp_path):
    run = RunDir(tmp_path / "run")
    run.make_directories()
    return run


def make_batch(indices=range(7), name="p"):
    """Return the share of a batch that holds the rollouts at `indices`."""
    scored = []
    for index in indices:
        logprobs = -np.random.default_rng(index).random((3, LENGTHS[index]))
        item = make_scored(*logprobs[:2], rollout_R=logprobs[2], prompt_id=f"{name}{index}")
        if index == 4:  # Only one replica has a value in this column.
            versions_R = np.arange(LENGTHS[index], dtype=np.int32)
            item = replace(item, rollout=replace(item.rollout, versions_R=versions_R))
        scored.append(item)
    scores = {index: index / 7 for index in range(len(LENGTHS))}
    selection = Selection(samples=[], selected=SELECTED, scores=scores, metrics={})
    return Batch(branch="general", selection=selection, scored=scored, indices=list(indices))


def open_logs(run, count):
    return [RolloutLog(run, index, count) for index in range(count)]


def write(logs, step, shares, name="p"):
    for log, share in zip(logs, shares, strict=True):
        log.write(step, make_batch(share, name))
    for log in logs:
        log.flush()


def released_table():
    """Build a step's table row by row with inferred types, as version 0.2 did."""
    rows = [
        columns(item.rollout)
        | {
            "branch": item.branch,
            "student_logprobs": item.student.logprobs_R,
            "teacher_logprobs": item.teacher.logprobs_R,
            "score": index / 7,
            "selected": index in SELECTED,
        }
        for index, item in enumerate(make_batch().scored)
    ]
    return pa.Table.from_pylist(rows).drop_columns(["sampled", "episode"])


@pytest.mark.parametrize(
    "shares", [[range(7)], [[0, 3, 4], [1, 2, 5, 6]], [[6, 1], [], [5, 4, 3, 0], [2]]]
)
def test_every_layout_writes_the_file_of_the_last_release(run, shares, monkeypatch):
    monkeypatch.setattr(store, "GROUP_BYTES", 900)
    logs = open_logs(run, len(shares))
    for step in (1, 2):
        write(logs, step, shares)
    expected = released_table()
    added = ["aligned", "rewards", "sampled", "episode"]
    table = pq.read_table(run.rollout_file(2)).drop_columns(added)
    assert table.to_pylist() == expected.to_pylist()
    assert table.drop_columns("answer").schema == expected.drop_columns("answer").schema
    assert pq.read_metadata(run.rollout_file(2)).num_row_groups > 1
    assert len(pd.read_parquet(run.path / "rollouts")) == 2 * len(LENGTHS)
    rollouts = read_rollouts(run.rollout_file(1))
    assert tuple(len(rollout.response_ids_R) for rollout in rollouts) == LENGTHS
    assert tuple(response_lengths(run.rollout_files()).values()) == LENGTHS
    assert list(run.rollout_parts.glob("*")) == []


def test_a_file_with_inferred_types_is_still_read(run):
    pq.write_table(released_table().slice(0, 4).drop_columns("chat"), run.rollout_file(1))
    for rollout, item in zip(read_rollouts(run.rollout_file(1)), make_batch().scored, strict=False):
        assert rollout.prompt == item.rollout.prompt
        assert rollout.logprobs_R.tobytes() == item.rollout.logprobs_R.tobytes()
        assert rollout.versions_R is None


@pytest.mark.parametrize("shares", [[[0, 1, 2], [3, 4, 5, 6]], [[0, 1], [2, 3], [4, 5, 6]]])
def test_parts_of_a_killed_attempt_are_neither_read_nor_merged(run, shares):
    killed = open_logs(run, 2)
    killed[0].write(1, make_batch([0, 1, 2], "old"))
    killed[0].flush()
    assert run.rollout_files() == []
    incomplete = run.rollout_file(1).with_name(".step-000001.parquet.0123abcd.tmp")
    incomplete.touch()
    logs = open_logs(run, len(shares))
    assert not incomplete.exists()
    assert not run.rollout_parts.exists()
    write(logs, 1, shares)
    assert list(response_lengths(run.rollout_files())) == [f"p{index}" for index in range(7)]


def test_a_repeated_step_hides_its_old_file_until_the_new_one_is_complete(run):
    write(open_logs(run, 1), 1, [range(7)], "old")
    first, second = open_logs(run, 2)
    first.write(1, make_batch([0, 1, 2]))
    assert not run.rollout_file(1).exists()
    second.write(1, make_batch([3, 4, 5, 6]))
    second.flush()
    first.flush()
    assert read_rollouts(run.rollout_file(1))[0].prompt.id == "p0"


def test_a_missing_part_is_reported(run, monkeypatch):
    monkeypatch.setattr(rollout_log, "PART_TIMEOUT_S", 0.01)
    _, merging = open_logs(run, 2)
    merging.write(1, make_batch([3, 4, 5, 6]))
    with pytest.raises(TimeoutError, match="0-of-2"):
        merging.flush()
    assert run.rollout_files() == []


def test_parts_that_lack_a_rollout_are_rejected(run):
    with pytest.raises(ValueError, match="7 rollouts"):
        write(open_logs(run, 2), 1, [[0, 1, 2], [2, 4, 5, 6]])
    assert run.rollout_files() == []


def test_a_failed_write_stops_the_next_step_and_leaves_no_file(run, monkeypatch):
    def fill_disk(file, schema, batches):
        file.write_bytes(b"PAR1")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(rollout_log, "write_parquet", fill_disk)
    log = RolloutLog(run)
    log.write(1, make_batch())
    with pytest.raises(OSError, match=r"step-000001\.parquet"):
        log.write(2, make_batch())
    assert list((run.path / "rollouts").iterdir()) == []


def test_flush_raises_the_error_of_the_last_step(run):
    shutil.rmtree(run.path / "rollouts")
    log = RolloutLog(run)
    log.write(1, make_batch())
    with pytest.raises(FileNotFoundError, match="step 1"):
        log.flush()


def test_a_slow_disk_neither_blocks_the_step_nor_keeps_hidden_states_alive(run, monkeypatch):
    disk_is_ready = threading.Event()

    def write_late(*arguments):
        assert disk_is_ready.wait(10)
        store.write_parquet(*arguments)

    monkeypatch.setattr(rollout_log, "write_parquet", write_late)
    batch = make_batch()
    first = batch.scored[0]
    batch.scored[0] = replace(first, teacher=replace(first.teacher, hidden_RD=torch.zeros(3, 8)))
    hidden = weakref.ref(batch.scored[0].teacher.hidden_RD)
    log = RolloutLog(run)
    log.write(1, batch)
    del batch
    assert hidden() is None
    assert run.rollout_files() == []
    disk_is_ready.set()
    log.flush()
    assert run.rollout_files() == [run.rollout_file(1)]


def test_a_step_without_rollouts_writes_nothing(run):
    selection = Selection(samples=[], selected=[0], scores={}, metrics={})
    for log in open_logs(run, 2):
        log.write(1, Batch(branch="sft", selection=selection))
        log.flush()
    assert run.rollout_files() == []
    assert not run.rollout_parts.exists()
