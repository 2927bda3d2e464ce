"""The functions with which programs written for 0.3 run, submit and show stages."""

import pytest
from rich.console import Console

from megadistill.launch.workflow import local_stages, phase_status, staged_work
from tests.launch.in_process import shards_in_process
from tests.launch.test_phases import gang
from tests.launch.test_staged_work import CLUSTER, FakeSlurm, finish, make_work


def test_the_old_runners_run_stages(tmp_path):
    work = make_work(tmp_path)
    items, total, _ = work.stages
    with shards_in_process([]):
        assert list(staged_work.run_each([total])) == [(total, False)]
        assert next(staged_work.run_each(work.stages)) == (items, True)
        assert not total.is_done
        runner = local_stages.LocalStages(stages=work.stages, side_by_side=1)
        assert runner.run(lambda _: None) == []
    assert local_stages.stage_log(total).exists()
    assert work.carry_out(lambda: finish(work)) == "6"


def test_a_run_trains_through_run_here(tmp_path, monkeypatch):
    stage = gang(tmp_path, "a")
    trained = []
    monkeypatch.setattr(type(stage), "train", lambda self, _: trained.append(self))
    stage.run_here()
    assert trained == [stage]


@pytest.mark.integration
def test_work_is_submitted_shown_and_canceled_step_by_step(tmp_path, monkeypatch, capsys):
    slurm = FakeSlurm(monkeypatch)
    monkeypatch.setattr("megadistill.launch.workflow.submit.complaint_of", lambda *_: None)
    work = make_work(tmp_path, CLUSTER)
    assert work.made("extra", work.stages[0].shards) not in work.stages
    assert "job 4" in work.submit_result(work.submit(afresh=True))
    assert slurm.dependencies()[-1] == (work.result.job_name, "afterany:1:2:3")
    Console().print(staged_work.table(staged_work.read_states(work.root)))
    phase_status.show(work.root, Console())
    assert capsys.readouterr().out.count("queued") == 8
    assert staged_work.cancel_planned(work.root) == ["4", "1", "2", "3"]  # The result job is first.
