"""Trainer ranks beside a run."""

import sys
from pathlib import Path

import pytest

from megadistill.launch.runtime.ranks import run_ranks
from tests.launch.configs import make_config

pytestmark = pytest.mark.integration


def test_the_thread_count_of_each_rank_matches_its_cores(tmp_path: Path) -> None:
    code = "import os; print(os.environ['OMP_NUM_THREADS'], len(os.sched_getaffinity(0)))"
    config = make_config(parallel={"threads": 0, "dp": 2})
    run_ranks(config, [sys.executable, "-S", "-c", code], tmp_path)
    said = [(tmp_path / f"trainer-{rank}.log").read_text().split() for rank in range(2)]
    assert all(threads == cores for threads, cores in said)
