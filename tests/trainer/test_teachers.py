"""Served teachers, teachers with another tokenizer, and rewards, in real steps of tiny models."""

import io
import json
import shutil

import numpy as np
import pytest
import torch
from rich.console import Console
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.config import ConfigError
from megadistill.evaluate.report.page import write_page
from megadistill.evaluate.report.status import show
from megadistill.launch.runtime.final_errors import CheckError
from megadistill.trainer import teacher_setup
from tests.helpers.vocabularies import TEXTS, byte_level, permuted
from tests.trainer.teacher_world import (
    distributions,
    endpoint,
    logprobs,
    run_tree,
    save,
    train_here,
)

pytestmark = pytest.mark.megatron

TOP_K = {"loss": {"kind": "top_k", "size": 8, "tail": True}}
METHODS = {
    "sampled": {},
    "selected": {"branch": {"mass": 0.6}, "advantage": {"early": 0.5}},
    "top_k": TOP_K,
    "accepted": {"tokens": {"kind": "accepted", "size": 100}},
    "reference": {"advantage": {"reference": "big", "scale": 1.25}},
    "student_top_k": {"loss": {"kind": "top_k", "side": "student", "temperature": 2.0}},
    "entropy_aware": {"loss": {"kind": "entropy_aware"}},
}
PARITY = {"parity": {"kind": "custom", "import_path": "tests.trainer.rewards.examples:id_parity"}}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("teachers")
    tokenizer = byte_level()
    save(root / "student", tokenizer, 0)
    save(root / "plain", tokenizer, 1)
    save(root / "padded", tokenizer, 1, padding=200)
    shuffled, new_ids = permuted(tokenizer)
    save(root / "permuted", shuffled, 1, new_ids)
    save(root / "other", byte_level(315, TEXTS, headers=True), 2)
    return root


@pytest.fixture
def trained(models, tmp_path, monkeypatch):
    def run(model, method=None, changes=None, **teacher):
        name = f"run-{len(list(tmp_path.iterdir()))}"
        tree = run_tree(tmp_path, {"path": str(models / model), **teacher}, name, **(method or {}))
        return train_here(monkeypatch, models / "student", tree | (changes or {}))

    monkeypatch.setenv("TEACHER_KEY", "secret")
    return run


def at(url):
    return {"base_url": url, "model": "big", "api_key_env": "TEACHER_KEY"}


def status(run):
    console = Console(file=io.StringIO(), width=200)
    show(run, console)
    return console.file.getvalue()


@pytest.mark.parametrize("method", [name for name in METHODS if name != "reference"])
def test_a_teacher_with_permuted_ids_gives_the_same_losses(trained, method):
    plain = trained("plain", METHODS[method])
    result = trained("permuted", METHODS[method], tokenizer="own")
    np.testing.assert_allclose(result.curve, plain.curve, rtol=1e-5, atol=1e-5)
    assert result.rows[1]["main/aligned_fraction"] == 1.0


