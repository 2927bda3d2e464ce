"""Measuring a CPU, also if its process time advances in coarse ticks."""

import math
import os
import time

import pytest
import torch

from megadistill.common.utils import stopwatch
from megadistill.models.architectures.families import read_spec
from megadistill.trainer.planning import hardware
from megadistill.trainer.planning.hardware import measured_cpu, product_rate
from tests.helpers.tiny import write_model_config


def test_all_cores_are_measured_and_the_caller_keeps_its_thread_count(tmp_path, monkeypatch):
    threads = []
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(
        hardware, "seconds_of", lambda *_: threads.append(torch.get_num_threads()) or 1.0
    )
    measured_cpu(read_spec(write_model_config(tmp_path)), "fp32", 64)
    assert set(threads) == {2}
    assert torch.get_num_threads() == 1


def test_work_is_repeated_until_the_clock_ticks(monkeypatch):
    monkeypatch.setattr(stopwatch, "MAX_TICK_S", math.inf)
    calls = []
    seconds = stopwatch.seconds_of(lambda: calls.append(1), lambda: len(calls) // 40 * 0.004)
    assert seconds == pytest.approx(1e-4)


def test_a_clock_that_stands_still_gives_a_finite_rate(tmp_path, monkeypatch):
    monkeypatch.setattr(stopwatch, "MAX_TICK_S", 1e-3)
    monkeypatch.setattr(time, "process_time", lambda: 3.0)
    assert 0 < product_rate(read_spec(write_model_config(tmp_path)), "fp32", 64) < math.inf
