"""A teacher that follows the student: whole runs against transformers, bf16, and its config."""

import json
from contextlib import closing

import numpy as np
import pandas as pd
import pytest
import torch

from megadistill.config import ConfigError
from megadistill.config.schema import TeacherConfig
from megadistill.launch.rundir import RunDir
from megadistill.models.convert.conversion import megatron_to_hf
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.models.run_pairs import unchanged_model_problems
from megadistill.trainer.preflight import setting_problems
from tests.helpers.tiny import make_config
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import random_samples
from tests.trainer.teacher_world import run_tree, save, train_here
from tests.trainer.test_teacher_context import (
    ANSWER,
    CHAT,
    ROWS,
    STUDENT,
    distributions,
    forward_kl,
    in_float64,
    rendered,
    teacher_messages,
)

pytestmark = pytest.mark.megatron

RATE = 0.4


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save(tmp_path_factory.mktemp("moving") / "student", STUDENT, seed=0)


@pytest.fixture
def tree(model, tmp_path):
    """SDFT: the forward KL to a moving teacher that sees the reference answer."""
    teacher = {"path": str(model), "ema_rate": RATE}
    tree = run_tree(
        tmp_path, teacher, branch={"teacher_context": ANSWER}, loss={"kind": "forward_kl"}
    )
    (tmp_path / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    tree["data"]["max_prompt_tokens"] = 128
    return tree | {"student": {"path": str(model)}, "steps": 3, "batch": {"size": 4}}


def test_a_run_with_a_privileged_prompt_matches_a_dense_training_loop(
    model, tree, monkeypatch, tmp_path
):
    tree["optimizer"] = {"lr": 1e-3, "beta2": 0.999, "weight_decay": 0.0, "clip_grad": 1.0}
    result = train_here(monkeypatch, model, tree)

    student = in_float64(model)
    average = torch.optim.swa_utils.get_ema_multi_avg_fn(decay=1 - RATE)
    teacher = torch.optim.swa_utils.AveragedModel(student, multi_avg_fn=average)
    teacher.update_parameters(student)  # The first call only copies.
    optimizer = torch.optim.AdamW(student.parameters(), weight_decay=0.0)
    shown = rendered(teacher_messages(ANSWER, "text"))
    curve = []
    for step, metrics in enumerate(result.rows[1:], 1):
        optimizer.zero_grad()
        loss = 0
        for ids in pd.read_parquet(result.run.rollout_file(step)).response_ids:
            own = distributions(student, rendered(CHAT[:-1]), ids)
            taught = distributions(teacher, shown, ids).detach()
            loss += forward_kl(own, taught, torch.tensor(ids).long()[:, None]).mean() / 4
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(student.parameters(), 1.0)
        curve.append((loss.item(), norm.item()))
        optimizer.param_groups[0]["lr"] = metrics["learning_rate"]
        optimizer.step()
        teacher.update_parameters(student)
    assert len(curve) == 3
    np.testing.assert_allclose(result.curve, curve, rtol=1e-4)

    # The checkpoint also holds the average, which must not end up in the converted model.
    megatron_to_hf(result.run.checkpoint(3), tmp_path / "converted")
    converted, trained = (
        distributions(one, shown, ids).detach()
        for one in (in_float64(tmp_path / "converted"), student)
    )
    np.testing.assert_allclose(converted, trained, atol=1e-3)


@pytest.mark.parametrize("rounding", ["nearest", "stochastic"])
def test_moves_of_less_than_half_a_bf16_ulp_add_up(model, rounding):
    """The student takes one step and stops. Each update then moves a weight by at most 1e-4."""
    rate = 0.01
    num_steps = 20
    teachers = {"moving": TeacherConfig(path=str(model), ema_rate=rate)}
    optimizer = {"rounding": rounding, "weight_decay": 0.0}
    config = run_config(model, {}, precision="bf16", teachers=teachers, optimizer=optimizer)
    with closing(MegatronTrainer(config)) as trainer:

        def weights(name):
            return torch.cat([p.detach().flatten() for p in trainer._scorable(name).parameters()])

        start = weights("student")
        assert torch.equal(weights("moving"), start)
        for step in range(num_steps):
            trainer.replica.step(random_samples((9,)), nll, learning_rate=0 if step else 0.01)
        student_moves = weights("student").double() - start
        teacher_moves = weights("moving").double() - start
    is_coarse = (start.abs() > 1 / 16) & (start.abs() < 1 / 8)
    assert torch.equal((start + rate * student_moves).bfloat16()[is_coarse], start[is_coarse])
    share = (
        teacher_moves[is_coarse]
        @ student_moves[is_coarse]
        / student_moves[is_coarse].square().sum()
    )
    # Without dithering, all these weights round alike, by up to 2^-12 of their move of 0.0018.
    limit = 0.14 if rounding == "nearest" else 0.01
    assert share.item() == pytest.approx(1 - (1 - rate) ** num_steps, rel=limit)


@pytest.mark.parametrize(
    ("teacher", "match"),
    [
        ({"ema_rate": 0}, r"teachers\.big\.ema_rate"),
        ({"ema_rate": 1.5}, r"teachers\.big\.ema_rate.*1\.5"),
        ({"ema_decay": 0.99}, r"teachers\.big\.ema_decay.*ema_rate"),
        ({"serve": {}}, r"teachers\.big\.ema_rate.*0\.4"),
        ({"endpoint": {"base_url": "http://127.0.0.1:1/v1", "model": "m"}}, r"big\.ema_rate.*0\.4"),
        ({"tokenizer": "own"}, r"teachers\.big\.ema_rate.*0\.4"),
        ({"path": "cache:other"}, r"teachers\.big\.path.*cache:other"),
        ({"precision": "bf16"}, r"teachers\.big\.precision.*bf16"),
    ],
)
def test_a_moving_teacher_must_start_as_the_student_in_the_trainer(tree, teacher, match):
    tree["teachers"]["big"] |= teacher
    with pytest.raises(ConfigError, match=match):
        make_config(tree)


@pytest.mark.parametrize(("rate", "meant"), [(0.999, "0.001"), (0.9, "0.1"), (0.5, ""), (1, "")])
def test_a_rate_that_looks_like_a_decay_stops_only_a_new_run(tree, rate, meant):
    tree["teachers"]["big"]["ema_rate"] = rate
    config = make_config(tree)
    problems = setting_problems(config)
    assert len(problems) == bool(meant)
    assert all(f"big.ema_rate: found {rate}" in one and f" {meant} " in one for one in problems)
    run = RunDir.of(config)
    run.create(config)
    run.write_progress({"step": 1})
    assert not setting_problems(config)


@pytest.mark.parametrize("section", ["heldout", "answers"])
def test_a_held_out_metric_needs_a_frozen_teacher(tree, section):
    metric = {"pool": "main", "teacher": "big"}
    tree["evaluate"] = {section: {"drift": metric}}
    with pytest.raises(ConfigError, match=rf"evaluate\.{section}\.drift\.teacher.*big"):
        make_config(tree)
    tree["teachers"]["start"] = tree["student"]
    metric["teacher"] = "start"
    assert make_config(tree).evaluate.teachers == {"drift": "start"}


def test_a_moving_teacher_cannot_write_fixed_answers(tree):
    tree["algorithm"]["branches"]["main"] = {
        "pool": "main",
        "teacher": "big",
        "fixed": {"generate": {}},
    }
    with pytest.raises(ConfigError, match=r"branches\.main\.fixed\.generate.*big.*ema_rate"):
        make_config(tree)


def test_a_moving_and_a_frozen_teacher_may_start_as_the_same_model(tree):
    tree["teachers"]["start"] = tree["student"]
    branches = tree["algorithm"]["branches"]
    branches["kept"] = {"pool": "main", "teacher": "big", "role": "preserve"}
    branches["anchor"] = {"pool": "main", "teacher": "start", "role": "recover"}
    assert unchanged_model_problems(make_config(tree)) == []
    del tree["teachers"]["big"]["ema_rate"]
    assert len(unchanged_model_problems(make_config(tree))) == 1


def test_a_frozen_teacher_is_stored_without_the_setting():
    assert "ema_rate" not in TeacherConfig(path="model").model_dump()
