"""Which stages run side by side, with a runner whose stages only wait to be released."""

from dataclasses import replace
from threading import Event

import pytest

from megadistill.commands.verify import scheduling
from megadistill.commands.verify.scheduling import Capacity, run_stages, start_order
from megadistill.commands.verify.stages import STAGES, StageResult


class WaitingRunner:
    def __init__(self):
        self.quick = False
        self.stop = Event()
        self.released = {name: Event() for name in STAGES}

    def run(self, stage):
        while not (self.released[stage.name].wait(0.001) or self.stop.is_set()):
            pass
        return StageResult(stage=stage.name, seconds=0, findings=())


def groups(stages, capacity):
    """List the stages that run together, if the oldest always finishes first."""
    runner = WaitingRunner()
    seen = []
    for progress in run_stages(stages, runner, capacity):
        if progress.running and set(progress.running) not in seen:
            seen.append(set(progress.running))
            runner.released[progress.running[0]].set()
    assert progress.finished.keys() == {stage.name for stage in stages}
    return seen


def test_on_a_large_machine_all_stages_start_at_once_except_that_speed_is_last_and_alone():
    seen = groups(list(STAGES.values())[::-1], Capacity(cores=16, gpu_gib=126))
    assert seen[0] == STAGES.keys() - {"speed"}
    assert [group for group in seen if "speed" in group] == [seen[-1]] == [{"speed"}]


@pytest.mark.parametrize(
    "capacity", [Capacity(cores=3, gpu_gib=126), Capacity(cores=16, gpu_gib=34)]
)
def test_the_riskiest_stages_start_first_and_together_they_always_fit(capacity):
    seen = groups(start_order(list(STAGES.values()), "cuda"), capacity)
    assert {"loop", "engines"} <= seen[0]
    for group in seen:
        assert sum(STAGES[name].cores for name in group) <= capacity.cores
        assert sum(STAGES[name].gpu_gib for name in group) <= capacity.gpu_gib


def test_on_a_cpu_the_stages_run_one_at_a_time_in_their_order():
    stages = start_order(list(STAGES.values()), "cpu")
    assert groups(stages, scheduling.machine_capacity("cpu")) == [{name} for name in STAGES]


def test_the_checks_between_nodes_run_alone(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    stage = STAGES["environment"]
    assert start_order([stage], "cuda") == [replace(stage, is_alone=True)]


@pytest.mark.parametrize(("size", "gib"), [("40960 MiB", 36), ("[N/A]", 0)])
def test_the_gpu_memory_is_read_from_nvidia_smi(size, gib, monkeypatch):
    monkeypatch.setattr(scheduling, "gpu_lines", lambda: [f"NVIDIA A100, {size}, 0"])
    assert scheduling.machine_capacity("cuda").gpu_gib == gib


def test_an_interruption_ends_the_running_stages():
    runner = WaitingRunner()
    reports = run_stages(list(STAGES.values()), runner, Capacity())
    assert next(reports).running == ("environment",)
    reports.close()
    assert runner.stop.is_set()
