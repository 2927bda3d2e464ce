"""A specialist with the weights of its base model is an error, however it is stored and used."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from megadistill.common.utils.model_files import ADAPTER_CONFIG
from megadistill.launch.rundir import RunDir
from megadistill.models.weights import same_weights
from megadistill.models.weights.same_weights import have_same_weights
from megadistill.models.weights.weight_files import SINGLE_FILE
from megadistill.trainer.preflight import model_problems
from tests.helpers.specialists import add_labels, edit_json, write_base, write_specialist
from tests.helpers.tiny import camopd_tree, make_config
from tests.models.convert.test_peft_files import loaded
from tests.recipes.pipeline.test_wrong_models import CHECKS, problems_of


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    """A base model, a specialist, and a copy of each in another dtype and in shards."""
    folder = tmp_path_factory.mktemp("originals")
    write_specialist(write_base(folder / "base"), folder / "tuned")
    for name in ("base", "tuned"):
        copy = shutil.copytree(folder / name, folder / f"{name}_copy")
        (copy / SINGLE_FILE).unlink()
        loaded(folder / name).bfloat16().save_pretrained(copy, max_shard_size="4KB")
    (folder / "rows.jsonl").write_text('{"prompt": "Why?", "answer": "Because."}\n')
    return folder


@pytest.fixture(autouse=True)
def _in_a_copy(originals, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.chdir(shutil.copytree(originals, tmp_path / "copy"))


def saved(name, tensors):
    directory = shutil.copytree(Path("base"), Path(name))
    save_file(tensors, directory / SINGLE_FILE)
    return directory


@pytest.mark.parametrize(
    "dtypes",
    [[torch.bfloat16], [torch.float16], [torch.float64], [torch.bfloat16, torch.float32]],
    ids=str,
)
def test_weights_are_the_same_after_a_cast_by_torch(dtypes):
    model = loaded(Path("base"))
    for dtype in dtypes:
        model.to(dtype)
    cast = saved("cast", {name: tensor.clone() for name, tensor in model.state_dict().items()})
    assert have_same_weights(cast, Path("base"))
    assert have_same_weights(Path("base"), cast)
    assert not have_same_weights(cast, Path("tuned"))


@pytest.mark.parametrize("name", ["model.embed_tokens.weight", "model.norm.weight"])
def test_the_smallest_change_to_one_weight_is_a_difference(name, monkeypatch):
    monkeypatch.setattr(same_weights, "SAMPLE_ENTRIES", 4)
    monkeypatch.setattr(same_weights, "BLOCK_ENTRIES", 1000)
    tensors = {n: t.bfloat16() for n, t in load_file(Path("base", SINGLE_FILE)).items()}
    tensors[name].view(torch.int16).view(-1)[-1] += 1
    changed = saved("changed", tensors)
    for base in ("base", "base_copy"):
        assert have_same_weights(changed, Path(base), sampled=True)
        assert not have_same_weights(changed, Path(base))


def test_padding_rows_are_no_difference_but_those_of_added_tokens_are():
    labeled = write_specialist(Path("base"), Path("labeled"), add_labels)
    tensors = load_file(Path("base", SINGLE_FILE))
    name = "model.embed_tokens.weight"
    rows = load_file(labeled / SINGLE_FILE)[name][len(tensors[name]) :]
    padded = saved("padded", tensors | {name: torch.cat([tensors[name], rows])})
    assert have_same_weights(padded, Path("base"))
    shutil.copy(padded / SINGLE_FILE, labeled)
    assert not have_same_weights(labeled, Path("base"))


def mopd(**branch):
    branches = {n: {"pool": "general", "teacher": n, **branch} for n in ("general", "domain")}
    return {"kind": "mopd", "branches": branches}


def one_branch(**branch):
    return {"kind": "mopd", "branches": {"a": {"pool": "general", "teacher": "general", **branch}}}


def run_config(student, general, domain=None, algorithm=None, **teacher):
    paths = {"general": general, "domain": domain}
    teachers = {name: {"path": f"./{path}", **teacher} for name, path in paths.items() if path}
    tree = camopd_tree(student={"path": f"./{student}"}, teachers=teachers)
    tree["data"]["max_prompt_tokens"] = 16
    return make_config(tree | {"algorithm": algorithm or tree["algorithm"]})


@pytest.mark.parametrize(
    ("config", "key"),
    [
        (lambda: run_config("base_copy", "base", "base_copy"), "domain"),
        (lambda: run_config("base", "base", "base"), "domain"),
        (lambda: run_config("tuned", "base", "base_copy", mopd()), "domain"),
        (lambda: run_config("base", "base", "base_copy", chat_template="own"), "domain"),
        (lambda: run_config("base", "base_copy", algorithm=one_branch()), "general"),
        (lambda: run_config("base", "base_copy", algorithm=one_branch(), serve={}), "general"),
    ],
)
def test_a_new_run_rejects_a_specialist_that_is_its_base(config, key, monkeypatch):
    (problem,) = model_problems(config())
    assert problem.startswith(f"teachers.{key}.path: ")
    assert "same weights" in problem
    monkeypatch.setattr(RunDir, "whole_checkpoints", lambda self: [(1, self.path)])
    assert not model_problems(config())


RAFT = {"kind": "raft", "pool": "medical", "teacher": "general", "top_k": 8}
SEES_ANSWER = one_branch(teacher_context={"kind": "answer"})


@pytest.mark.parametrize(
    "config",
    [
        lambda: run_config("tuned_copy", "base", "tuned"),
        lambda: run_config("base", "base", "tuned", mopd()),
        lambda: run_config("tuned", "base", "base", mopd()),
        lambda: run_config("base", "base_copy", algorithm=RAFT),
        lambda: run_config("base", "base_copy", algorithm=SEES_ANSWER),
        lambda: run_config("base", "base_copy", algorithm=one_branch(), precision="fp8_emulated"),
    ],
)
def test_models_that_are_equal_by_design_are_accepted(config, caplog):
    assert not model_problems(config())
    assert "same weights" not in caplog.text


def test_one_of_several_teachers_that_equals_the_student_gets_a_warning(caplog):
    assert not model_problems(run_config("base", "tuned", "base_copy", mopd()))
    assert "teachers.domain.path: ./base_copy appears to have the same weights" in caplog.text


def test_an_adapter_that_an_earlier_release_merged_to_its_base_is_rejected(monkeypatch):
    Path("adapter").mkdir()
    Path("adapter", ADAPTER_CONFIG).write_text("{}")
    edit_json(Path("adapter", ADAPTER_CONFIG), base_model_name_or_path="./base", lora_alpha=0)
    monkeypatch.setattr(
        "megadistill.models.resolve._merged_adapter", lambda *_, **__: Path("base_copy")
    )
    (problem,) = model_problems(run_config("adapter", "tuned", algorithm=one_branch()))
    assert problem.startswith("student.path: ")
    assert "lora_alpha" in problem


@pytest.mark.parametrize("name", CHECKS)
def test_the_recipes_reject_a_specialist_that_is_its_base(name):
    shutil.rmtree("tuned")
    Path("base_copy").rename("tuned")
    assert "same weights" in problems_of(CHECKS[name])
