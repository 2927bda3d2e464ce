"""Several ranks, against one."""

import os
import signal
import subprocess
import sys
import time
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch

from megadistill.recipes.fit.calibration import Calibration, CalibrationRows
from megadistill.recipes.fit.estimate import CHUNK_TOKENS
from megadistill.recipes.fit.mistakes import largest_divergences
from megadistill.recipes.fit.ranks import (
    Ranks,
    _rank_threads,
    is_first_process,
    on_all_ranks,
    outside_launcher,
)
from megadistill.recipes.fit.rounds import Round, RoundStart
from tests.models.convert.conftest import read_all
from tests.models.megatron.worlds import run_world
from tests.recipes.fit.models import fine_tuned, fit, small_model, two_teachers

CASES = {"qwen3_untied": 20, "qwen2_moe": 20, "qwen2_tied": 1}
"""A model -> its number of rows. With one row, the second rank has nothing to read."""


def fit_all(directory, name, ranks=None):
    """Fit every case, and return its fallbacks and the divergences from the specialist."""
    ranks = ranks or Ranks(torch.distributed.get_rank(), 2)
    results = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(CHUNK_TOKENS, "cpu", 100)
        for case, count in CASES.items():
            teachers = two_teachers(directory / f"{case}-tuned", directory / case, count)
            target = directory / name / case
            fallbacks = fit(teachers, target, ranks)
            kls = largest_divergences(teachers[0].path, target, teachers[1].rows, ranks)
            results[case] = (fallbacks, kls)
    return results


@pytest.mark.multi
def test_two_ranks_produce_the_same_model_as_one(tmp_path):
    for case in CASES:
        fine_tuned(small_model(case, tmp_path), tmp_path / f"{case}-tuned")
    one = fit_all(tmp_path, "one", Ranks())
    two = run_world(fit_all, 2, tmp_path, "two")
    for case in CASES:
        assert two[case][0] == one[case][0]
        assert two[case][1] == pytest.approx(one[case][1], rel=1e-3)
        found, expected = (read_all(tmp_path / name / case) for name in ("two", "one"))
        torch.testing.assert_close(found, expected, atol=2e-5, rtol=0)


def late_first_rank():
    """Return the number of ranks that enter the collective only after rank 0 has arrived."""
    ranks = Ranks(torch.distributed.get_rank(), 2)
    store = torch.distributed.distributed_c10d._get_default_store()
    ranks.barrier()
    if ranks.is_first:
        time.sleep(0.5)
        store.set("arrived", "")
    total = Ranks.total
    with mock.patch.object(Ranks, "total", lambda own, _: total(own, store.check(["arrived"]))):
        return ranks.of_first(0)


@pytest.mark.multi
def test_the_ranks_wait_for_a_late_first_rank_outside_any_collective():
    assert run_world(late_first_rank, 2) == 2


def test_collectives_on_gpus_time_out_long_before_the_wait_for_rank_0(monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    monkeypatch.setattr(Ranks, "total", lambda *_: 0)
    names = dict.fromkeys(["dist", "open_store", "await_first"], mock.DEFAULT)
    with mock.patch.multiple("megadistill.recipes.fit.ranks", **names) as mocks:
        on_all_ranks(lambda ranks: ranks.of_first(0), gpus=1)
    assert mocks["dist"].init_process_group.call_args.kwargs["timeout"] <= timedelta(minutes=20)
    assert mocks["await_first"].call_args.args[1] >= timedelta(hours=6)


def count_ranks(directory, ranks):
    (directory / str(ranks.rank)).write_text(f"{ranks.total(1)} on {ranks.device}")


@pytest.mark.multi
@pytest.mark.parametrize(("threads", "size"), [(1, 1), (4, 2)])
def test_cpu_ranks_meet_if_each_gets_a_thread(tmp_path, monkeypatch, threads, size):
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    on_all_ranks(partial(count_ranks, tmp_path), 0, cpu_ranks=2)
    assert [file.read_text() for file in tmp_path.iterdir()] == [f"{size} on cpu"] * size


@pytest.mark.parametrize(
    ("gpu", "inherited", "threads"), [(True, 12, 12), (True, 96, 12), (True, 2, 2), (False, 16, 2)]
)
def test_the_cores_are_divided_among_eight_ranks_only_once(monkeypatch, gpu, inherited, threads):
    monkeypatch.delenv("SLURM_CPUS_ON_NODE", raising=False)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(96)))
    monkeypatch.setattr(torch, "get_num_threads", lambda: inherited)
    assert _rank_threads(8, gpu=gpu) == threads


FAILING_RANK = """
import atexit, time
from unittest import mock
from megadistill.recipes.fit import ranks

ranks.EXIT_S = 1
ranks.open_store = mock.Mock()
ranks.dist = mock.Mock(destroy_process_group=lambda: time.sleep(600))
atexit.register(time.sleep, 600)
ranks.on_all_ranks(mock.Mock(side_effect=OSError("No space left")), gpus=0)
"""


@pytest.mark.multi
def test_a_failing_rank_reports_and_exits_even_if_its_group_cannot_be_destroyed():
    done = subprocess.run(
        [sys.executable, "-c", FAILING_RANK],
        env=os.environ | {"RANK": "1", "WORLD_SIZE": "2"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert "OSError: No space left" in done.stderr
    assert done.returncode == -signal.SIGALRM


def test_only_the_first_rank_looks_for_unfinished_work(tmp_path, monkeypatch):
    """On NFS, a rank that has found a file missing may not see it once rank 0 has written it."""
    base = small_model("qwen2_tied", tmp_path)
    teachers = tuple(CalibrationRows(path=t.path, rows=t.rows) for t in two_teachers(base, base, 2))
    calibration = Calibration(teachers=teachers, tokens=1, answer_tokens=1, seed=0)
    paths = {"target": tmp_path / "fit", "work": tmp_path / "work"}
    one = Round(start=RoundStart(calibration), general_weight=1.0, **paths)
    monkeypatch.setattr("megadistill.recipes.fit.rounds.drop_saved_blocks", lambda work: None)
    one.run(Ranks())
    # Alone, the second rank is told that nothing exists, and then reads the first one's blocks.
    probed = []
    exists = Path.exists
    monkeypatch.setattr(Path, "exists", lambda path: probed.append(path) or exists(path))
    one.run(Ranks(rank=1))
    assert [path for path in probed if path.is_relative_to(one.work)] == []


def test_the_engines_do_not_see_the_launchers_variables(monkeypatch):
    variables = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_PORT": "1", "TORCHELASTIC_RUN_ID": "a"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with outside_launcher():
        assert variables.keys().isdisjoint(os.environ)
    assert not is_first_process()
