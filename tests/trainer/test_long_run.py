"""A step's work does not grow with the number of steps before it."""

import cProfile
import os
from pathlib import Path

import pytest

from tests.trainer.test_loop import attempt

pytestmark = pytest.mark.megatron


def test_a_late_step_makes_no_more_calls_than_an_early_one(tmp_path, monkeypatch):
    """Call counts approximate time, but would miss the cost of listing the rollout log."""
    stage = attempt(
        tmp_path, steps=49, checkpoint={"every": 100, "export": False}, log={"wandb": "off"}
    )
    profiles = {16: cProfile.Profile(), 44: cProfile.Profile()}
    listed = []

    def profile_one_cycle_of_branches():
        step = len(stage.trainer.rates)
        if step in profiles:
            profiles[step].enable()
        if step - 4 in profiles:
            profiles[step - 4].disable()

    def recording(function):
        def record(path, *arguments, **options):
            listed.append(str(path))
            return function(path, *arguments, **options)

        return record

    for owner, name in ((os, "scandir"), (os, "listdir"), (Path, "glob")):
        monkeypatch.setattr(owner, name, recording(getattr(owner, name)))
    stage.trainer.before_step = profile_one_cycle_of_branches
    stage.train()
    early, late = (sum(entry.callcount for entry in p.getstats()) for p in profiles.values())
    assert 0 < late <= 1.05 * early
    assert str(stage.run.rollout_file(1).parent) not in listed
