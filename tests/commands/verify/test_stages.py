"""Every stage made to fail once, and what it says then."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from megadistill.commands.verify import (
    engines,
    environment,
    fit,
    fp8,
    hardware_speed,
    head,
    layers,
    loop,
    slurm,
    speed,
)
from megadistill.commands.verify.doctor import supported_ranges
from megadistill.commands.verify.findings import StageContext, figure, guarded
from megadistill.commands.verify.head_rows import Problem
from megadistill.commands.verify.parity import measure_trainer, random_spans
from megadistill.commands.verify.served_teacher import TOP_K, score_errors
from megadistill.commands.verify.small_run import QWEN3_0_6B, make_model, save_model, write_run
from megadistill.commands.verify.stages import (
    HOME_CHECK,
    STAGES,
    Runner,
    StageResult,
    chosen_stages,
)
from megadistill.config import RunConfig, load
from megadistill.config.schema import ChecksConfig
from megadistill.launch.findings import judge
from megadistill.models.architectures.families import parse_spec
from megadistill.recipes.fit import least_squares
from megadistill.trainer.planning.estimate import engine_model
from megadistill.trainer.preflight import engine_problems
from megadistill.types import TokenScores, TopK
from tests.e2e.local_slurm import local_cluster
from tools.bench.scale.idle_jobs import QWEN3_8B, medical_job

HANG = (sys.executable, "-S", "-c", "import time; time.sleep(600)")
CRASH = (sys.executable, "-S", "-c", "raise SystemExit(7)")


@pytest.fixture
def context(tmp_path: Path) -> StageContext:
    return StageContext(device="cpu", quick=True, folder=tmp_path)


def test_a_wrong_version_is_reported_with_the_expected_one(
    context: StageContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("importlib.metadata.version", lambda _: "0.1")
    found = next(environment.findings(context))
    assert (found.check, found.verdict, found.found) == ("torch", "fail", "0.1")
    assert found.advice == f"expected {supported_ranges(gpu=False)['torch']}"


@pytest.mark.megatron
def test_logprobs_that_differ_from_transformers_fail(context: StageContext) -> None:
    case = layers.make_case(context, "llama", "fp32")
    other = replace(case, directory=save_model(make_model("llama", seed=1), context.folder / "o"))
    assert {one.verdict for one in case.judged(measure_trainer(case.config({}), case.samples))} == {
        "pass"
    }
    found = list(case.judged(measure_trainer(other.config({}), case.samples)))
    assert [one.check for one in found if one.verdict == "fail"] == [
        f"llama fp32, alone: {what}" for what in ("log-probs", "loss", "gradient")
    ]
    assert found[0].found.endswith(" (at most 1e-05)")
    assert "--only environment" in found[0].advice


def test_a_kernel_that_is_one_percent_off_is_reported(
    context: StageContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("triton")
    right = head.outputs

    def wrong(problem: Problem, backend: str) -> dict[str, list[torch.Tensor]]:
        found = right(problem, "torch")
        found["jsd"] = [one * (1.01 if backend == "triton" else 1) for one in found["jsd"]]
        return found

    monkeypatch.setattr(head, "outputs", wrong)
    (found,) = (one for one in head.findings(context) if one.verdict == "fail")
    assert found.check == "Triton against torch, float32 jsd"
    assert found.found == "0.01 (at most 0.0001)"
    assert found.advice.startswith("set `head: torch` in runs")


def test_fp8_scores_over_budget_are_reported_with_the_suggested_setting() -> None:
    rng = np.random.default_rng(0)
    exact = [rng.normal(size=20).astype(np.float32) for _ in range(8)]
    passes = fp8.Passes(logprobs=exact, gaps=exact, equal=0.0, gradient={"w": exact[0]})
    assert {one.verdict for one in fp8.judged(passes, passes, ChecksConfig())} == {"pass"}
    moved = replace(passes, gaps=[gap - 0.05 for gap in exact], equal=1e-3)
    bad = [one for one in fp8.judged(moved, passes, ChecksConfig()) if one.verdict != "pass"]
    assert [(one.check, one.verdict, one.found) for one in bad] == [
        ("mean gap error", "warn", "0.05 (at most 0.02)"),
        ("gap between equal models", "fail", "0.001 (at most 0)"),
    ]
    assert "checks.fp8_scores" in bad[0].advice


def test_the_fp8_stage_is_skipped_on_an_a100(
    context: StageContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (8, 0))
    skipped = list(fp8.findings(replace(context, device="cuda")))
    assert [one.check for one in skipped] == ["fp8_current", "fp8_blockwise"]
    home = judge(HOME_CHECK, True, "works", "")
    assert StageResult(stage="fp8", seconds=1, findings=(*skipped, home)).verdict == "skip"


def test_a_fit_that_stays_at_the_weight_average_fails(
    context: StageContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(least_squares, "RIDGE", 1e6)
    assert [one.verdict for one in fit.findings(context)] == ["fail", "fail", "fail", "skip"]


@torch.no_grad()
def test_a_served_teacher_with_shifted_scores_or_wrong_ids_is_noticed(tmp_path: Path) -> None:
    model = make_model(num_hidden_layers=1)
    save_model(model, tmp_path)
    (span,) = random_spans([12], 200)
    ids_N = torch.from_numpy(span.token_ids_N).long()
    logprobs_RV = model(ids_N[None]).logits[0, 3:-1].log_softmax(-1)
    logprobs_R = logprobs_RV[range(8), ids_N[4:]].numpy()
    top_RK, ids_RK = (one.numpy() for one in logprobs_RV.topk(TOP_K))

    def errors(shift: int) -> list[float]:
        top = TopK(ids_RK=np.roll(ids_RK, shift), logprobs_RK=top_RK)
        scores = TokenScores(logprobs_R=np.roll(logprobs_R, shift), top_k=top)
        return list(score_errors(tmp_path, [span], [scores]).values())

    assert max(errors(0)) < engines.EXACT
    assert min(errors(1)) > engines.ROUNDED


def test_the_decoding_speed_is_the_bandwidth_at_which_the_planner_takes_as_long() -> None:
    job = replace(medical_job("medical", "rollout.tp=1"), student=parse_spec(QWEN3_8B | QWEN3_0_6B))
    model = engine_model(job)
    lengths = [4000] * 20 + [1000] * 4
    running = {step: 24 if step <= 1000 else 20 for step in range(1, 4001)}
    seconds = sum(model.decode_s(count, count * step) for step, count in running.items())
    bandwidth = job.hardware.bandwidth * job.hardware.decode_share
    # The rate includes the matmuls, which take 3% of the time.
    assert 0.96 < speed.read_rate(job.student, lengths, seconds) / bandwidth < 1


@pytest.mark.megatron
@pytest.mark.parametrize(
    ("command", "limit_s", "said"),
    [(HANG, 1, r" 1 s\b.*engine 0.*engine-0\.0\.log"), (CRASH, 600, "exit code 7")],
)
def test_a_hung_or_dead_engine_is_reported_and_the_teacher_is_still_checked(
    command, limit_s, said, context: StageContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.setenv(name, "")  # what the stage sets is gone after the test
    monkeypatch.setattr(engines, "ENGINE", command)
    monkeypatch.setattr(engines, "TEACHER_SERVER", CRASH)
    monkeypatch.setattr(engines, "START_TIMEOUT_S", {"cpu": limit_s})
    engine, teacher, _ = engines.findings(context)
    assert (engine.verdict, teacher.verdict) == ("fail", "fail")
    assert re.search(said, engine.found)


def test_a_check_that_raises_keeps_its_findings_and_logs_its_traceback(capsys) -> None:
    def checks():
        yield figure("first", 1.0)
        raise MemoryError("CUDA out of memory.\nMore details.\nThe last line.")

    first, failed = guarded("second", checks())
    assert (first.verdict, failed.check, failed.verdict) == ("pass", "second", "fail")
    assert failed.found == "MemoryError: CUDA out of memory. ... The last line."
    assert "in checks" in capsys.readouterr().err


def test_a_node_of_eight_gpus_is_checked_in_the_layout_of_the_medical_job(
    context: StageContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = loop.gpu_runs(8, fp8=True)
    for name, precision in {
        "colocated": "bf16",
        "colocated-fp8_blockwise": "fp8_blockwise",
    }.items():
        job = medical_job("medical", f"cluster.nodes=1 precision={precision}")
        config = load(RunConfig, write_run(context.folder, name, **runs[name]))
        assert (config.precision, config.parallel) == (precision, job.config.parallel)
        sizes = {"max_tokens", "max_num_seqs", "timeout_s"}
        assert config.rollout.model_dump(exclude=sizes) == job.config.rollout.model_dump(
            exclude=sizes
        )
    spec = parse_spec(make_model(**loop.DIVISIBLE).config.to_dict())
    assert not engine_problems(spec, 8)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    largest = engines.placements(replace(context, device="cuda"))[-1]
    assert (largest.shared, largest.gpus) == (True, job.layout.nodes[0].engines[0].gpus)


@pytest.mark.integration
def test_a_crashed_run_shows_its_log_tail(
    context: StageContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = [sys.executable, "-S", "-c", "raise SystemExit('CUDA error: out of memory')"]
    monkeypatch.setattr(loop, "train_command", lambda _: broken)
    failed, _ = loop.findings(context)
    assert failed.found.endswith("could be killed: ... CUDA error: out of memory")


@pytest.mark.parametrize(
    ("kept", "loss", "exact", "verdicts"),
    [
        pytest.param(2, 0.5, True, ["pass", "pass"], id="resumed"),
        pytest.param(2, 0.6, True, ["pass", "fail"], id="other results"),
        pytest.param(0, 0.5, True, ["fail", "pass"], id="started over"),
        pytest.param(3, 0.5, True, ["pass", "fail"], id="nothing repeated"),
        pytest.param(2, 0.6, False, ["pass"], id="resumed on a GPU"),
        pytest.param(0, 0.5, False, ["fail"], id="started over on a GPU"),
        pytest.param(3, 0.5, False, ["pass", "warn"], id="nothing repeated on a GPU"),
    ],
)
def test_a_resumed_run_must_repeat_only_the_steps_after_its_checkpoint(
    kept: int, loss: float, exact: bool, verdicts: list[str]
) -> None:
    first = {"loss": 0.5, "grad_norm": 2.0, "time/train": 0.11}
    second = first | {"loss": loss, "time/train": 0.12}
    before = [{"step": 0}, *({"step": step} | first for step in (1, 2, 3))]
    after = before[: kept + 1] + [{"step": step} | second for step in range(kept + 1, 5)]
    assert [one.verdict for one in loop.check_resume(before, after, 4, "", exact=exact)] == verdicts


def test_a_rejected_requeue_is_reported_with_the_slurm_message(tmp_path: Path) -> None:
    (tmp_path / "refusal").write_text("Requested operation is presently disabled")
    found = slurm.requeued(tmp_path)
    assert (found.verdict, found.found) == ("fail", "Requested operation is presently disabled")
    assert "see JobRequeue" in found.advice


@pytest.mark.integration
def test_a_stage_that_times_out_or_crashes_fails_and_keeps_its_log(tmp_path: Path) -> None:
    runner = Runner(device="cpu", quick=True, out=tmp_path)
    slow = runner.run(replace(STAGES["environment"], limits_s={"cpu": 0}))
    broken = runner.run(replace(STAGES["fit"], name="weather", function="weather:findings"))
    assert (slow.verdict, broken.verdict) == ("fail", "fail")
    assert slow.findings[-1].found.startswith("timed out after ")
    assert broken.findings[-1].found.startswith("exit code 1: ")
    assert "No module named 'weather'" in broken.findings[-1].found
    assert broken.tracebacks[-1].symptoms == ("no module named",)
    (log,) = tmp_path.glob("weather.*/stage.log")
    assert str(log) in broken.findings[-1].advice
    assert "--only weather" in broken.findings[-1].advice


def test_an_unknown_stage_is_rejected() -> None:
    assert chosen_stages("head, loop") == [STAGES["head"], STAGES["loop"]]
    with pytest.raises(ValueError, match="--only: found 'lop', expected some of environment, lay"):
        chosen_stages("head,lop")
    with pytest.raises(ValueError, match="--only: found '', expected some of"):
        chosen_stages("")


@pytest.mark.slurm
def test_a_job_is_requeued_by_a_real_slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with local_cluster() as cluster:
        for name, value in cluster.environment.items():
            monkeypatch.setenv(name, value)
        outcome = Runner(device="cpu", quick=True, out=tmp_path).run(STAGES["slurm"])
    assert "started again" in outcome.findings[-1].found


@pytest.mark.parametrize(("gb_per_s", "verdict"), [(300, "pass"), (20, "warn"), (0, "fail")])
def test_gpus_without_nvlink_only_get_a_warning(monkeypatch, gb_per_s, verdict):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr("torch.cuda.can_device_access_peer", lambda *_: True)
    monkeypatch.setattr(hardware_speed, "run_ranks", lambda *_: {"gb_per_s": gb_per_s})
    assert [finding.verdict for finding in hardware_speed.links()] == ["pass", verdict]
