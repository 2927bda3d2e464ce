"""`plan` counts host memory for every loss, and compares it with the job's request."""

import re
from dataclasses import replace

import pytest

from megadistill.algorithms import Mopd
from megadistill.trainer.planning import plan
from megadistill.trainer.planning.estimate import GIB
from megadistill.trainer.planning.host import batch_memory, host_memory, host_problems, node_memory
from megadistill.trainer.planning.suggest import quickest
from tools.bench.scale.idle_jobs import medical_job

FULL = "algorithm.loss.kind=jsd"
SHARE = 128 * 8192
"""The response tokens of each of the paper's four replicas."""


def test_teacher_states_are_divided_among_all_trainer_gpus() -> None:
    whole_batch = 512 * 8192 * 4096 * 2
    assert (
        1
        < batch_memory(medical_job("medical_dedicated", FULL))["teacher states"]
        / (whole_batch / 16)
        < 1.2
    )
    assert batch_memory(medical_job("medical_dedicated"))["teacher states"] == 0


@pytest.mark.parametrize(
    "method",
    [
        "algorithm.loss.kind=sampled",
        "algorithm.loss.kind=top_k",
        "algorithm.loss.kind=top_k algorithm.loss.side=student",
        "algorithm.loss.kind=entropy_aware",
        "algorithm.tokens.kind=accepted",
    ],
)
def test_top_k_tables_are_those_that_the_algorithm_asks_for(method: str) -> None:
    job = medical_job("medical_dedicated", method)
    scoring = Mopd.of(job.config, {}).scoring
    entries = scoring.teacher.top_k + scoring.student.top_k
    expected = SHARE * (8 * entries + 4 * scoring.at_student_ids * scoring.student.top_k)
    assert expected <= batch_memory(job)["top-K tables"] <= 1.2 * expected


def test_ten_times_the_batch_on_ten_times_the_gpus_takes_the_same_memory() -> None:
    larger = "batch.size=5120 cluster.nodes=40 cluster.rollout_nodes=20"
    assert batch_memory(medical_job("medical_dedicated", f"{FULL} {larger}")) == batch_memory(
        medical_job("medical_dedicated", FULL)
    )


def test_a_node_holds_eight_ranks_with_a_quarter_of_both_teachers_each() -> None:
    job = medical_job("medical_dedicated")
    assert host_memory(job)["offloaded teachers"] == pytest.approx(2 * 16.38e9 / 4, rel=1e-3)
    assert node_memory(job) == 8 * sum(host_memory(job).values())


@pytest.mark.parametrize(
    ("request_", "key"),
    [
        ("cluster.memory_gib=64", "memory_gib"),
        ("cluster.exclusive=false cluster.memory_per_gpu_gib=8", "memory_per_gpu_gib"),
        (
            "cluster.exclusive=false cluster.memory_per_cpu_gib=2 cluster.cpus_per_node=32",
            "memory_per_cpu_gib",
        ),
    ],
)
def test_too_little_host_memory_names_the_key_that_requests_it(request_: str, key: str) -> None:
    job = medical_job("medical_dedicated", request_)
    (problem,) = host_problems(job)
    assert re.search(rf"{node_memory(job) / GIB:.1f} GiB.* 64 GiB.*cluster\.{key}\b", problem)


@pytest.mark.parametrize(
    "request_",
    [
        "",
        "cluster.memory_gib=512",
        "cluster.exclusive=false",
        "cluster.memory_gib=64 cluster.sbatch_options=[--mem=1T]",
    ],
)
def test_enough_or_unknown_host_memory_is_no_problem(request_: str) -> None:
    assert not host_problems(medical_job("medical_dedicated", request_))


def test_the_suggested_layout_fits_in_the_requested_host_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("megadistill.trainer.planning.suggest.RECOMPUTE", ("full",))
    monkeypatch.setattr("megadistill.trainer.planning.suggest.MICRO_BATCHES", (8192,))
    size = "cluster.nodes=2 cluster.rollout_nodes=1 rollout.engines=2"
    unlimited = quickest(medical_job("medical_dedicated", size))
    assert unlimited is not None
    gib = int(node_memory(unlimited) / GIB)
    best = quickest(medical_job("medical_dedicated", f"{size} cluster.memory_gib={gib}"))
    assert best is not None
    assert node_memory(best) <= gib * GIB


def test_the_plan_shows_host_memory_and_what_it_does_not_model(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(plan, "best_fit", replace)
    monkeypatch.setattr(plan, "cost_advice", lambda *_: ())
    changes = f"{FULL} cluster.memory_gib=64 rollout.speculative.method=ngram"
    plan.show_plan(medical_job("medical_dedicated", changes))
    printed = capsys.readouterr().out
    for expected in ("teacher states", "cluster.memory_gib", "rollout.speculative"):
        assert expected in printed
