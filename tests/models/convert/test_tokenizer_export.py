"""A written model has one chat template, all of its tokenizer's files and the code that it needs."""

import json
import shutil
from pathlib import Path

import pytest
from transformers import AutoTokenizer, ProcessorMixin

from megadistill.common.utils.model_files import read_settings
from megadistill.models.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.models.convert.hf_files import copy_auxiliary_files, writing_model
from megadistill.models.convert.merging import merge_linear
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.report.model_directory import place_model
from tests.helpers.tiny import write_model

OLD = "{{ 'old' }}"
NEW = "{{ 'new' }}"


def add_settings(file: Path, **settings: object) -> None:
    file.write_text(json.dumps(read_settings(file) | settings))


@pytest.fixture
def model(tmp_path):
    """A model whose user added `chat_template.jinja` to the older places for a template."""
    directory = write_model(tmp_path / "model")
    (directory / "chat_template.jinja").write_text(NEW)
    for name in ("tokenizer_config.json", "chat_template.json", "processor_config.json"):
        add_settings(directory / name, chat_template=OLD)
    return directory


def copied(source: Path, target: Path, tokenizer: Path | None = None) -> Path:
    target.mkdir()
    copy_auxiliary_files(source, target, tokenizer)
    return target


def placed(source: Path, target: Path) -> Path:
    for _ in range(2):  # The second call must recognize its own files.
        place_model(source, target, "card")
    return target


def assert_only_the_new_template(directory: Path) -> None:
    assert AutoTokenizer.from_pretrained(directory).chat_template == NEW
    assert ProcessorMixin.get_processor_dict(directory)[0]["chat_template"] == NEW
    assert not [file for file in directory.glob("*.j*") if OLD in file.read_text()]


@pytest.mark.parametrize(
    "write",
    [
        copied,
        placed,
        lambda model, out: merge_linear([model, model], out),
        lambda model, out: megatron_to_hf(hf_to_megatron(model, out.with_name("ckpt")), out),
    ],
    ids=["adapter", "recipe", "merge", "convert"],
)
def test_a_written_model_has_only_the_template_that_training_uses(model, write, tmp_path):
    (model / "tokenizer.model.v3").write_bytes(b"pieces")
    written = write(model, tmp_path / "out")
    assert_only_the_new_template(written)
    assert (written / "tokenizer.model.v3").read_bytes() == b"pieces"
    assert read_settings(model / "tokenizer_config.json")["chat_template"] == OLD


@pytest.mark.parametrize("write", [copied, placed])
def test_the_older_layout_is_kept_unless_the_processor_has_another_template(model, write, tmp_path):
    (model / "chat_template.jinja").unlink()
    same = write(model, tmp_path / "same")
    assert read_settings(same / "tokenizer_config.json")["chat_template"] == OLD
    assert not (same / "chat_template.jinja").exists()
    named = [{"name": "default", "template": NEW}]
    add_settings(model / "tokenizer_config.json", chat_template=named)
    assert_only_the_new_template(write(model, tmp_path / "edited"))


def test_a_merge_of_an_unsupported_family_keeps_its_processors_own_template(model, tmp_path):
    (model / "chat_template.jinja").unlink()
    (model / "processor_config.json").unlink()
    add_settings(model / "config.json", model_type="llava")
    add_settings(model / "chat_template.json", chat_template="{{ '<image>' }}")
    merged = merge_linear([model, model], tmp_path / "merged")
    assert ProcessorMixin.get_processor_dict(merged)[0]["chat_template"] == "{{ '<image>' }}"


def test_mistrals_own_tokenizer_file_is_kept_but_does_not_replace_the_template(model, tmp_path):
    package = Path(pytest.importorskip("mistral_common").__file__).parent
    add_settings(model / "config.json", model_type="mistral")
    (model / "tekken.json").symlink_to(max(package.glob("data/tekken*.json")))
    merged = merge_linear([model, model], tmp_path / "merged")
    assert (merged / "tekken.json").is_file()
    assert load_tokenizer(merged).chat_template == NEW


def test_an_adapter_may_bring_only_a_template_or_only_a_tokenizer(model, tmp_path):
    adapter = tmp_path / "adapter"
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.chat_template = None
    tokenizer.save_pretrained(adapter)
    assert_only_the_new_template(copied(model, tmp_path / "with_tokenizer", adapter))
    shutil.rmtree(adapter)
    adapter.mkdir()
    (model / "chat_template.jinja").rename(adapter / "chat_template.jinja")
    assert_only_the_new_template(copied(model, tmp_path / "with_template", adapter))


def test_a_sentencepiece_file_is_taken_from_the_base_only_for_the_same_vocabulary(model, tmp_path):
    specialist = shutil.copytree(model, tmp_path / "specialist")
    (model / "tokenizer.model").write_bytes(b"pieces")
    assert (copied(model, tmp_path / "adapted", specialist) / "tokenizer.model").exists()
    assert (merge_linear([specialist, model], tmp_path / "merged") / "tokenizer.model").exists()
    tokenizer = AutoTokenizer.from_pretrained(specialist)
    tokenizer.add_tokens(["<label>"])
    tokenizer.save_pretrained(specialist)
    assert not (copied(model, tmp_path / "grown", specialist) / "tokenizer.model").exists()


def test_only_a_family_that_needs_its_own_code_keeps_it(model, tmp_path, caplog):
    def written(name: str) -> tuple[set[str], set[str]]:
        with writing_model(tmp_path / name) as writer:
            writer.copy_metadata(model)
        files = sorted((tmp_path / name).iterdir())
        mapped = {file.name for file in files if b"auto_map" in file.read_bytes()}
        return mapped, {file.stem for file in files if file.suffix == ".py"}

    add_settings(model / "config.json", auto_map={"AutoModelForCausalLM": "modeling_own.Own"})
    add_settings(model / "tokenizer_config.json", auto_map={"AutoTokenizer": ["pieces.Own", None]})
    for name, code in {"modeling_own": "from .layers import A", "pieces": "", "train": ""}.items():
        (model / f"{name}.py").write_text(code)
    assert written("supported") == (set(), set())
    add_settings(model / "config.json", model_type="own")
    assert written("incomplete") == ({"tokenizer_config.json"}, {"pieces"})
    assert "layers.py" in caplog.text
    (model / "layers.py").touch()
    mapped, modules = written("own")
    assert mapped == {"config.json", "tokenizer_config.json"}
    assert modules == {"modeling_own", "layers", "pieces"}
