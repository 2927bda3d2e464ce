"""Startup trials, early checkpoints and teacher offloading in long jobs."""

import shutil
from contextlib import closing
from itertools import groupby
from pathlib import Path

import pytest
import torch.distributed as dist

from megadistill.config import ConfigError
from megadistill.inference.rollout.pool.connection import EngineError
from megadistill.launch.runtime.final_errors import CheckError
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer import early_checks, loop, setup, weight_sync
from megadistill.trainer import parts as parts_module
from megadistill.trainer.planning.estimate import teacher_copies
from megadistill.trainer.planning.plan import make_job
from tests.trainer.test_ending import with_clock
from tests.trainer.test_fixed_answers import DOMAIN, GENERAL, config_of
from tests.trainer.test_fixed_answers import files as files
from tests.trainer.test_fixed_answers import start as start
from tests.trainer.test_loop import attempt, numbers
from tests.trainer.test_methods import HonestEngine

pytestmark = pytest.mark.megatron

FIXED = {"branches": {"d": DOMAIN}}
WARMUP = {"fixed": {"warmup": 0.5, "share": 0}}
LATE = {"branches": {"g": GENERAL | WARMUP}, "loss": {"kind": "forward_kl"}}
ANY_LOGPROBS = {"max_mean_log_ratio": 9, "max_masked_fraction": 1}


@pytest.fixture(autouse=True)
def close_trainers(monkeypatch):
    """Disconnect the trainer of a setup that has failed."""
    trainers = []

    def build(config, **options):
        trainers.append(MegatronTrainer(config, **options))
        return trainers[-1]

    monkeypatch.setattr(setup, "MegatronTrainer", build)
    yield
    if trainers and dist.is_initialized():
        trainers[-1].close()


def train(start, config, *, stop=False):
    parts, state = start(config)
    if stop:
        parts.run.request_stop("asked")
    with closing(parts):
        loop.train(parts, state)
    return parts.run


def fail(error):
    def call(*args, **kwargs):
        raise error

    return call


@pytest.mark.parametrize(
    ("steps", "step_s", "saved"), [(12, 1, [10, 12]), (4, 70, [2, 4]), (4, 1, [4])]
)
def test_a_new_run_saves_within_ten_steps_or_two_minutes(steps, step_s, saved, tmp_path):
    settings = {"steps": steps, "checkpoint": {"every": 100, "keep": 9}, "evaluate": {"every": 0}}
    stage = with_clock(attempt(tmp_path, **settings), lambda _: step_s).train()
    assert [step for step, _ in stage.run.whole_checkpoints()] == saved


def test_a_failing_weight_sync_stops_a_warmup_before_its_first_step(
    files, start, tmp_path, monkeypatch
):
    def break_engine(engine, *_):
        engine.sleep = fail(EngineError("/sleep: malformed response"))
        raise EngineError("pidfd_getfd")

    monkeypatch.setattr(HonestEngine, "stream", break_engine)
    rollout = {"max_tokens": 8, "placement": "colocated"}
    with pytest.raises(EngineError, match=r"(?s)pidfd_getfd.*weight sync.*weight_sync=files"):
        start(config_of(files, tmp_path, LATE, steps=6, rollout=rollout))


def test_engines_that_disagree_stop_a_warmup_before_its_first_step(
    files, start, tmp_path, monkeypatch
):
    monkeypatch.delattr(HonestEngine, "scored")  # Its base class makes up the log-probs.
    rollout = {"max_tokens": 8, "temperature": 0.5}
    with pytest.raises(CheckError, match=r"trial.*max_mean_log_ratio.*not sampling"):
        start(config_of(files, tmp_path, LATE, steps=6, rollout=rollout))


@pytest.mark.parametrize(
    ("algorithm", "setting"),
    [(LATE, {"max_staleness": 1}), ({"branches": {"g": GENERAL}}, {"top_p": 0.9})],
)
def test_engines_that_disagree_fail_a_trial_if_no_batch_will_be_checked(
    algorithm, setting, files, start, tmp_path, monkeypatch
):
    monkeypatch.delattr(HonestEngine, "scored")
    rollout = {"max_tokens": 8, **setting}
    with pytest.raises(CheckError, match=r"trial.*checks\.max_mean_log_ratio"):
        start(config_of(files, tmp_path, algorithm, steps=6, rollout=rollout))


def test_an_fp8_run_has_the_token_weights_of_a_bf16_run(files, start, tmp_path):
    """FP8's rounding changes the gradient, but no gap, importance weight or selection."""
    algorithm = {"branches": {"g": GENERAL | {"mass": 0.8}}}
    weights = {}
    norms = {}
    for name in ("fp8_emulated_blockwise", "bf16"):
        parts, state = start(config_of(files, tmp_path / name, algorithm, precision=name))
        with closing(parts):
            samples = parts.collector.collect(0).selection.samples
            weights[name] = [sample.weights_R.tolist() for sample in samples]
            norms[name] = loop.take_step(parts, samples, 1e-3, lambda *_: True, state).grad_norm
    assert weights["fp8_emulated_blockwise"] == weights["bf16"]
    assert norms["fp8_emulated_blockwise"] != norms["bf16"]


def test_a_failure_at_the_end_of_a_warmup_loses_one_step(files, start, tmp_path, monkeypatch):
    config = config_of(files, tmp_path, LATE, steps=6, batch={"size": 2})
    parts, state = start(config)
    monkeypatch.setattr(HonestEngine, "stream", fail(RuntimeError("out of memory")))
    with closing(parts):
        with pytest.raises(RuntimeError, match="out of memory"):
            loop.train(parts, state)
        assert [step for step, _ in parts.run.whole_checkpoints()] == [2]


