"""The default of `--base`, from cards that other tools and megadistill itself write."""

import json
from pathlib import Path

import pytest
from huggingface_hub import ModelCard, ModelCardData

from megadistill.models.convert.model_card import Origin, model_card
from megadistill.recipes.pipeline.inputs.base_model import named_base, with_adapter_base
from tests.helpers.tiny import write_model, write_model_config


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def foreign(name, base_model):
    card = ModelCard(f"---\n{ModelCardData(base_model=base_model)}\n---\n# A model\n")
    card.save(write_model_config(Path(name)) / "README.md")
    return name


def ours(name, *bases, **others):
    roles = {f"merged {number}": base for number, base in enumerate(bases)}
    card = model_card(Origin(name="x", method="A method.", bases=roles, **others))
    (write_model_config(Path(name)) / "README.md").write_text(card)
    return name


@pytest.mark.parametrize("named", ["org/instruct", ["org/instruct"]])
def test_a_card_names_the_base_as_a_string_or_a_list(named):
    assert named_base(foreign("tuned", named))[0] == "org/instruct"


@pytest.mark.parametrize("named", [None, ["org/a", "org/b"]])
def test_a_card_without_exactly_one_base_asks_for_the_flag(named):
    with pytest.raises(ValueError, match=r"tuned: .*--base"):
        named_base(foreign("tuned", named))


def test_exports_of_exports_and_merges_lead_back_to_the_pinned_base():
    first = ours("runs/sft_1/export", "org/instruct@v2", teachers={"teacher a": "org/large"})
    second = ours("runs/sft_2/export", first)
    merged = ours("merged", second, "org/instruct@v2")
    assert {named_base(model)[0] for model in (first, second, merged)} == {"org/instruct@v2"}
    Path(first).rename("gone")
    with pytest.raises(ValueError, match=r"sft_1/export.*--base"):
        named_base(second)


def test_a_local_base_is_not_confused_with_the_pretrained_model_in_its_card(tmp_path):
    base = tmp_path / foreign("a/b/models/_instruct_", "org/pretrained")
    export = ours("runs/sft/export", str(base))
    assert ModelCard.load(f"{export}/README.md").data.base_model == ["org/pretrained"]
    Path("runs/sft/config.yaml").write_text(f"student: {{path: {base}}}")
    assert named_base(export)[0] == str(base)
    base.rename("moved")
    with pytest.raises(ValueError, match=r"_instruct_.*--base"):
        named_base(export)


def test_an_adapter_is_merged_into_its_own_base_unless_that_is_unusable(tmp_path):
    config = tmp_path / "lora" / "adapter_config.json"
    config.parent.mkdir()
    write_model(tmp_path / "own")
    config.write_text(json.dumps({"base_model_name_or_path": "own"}))
    assert named_base("lora")[0] == str(tmp_path / "own")
    assert with_adapter_base("lora", "org/other") == f"lora::{tmp_path / 'own'}"
    config.write_text(json.dumps({"base_model_name_or_path": "/gone"}))
    assert with_adapter_base("lora", "org/other") == "lora::org/other"


def test_a_trainer_checkpoint_has_the_base_in_the_card_of_its_run():
    foreign("run", "org/instruct")
    write_model_config(Path("run/checkpoint-500"))
    assert named_base("run/checkpoint-500")[0] == "org/instruct"
