"""Which steps are left out, and when the run ends by them."""

import logging
import math
import re

import pytest

from megadistill.config.schema import ChecksConfig
from megadistill.trainer.guard import WINDOW, Guard

pytestmark = pytest.mark.megatron

USUAL = [(1.0 + 0.1 * (step % 3), 5.0 + step % 4) for step in range(WINDOW)]


def test_the_first_non_finite_value_stops_the_run_by_default() -> None:
    guard = Guard(ChecksConfig(), {})
    assert guard.accepts("all", 1e9, 1e9)
    assert guard.state() == {}
    with pytest.raises(FloatingPointError, match=r"loss.* nan"):
        guard.accepts("all", math.nan, 1.0)


def test_spikes_are_detected_per_branch_and_skipped(caplog: pytest.LogCaptureFixture) -> None:
    config = ChecksConfig(max_skipped_steps=2, max_spike=10)
    guard = Guard(config, {})
    for loss, norm in USUAL:
        assert guard.accepts("general", loss, norm)
        assert guard.accepts("domain", 100 * loss, norm)
    guard = Guard(config, guard.state())  # as after a resume
    assert guard.accepts("general", 1.9, 14.0)
    assert guard.accepts("domain", 190.0, 14.0)
    with caplog.at_level(logging.WARNING):
        assert not guard.accepts("general", 190.0, 6.0)
    assert re.search(r"loss .*190.* general .*1\.1 \+- 0\.1", caplog.text)
    assert not guard.accepts("general", 1.1, 60.0)
    with pytest.raises(FloatingPointError, match=r"checks\.max_spike = 10\b"):
        guard.accepts("general", 1.1, 60.0)


def test_a_successful_step_resets_the_skip_counter() -> None:
    guard = Guard(ChecksConfig(max_skipped_steps=1), {})
    for norm in (math.inf, 1.0, math.inf, 1.0):
        assert guard.accepts("all", 1.0, norm) == math.isfinite(norm)