def test_permuted_ids_give_the_same_losses_when_the_text_is_tokenized_again(trained, monkeypatch):
    make = teacher_setup.Aligner

    def retokenizing(*vocabularies):
        aligner = make(*vocabularies)
        aligner._is_relabeling = False
        return aligner

    monkeypatch.setattr(teacher_setup, "Aligner", retokenizing)
    result = trained("permuted", tokenizer="own")
    np.testing.assert_allclose(result.curve, trained("plain").curve, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("placement", [{}, {"serve": {}}])
def test_another_tokenizer_trains_on_the_gaps_of_its_own_rendering(trained, models, placement):
    result = trained("other", tokenizer="own", **placement)
    student, teacher = (AutoTokenizer.from_pretrained(models / n) for n in ("student", "other"))
    model = AutoModelForCausalLM.from_pretrained(models / "other")
    losses = []
    for row in result.rollouts.itertuples():
        answer = {"role": "assistant", "content": student.decode(row.response_ids[:-1])}
        ids = teacher.apply_chat_template([*row.messages, answer], return_dict=False)
        count = len(teacher.encode(answer["content"], add_special_tokens=False)) + 1
        # Byte-level names have one character per byte, so they show where each token is cut.
        names = teacher.convert_ids_to_tokens(ids[-count:-1])
        cuts = [("".join(names[:n]), name) for n, name in enumerate([*names, "end"])]
        expected = dict(zip(cuts, logprobs(model, ids)[-count:], strict=True))
        names = student.convert_ids_to_tokens(row.response_ids[:-1].tolist())
        cuts = [("".join(names[:n]), name) for n, name in enumerate([*names, "end"])]
        assert row.aligned.tolist() == [cut in expected for cut in cuts]
        gaps = np.array([expected.get(cut, np.nan) for cut in cuts]) - row.student_logprobs
        losses.append(-np.nansum(gaps * row.student_logprobs) / len(cuts))
    assert result.rows[1]["loss"] == pytest.approx(np.mean(losses), rel=1e-4)
    assert 0.5 < result.rows[1]["main/aligned_fraction"] < 1
    assert "aligned" in status(result.run)


def test_a_top_k_loss_with_another_tokenizer_is_finite_and_positive(trained):
    for method in ("top_k", "student_top_k"):
        curve = np.array(trained("other", METHODS[method], tokenizer="own").curve)
        assert (np.isfinite(curve) & (curve > 0)).all()


def test_a_low_aligned_fraction_stops_the_run(trained):
    with pytest.raises(CheckError, match=r"min_aligned_fraction.*'main'.*99%"):
        trained("other", changes={"checks": {"min_aligned_fraction": 0.99}}, tokenizer="own")


@pytest.mark.parametrize("placement", [{}, {"serve": {}}])
def test_another_tokenizer_that_was_not_declared_is_rejected(trained, placement):
    with pytest.raises(ConfigError, match=r"teachers\.big\.path.*tokenizer: own"):
        trained("permuted", **placement)


@pytest.mark.parametrize("method", ["sampled", "selected", "top_k", "accepted", "reference"])
def test_a_served_teacher_gives_the_losses_of_one_in_the_trainer(trained, models, method):
    plain = trained("plain", METHODS[method])
    served = trained("plain", METHODS[method], serve={"replicas": 2})
    np.testing.assert_allclose(served.curve, plain.curve, rtol=1e-4, atol=1e-5)
    with endpoint(models / "plain") as url:
        outside = trained("plain", METHODS[method], endpoint=at(url))
    np.testing.assert_allclose(outside.curve, plain.curve, rtol=1e-4, atol=1e-5)
    noise = served.rows[0]
    assert noise["noise/big/engines"] < 1e-4 < 0.1 < noise["noise/big/gap"]
    assert "teachers.big: the mean absolute gap" in status(served.run)


def test_top_k_ids_that_only_a_served_teacher_has_are_left_out(trained, models):
    result = trained("padded", {"loss": {"kind": "top_k", "size": 8}}, serve={})
    student, teacher = (
        AutoModelForCausalLM.from_pretrained(models / n) for n in ("student", "padded")
    )
    losses = []
    for row in result.rollouts.itertuples():
        ids = [*row.prompt_ids, *row.response_ids]
        ours, theirs = (distributions(m, ids)[-len(row.response_ids) :] for m in (student, teacher))
        values = []
        for student_V, teacher_V in zip(ours, theirs, strict=True):
            top = [i for i in teacher_V.topk(8).indices.tolist() if i < len(student_V)]
            p, q = student_V[top].log_softmax(0), teacher_V[top].log_softmax(0)
            values.append((p.exp() * (p - q)).sum())
        losses.append(torch.stack(values).mean())
    assert result.rows[1]["loss"] == pytest.approx(np.mean(losses), rel=1e-4)


def test_selection_by_the_gaps_to_a_served_copy_of_the_student_is_rejected(
    trained, models, monkeypatch
):
    shutil.copytree(models / "student", models / "copy")
    # The preflight checks accept such a copy only if another branch has something to teach.
    monkeypatch.setattr("megadistill.trainer.preflight.unchanged_model_problems", lambda config: [])
    with pytest.raises(CheckError, match=r"main\.mass: found 0\.6.*equals the student"):
        trained("copy", METHODS["selected"], serve={})


def test_an_endpoint_with_another_tokenizer_than_its_path_is_rejected(trained, models):
    with (
        endpoint(models / "permuted") as url,
        pytest.raises(ConfigError, match="another tokenizer"),
    ):
        trained("plain", endpoint=at(url))


def test_an_endpoint_whose_context_is_one_token_short_is_rejected(trained, models):
    with (
        endpoint(models / "plain", max_model_len=160) as url,
        pytest.raises(ConfigError, match="161"),
    ):
        trained("plain", endpoint=at(url))


def test_an_endpoint_needs_no_weights_here_and_may_fail_for_a_while(trained, models, monkeypatch):
    monkeypatch.setattr("megadistill.inference.rollout.teachers.endpoint.RETRY_DELAY_S", 0.0)
    shutil.copytree(
        models / "plain", models / "bare", ignore=shutil.ignore_patterns("*.safetensors")
    )
    with endpoint(models / "plain", failures=[503, 429]) as url:
        assert len(trained("bare", endpoint=at(url), changes={"checkpoint": {}}).curve) == 2


def test_raft_can_use_a_served_teacher_without_a_temperature(trained, tmp_path):
    file = tmp_path / "answers.jsonl"
    file.write_text('{"prompt": "ask", "answer": "the answer"}\n')
    raft = {"kind": "raft", "pool": "main", "teacher": "big", "top_k": 8, "temperature": 1}
    pools = {"main": {"sources": [{"kind": "file", "path": str(file)}]}}
    data = {"max_prompt_tokens": 64, "heldout_fraction": 0, "pools": pools}
    changes = {"algorithm": raft | {"max_tokens": 64}, "data": data}
    served = trained("plain", changes=changes, serve={})
    np.testing.assert_allclose(
        served.curve, trained("plain", changes=changes).curve, rtol=1e-4, atol=1e-5
    )


@pytest.mark.parametrize("loss", ["sampled", "jsd"])
def test_branches_with_and_without_a_teacher_train_together(trained, models, tmp_path, loss):
    branches = {
        "task": {"pool": "main", "rewards": PARITY},
        "main": {"pool": "main", "teacher": "big"},
    }
    schedule = {"kind": "cycle", "order": ["task", "main"]}
    result = trained("plain", {"branches": branches, "schedule": schedule, "loss": {"kind": loss}})
    rollouts = result.rollouts
    student = AutoModelForCausalLM.from_pretrained(models / "student")
    parity = rollouts.messages.map(lambda messages: int(messages[0]["content"][-1]) % 2)
    rewards = [np.mean(ids % 2 == p) for ids, p in zip(rollouts.response_ids, parity, strict=True)]
    assert [json.loads(text)["parity"] for text in rollouts.rewards] == pytest.approx(rewards)
    advantages = np.reshape(rewards, (3, 2)) - np.reshape(rewards, (3, 2)).mean(1, keepdims=True)
    means = [
        logprobs(student, [*row.prompt_ids, *row.response_ids])[-len(row.response_ids) :].mean()
        for row in rollouts.itertuples()
    ]
    assert result.rows[1]["loss"] == pytest.approx(-np.mean(advantages.ravel() * means), rel=1e-4)
    assert result.rows[1]["task/reward"] == pytest.approx(np.mean(rewards))
    assert result.rows[2]["main/gap"] < 0
    assert "reward" in status(result.run)
    page = write_page(result.run, tmp_path / "report.html").read_text()
    assert "highest reward" in page
    assert "mean reward" in page
