"""An evaluation reuses a model's answers only while its files are unchanged."""

import os
import shutil

import pytest

from megadistill.common.utils.hashing import WHOLE_BYTES
from megadistill.config.inference import ServedConfig
from megadistill.evaluate import compare
from megadistill.evaluate.model_versions import VERSIONS_FILE, versioned
from megadistill.inference.model_argument import ModelArgument
from tests.evaluate.test_evaluation import World
from tests.evaluate.test_tool_calls import tree
from tests.helpers.chat_templates import chat_tokenizer
from tests.inference.scripted import ScriptedEngine, use_engines
from tests.recipes.diagnose.models import write_letter_model, write_negating_adapter


def argument(path):
    return ModelArgument.of("mine", ServedConfig(path=str(path)))


def identity(root, path):
    return versioned(root, {"mine": argument(path)})["mine"].identity


def test_models_that_differ_in_one_unsampled_byte_are_told_apart(tmp_path):
    for name in "ab":
        file = write_letter_model(tmp_path / name, "a") / "extra.safetensors"
        file.write_bytes(bytes(100_000) + name.encode())
        os.truncate(file, WHOLE_BYTES + 1)
    released = argument(tmp_path / "a").identity
    assert argument(tmp_path / "b").identity == released
    assert identity(tmp_path, tmp_path / "a") == released
    assert identity(tmp_path, tmp_path / "b") != released
    assert identity(tmp_path, (tmp_path / "a").rename(tmp_path / "moved")) == released


def test_an_adapter_changes_with_the_base_model_that_it_names(tmp_path):
    adapter = write_negating_adapter(tmp_path / "lora", write_letter_model(tmp_path / "base", "a"))
    before = identity(tmp_path, adapter)
    write_letter_model(tmp_path / "base", "b")
    assert identity(tmp_path, adapter) != before == argument(adapter).identity


@pytest.mark.integration
def test_a_hub_model_answers_again_only_when_its_weights_are_updated(tmp_path, monkeypatch):
    repository = tmp_path / "hub" / "models--org--model"
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(repository.parent))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr(compare, "draw", lambda table, file: file)
    engine = ScriptedEngine(chat_tokenizer("qwen3"), lambda prompt: "7")
    use_engines(monkeypatch, lambda settings: engine)
    systems = {"mine": {"kind": "serve", "path": "org/model"}}
    world = World(tmp_path, {}, tree(tmp_path, systems, probe_arithmetic={"limit": 2}))

    def answers_after(commit, letter):
        (repository / "refs").mkdir(parents=True, exist_ok=True)
        (repository / "refs" / "main").write_text(commit * 40)
        write_letter_model(repository / "snapshots" / (commit * 40), letter)
        engine.prompts.clear()
        world.run()
        return len(engine.prompts)

    assert answers_after("1", "a") == 2
    (file,) = tmp_path.rglob(VERSIONS_FILE)
    file.unlink()  # Released versions did not write it.
    assert answers_after("2", "a") == 0
    assert answers_after("3", "b") == 2
    latest = identity(file.parent, "org/model")
    shutil.rmtree(repository)
    assert identity(file.parent, "org/model") == latest != argument("org/model").identity
