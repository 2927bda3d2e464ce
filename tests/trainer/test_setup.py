"""What a run takes from its models before it loads them."""

from pathlib import Path

import pytest

from megadistill.config import ConfigError, RunConfig
from megadistill.evaluate.heldout import text_span
from megadistill.trainer.preflight import longest_answered
from megadistill.trainer.setup import start_file
from tests.helpers.tiny import (
    Tree,
    camopd_tree,
    make_config,
    raft_tree,
    sft_tree,
    write_model_config,
)


@pytest.fixture
def models(tmp_path: Path) -> Tree:
    """A student with a context of 200 tokens, and a teacher with one of 184."""
    student = write_model_config(tmp_path / "student", max_position_embeddings=200)
    teacher = write_model_config(tmp_path / "teacher", max_position_embeddings=184)
    return {"student": {"path": str(student)}, "teachers": {"general": {"path": str(teacher)}}}


def raft(models: Tree, *, response: int = 16, **settings: str | int) -> RunConfig:
    tree = raft_tree(**models, rollout={"max_tokens": response})
    tree["algorithm"] |= settings
    return make_config(tree)


@pytest.mark.parametrize(("asked", "bound"), [(50, 50), (200, 200), (999, 200)])
def test_prompt_and_answer_must_fit_the_student(models: Tree, asked: int, bound: int) -> None:
    tree = sft_tree(student=models["student"])
    tree["algorithm"] |= {"max_tokens": asked}
    assert longest_answered(make_config(tree)) == bound
    assert longest_answered(raft(models, max_tokens=asked, context="none")) == bound


@pytest.mark.parametrize(("context", "room"), [("answer", 104), ("other", 52)])
def test_the_answer_limit_leaves_room_for_the_response_and_teacher_prompt(
    models: Tree, context: str, room: int
) -> None:
    assert longest_answered(raft(models, context=context)) == room
    assert longest_answered(raft(models, context=context, max_tokens=room - 1)) == room - 1


def test_responses_that_leave_no_room_are_an_error(models: Tree) -> None:
    assert longest_answered(raft(models, response=119)) == 1
    with pytest.raises(ConfigError, match=r"rollout.max_tokens: .*120.*teachers.general.*184"):
        longest_answered(raft(models, response=120))


def test_there_is_no_answer_limit_without_answers() -> None:
    assert longest_answered(make_config(camopd_tree())) is None


def test_the_initial_measurement_is_cached_by_weights_texts_and_precision_but_not_seed(
    models: Tree, tmp_path: Path
) -> None:
    def file(last: int = 3, **changes: object) -> Path | None:
        tree = raft_tree(**models) | {"evaluate": {"texts": str(tmp_path)}} | changes
        return start_file(make_config(tree), {"answers": [text_span([1, 2, last], 1)]})

    for name in ("student", "teacher"):
        (tmp_path / name / "model.safetensors").write_text("weights")
    found = [file(), file(last=4), file(precision="fp8_emulated")]
    assert file(seed=7, optimizer={"lr": 0.5}) == found[0]
    for name in ("student", "teacher"):
        (tmp_path / name / "model.safetensors").write_text("others")
        found.append(file())
    assert len(set(found)) == 5
    assert file(evaluate={}) is None