@pytest.mark.parametrize(
    ("checkpoint", "obstacle", "message"),
    [
        ({"export_dir": "./models/student"}, "models", r"checkpoint\.export_dir: .*models"),
        ({"export_dir": "./student"}, "student", r"checkpoint\.export_dir: .*student"),
        ({"every": 1, "export_every": 1}, "fixed/exports", r"checkpoint\.export_every: .*exports"),
    ],
)
def test_an_export_that_would_fail_stops_the_run_before_its_first_step(
    checkpoint, obstacle, message, files, start, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    Path("fixed").mkdir()
    Path(obstacle).touch()
    with pytest.raises(ConfigError, match=message):
        start(config_of(files, tmp_path, FIXED, checkpoint=checkpoint))
    assert not list(tmp_path.rglob("*.trial"))


def test_an_export_needs_room_on_its_disk(files, start, tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr(early_checks.shutil, "disk_usage", lambda _: usage)
    checkpoint = {"export_dir": str(tmp_path / "student")}
    with pytest.raises(ConfigError, match=r"checkpoint\.export_dir: .* free"):
        start(config_of(files, tmp_path, FIXED, checkpoint=checkpoint))


def test_a_run_whose_inputs_move_matches_an_uninterrupted_one(files, start, tmp_path):
    algorithm = {"branches": {"g": GENERAL | {"fixed": {"loss": {"kind": "forward_kl"}}}}}
    old = shutil.copytree(files, tmp_path / "old")
    settings = {"steps": 2, "checkpoint": {}}
    whole = train(start, config_of(old, tmp_path / "whole", algorithm, **settings))
    train(start, config_of(old, tmp_path / "moved", algorithm, **settings), stop=True)
    new = old.rename(tmp_path / "new")
    moved = train(start, config_of(new, tmp_path / "moved", algorithm, **settings))
    first, second = ((run.export / "model.safetensors").read_bytes() for run in (whole, moved))
    assert first == second
    assert not list(tmp_path.rglob("*.trial"))


@pytest.mark.parametrize("is_cached", [True, False])
def test_an_fp8_run_validates_like_a_bf16_run(is_cached, files, start, tmp_path, monkeypatch):
    if not is_cached:
        monkeypatch.setattr(setup, "MAX_CACHED_TOKENS", 1)
    plain = {"pool": "domain", "prompts": None}
    evaluate = {"every": 1, "answers": {"kl": plain | {"teacher": "base"}, "nll": plain}}
    metrics = []
    for name in ("fp8_emulated", "bf16"):
        settings = {"precision": name, "evaluate": evaluate, "checks": {"fp8_scores": True}}
        config = config_of(files, tmp_path / name, FIXED, **settings)
        parts, _ = start(config)
        with closing(parts):
            metrics.append(numbers(loop.evaluate(parts, 0)))
            assert parts.trainer.scores_fp8 == (name != "bf16")
        assert bool(parts.heldout.states) == is_cached
    assert metrics[0] == pytest.approx(metrics[1], rel=1e-3)


def test_colocated_teachers_are_copied_as_often_as_planned(files, start, tmp_path, monkeypatch):
    """This replays the calls of a CPU run. A GPU holds the one teacher that was used last."""
    fixed = {"fixed": {"warmup": 0.5, "share": 0.5}}
    teachers = {"base": {"path": str(files / "base")}, "expert": {"path": str(files / "student")}}
    names = {"a": "base", "b": "expert", "c": "base"}
    branches = {name: GENERAL | fixed | {"teacher": teacher} for name, teacher in names.items()}
    algorithm = {"branches": branches, "loss": {"kind": "forward_kl"}}
    settings = {"steps": 4, "teachers": teachers, "batch": {"size": 6}, "checks": ANY_LOGPROBS}
    settings["rollout"] = {"max_tokens": 8, "placement": "colocated"}
    parts, state = start(config_of(files, tmp_path, algorithm, **settings))
    calls = []
    read = parts.replica.read

    def recorded_read(model, *args, **kwargs):
        calls.append(("read", model))
        return read(model, *args, **kwargs)

    monkeypatch.setattr(parts.replica, "read", recorded_read)
    monkeypatch.setattr(parts.trainer, "prefetch", lambda model: calls.append(("prefetch", model)))
    monkeypatch.setattr(parts.trainer, "make_room", lambda _: calls.append(("evict", None)))
    for module in (parts_module, weight_sync):
        monkeypatch.setattr(module, "shares_gpus", lambda _: True)
    with closing(parts):
        loop.train(parts, state)
    # The plan leaves out the run's very first copy.
    calls = [call for call in calls if call[1] != "student"]
    moves = [next(same) for _, same in groupby(calls, key=lambda call: call[1])]
    waits = [model for kind, model in moves if kind == "read"][1:]
    assert waits == ["expert"] * 2 + ["base", "expert", "base"] * 2
    gpus = {"device": "cuda", "cluster": {"gpus_per_node": 2}}
    job = make_job(config_of(files, tmp_path, algorithm, **settings, **gpus))
    assert teacher_copies(job) == 0  # These tiny teachers would stay on the GPU.
    monkeypatch.setattr("megadistill.trainer.planning.estimate.planned_residency", lambda _: "none")
    assert teacher_copies(job) == len(waits) / 4
