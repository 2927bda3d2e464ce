"""Names of models on the hub: their revisions, and what the cache has."""

import os
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from huggingface_hub import snapshot_download

from megadistill.common.locate import TOKENIZER_FILES, locate
from megadistill.launch import slurm
from megadistill.models.convert.model_card import Origin, model_card
from megadistill.models.resolve import resolve_model
from tests.prepare import mock_hub
from tests.prepare.published import Repository

FIRST, SECOND = "a" * 40, "b" * 40


@pytest.fixture
def cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The snapshots of org/name, of which the first is its main branch."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    folder = tmp_path / "models--org--name"
    for revision in (FIRST, SECOND):
        (folder / "snapshots" / revision).mkdir(parents=True)
    (folder / "refs").mkdir()
    (folder / "refs" / "main").write_text(FIRST)
    return folder / "snapshots"


def test_a_name_may_pin_a_revision(cached: Path) -> None:
    assert resolve_model("org/name") == cached / FIRST
    assert resolve_model(f"org/name@{SECOND}") == cached / SECOND
    with pytest.raises(ValueError, match="run `hf download org/name --revision v1`"):
        resolve_model("org/name@v1")


def test_model_card_metadata_omits_the_base_revision(cached: Path) -> None:
    bases = {"student": f"org/name@{SECOND}"}
    card = model_card(Origin(name="new", method="Made up.", bases=bases))
    assert "\nbase_model:\n- org/name\n" in card
    assert f"| org/name@{SECOND} | student |" in card


def test_a_rejected_download_names_the_http_status(tmp_path, monkeypatch):
    monkeypatch.setattr(mock_hub._Handler, "_response", lambda handler: (403, {}, b""))
    with mock_hub.serve([], tmp_path), pytest.raises(ValueError, match=r"org/model.*403"):
        resolve_model("org/model")


NEEDED = ["config.json", "model.safetensors", "tokenizer.json", "chat_template.jinja"]
OTHERS = ["README.md", "LICENSE.txt", "merges.txt", "trainer_state.json", "original/params.json"]
MODEL = Repository(
    name="org/model",
    commit=FIRST,
    files=dict.fromkeys([*NEEDED, *OTHERS, "consolidated.safetensors"], b"{}"),
)


@pytest.mark.parametrize("download", [True, False])
def test_a_cached_model_needs_only_the_files_that_are_loaded(tmp_path, download):
    with mock_hub.serve([MODEL], tmp_path):
        snapshot = snapshot_download(MODEL.name, allow_patterns=NEEDED)
    with mock_hub.offline(tmp_path):
        assert resolve_model(MODEL.name, download=download) == Path(snapshot)


COPIES = [
    *("original/config.json", "original/model.safetensors", "original/tokenizer.model"),
    *("metal/model.bin", "onnx/tokenizer.json", "fp8 [old]/model.safetensors"),
    *("consolidated.safetensors", "consolidated.safetensors.index.json", "optimizer.safetensors"),
    *("checkpoint-5/model.safetensors", "checkpoint-5/adapter_config.json"),
]
ADAPTER = ["adapter_config.json", "adapter_model.safetensors"]


@pytest.mark.parametrize(
    ("loaded", "others"),
    [
        ([*NEEDED, "additional_chat_templates/tools.jinja"], COPIES),
        (["config.json", "model.safetensors.index.json", "model-1-of-1.safetensors"], COPIES),
        (ADAPTER, [f"last-checkpoint/{name}" for name in ADAPTER]),
        ([*NEEDED, *(f"lora_adapter/{name}" for name in ADAPTER)], COPIES),
        (
            [*NEEDED, "modules.json", "1_Pooling/config.json", "2_Dense/model.safetensors"],
            ["onnx/model.onnx", "pytorch_model.bin", "checkpoint-5/model.safetensors"],
        ),
        (["tokenizer_config.json", "params.json", "consolidated.safetensors"], []),
        (["config.json", "small/config.json", "small/model.safetensors"], []),
    ],
    ids=["single", "sharded", "adapter", "verl", "encoder", "only Mistral's", "in a subfolder"],
)
def test_only_the_files_that_are_loaded_are_downloaded(tmp_path, monkeypatch, loaded, others):
    repository = replace(MODEL, files=dict.fromkeys([*loaded, *others], b"{}"))
    with mock_hub.serve([repository], tmp_path) as hub:
        locate("model", MODEL.name, files=TOKENIZER_FILES)
        snapshot = locate("model", MODEL.name)
        assert sorted(name for _, name in hub.downloads) == sorted(loaded)
        hub.repositories.clear()  # A job must find the snapshot complete.
        monkeypatch.setenv("SLURM_JOB_ID", "7")
        monkeypatch.setattr(mock_hub._Handler, "_response", lambda _: hub.downloads.clear())
        assert locate("model", MODEL.name) == snapshot
        assert hub.downloads


@pytest.mark.parametrize("name", NEEDED)
def test_a_needed_file_that_the_cache_lacks_is_named(tmp_path, name):
    with mock_hub.serve([MODEL], tmp_path):
        snapshot_download(MODEL.name, ignore_patterns=[name, "README.md"])
        with pytest.raises(ValueError, match=f"lacks {name}; run `hf download org/model`"):
            resolve_model(MODEL.name, download=False)


@pytest.mark.parametrize("files", [None, ["config.json"]])
def test_only_the_tokenizer_of_a_checkpoints_base_is_downloaded(tmp_path, files):
    (tmp_path / "config.json").write_text("{}")
    with mock_hub.serve([MODEL], tmp_path / "hub") as hub:
        model = resolve_model(f"{tmp_path}::{MODEL.name}", files=files)
    assert (model / "tokenizer.json").is_file()
    assert (MODEL.name, "model.safetensors") not in hub.downloads


def test_a_job_uses_the_cached_snapshot_without_asking_the_hub(tmp_path, monkeypatch):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    with mock_hub.serve([MODEL], tmp_path) as hub:
        submitted = resolve_model(MODEL.name)
        hub.repositories[MODEL.name] = replace(MODEL, commit=SECOND)
        monkeypatch.setenv("SLURM_JOB_ID", "7")
        assert resolve_model(MODEL.name) == submitted
        monkeypatch.delenv("SLURM_JOB_ID")
        assert resolve_model(MODEL.name).name == SECOND


@pytest.mark.parametrize("cache", ["shared", "cleaned", "other"])
def test_a_job_keeps_the_commit_of_its_submission_if_its_cache_has_it(tmp_path, monkeypatch, cache):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.setattr(slurm, "make_sacct_usable", lambda: None)
    with mock_hub.serve([MODEL], tmp_path / "hub") as hub:
        submitted = resolve_model(MODEL.name)
        with slurm.submission():
            job_variables = os.environ | {"SLURM_JOB_ID": "7"}
        hub.repositories[MODEL.name] = replace(MODEL, commit=SECOND)
        assert resolve_model(MODEL.name).name == SECOND
        if cache == "cleaned":
            shutil.rmtree(submitted)
        job_cache = tmp_path / ("other" if cache == "other" else "hub")
        with (
            patch.dict(os.environ, job_variables),
            patch("huggingface_hub.constants.HF_HUB_CACHE", str(job_cache)),
        ):
            commit = resolve_model(MODEL.name).name
    assert commit == (submitted.name if cache == "shared" else SECOND)


@pytest.mark.parametrize("has_listing", [True, False])
def test_a_job_downloads_what_the_cache_lacks(tmp_path, monkeypatch, has_listing):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with mock_hub.serve([MODEL], tmp_path):
        resolve_model(MODEL.name, files=["config.json"])
        if not has_listing:
            shutil.rmtree(tmp_path / "models--org--model" / "trees")
        assert (resolve_model(MODEL.name) / "model.safetensors").is_file()
