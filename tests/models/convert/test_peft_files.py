"""Adapters against the `peft` library: what we write it loads, and what it writes we merge as it does."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, PreTrainedModel

from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from megadistill.config.lora import LoraConfig
from megadistill.config.schema import StudentConfig
from megadistill.inference.model_argument import model_hash
from megadistill.inference.weight_sync.files import publish_adapter
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import AdapterSpec
from megadistill.models.convert.adapters import adapted_linears
from megadistill.models.convert.peft_files import merge_adapter, write_adapter
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.models.weights.weight_files import StoredTensor
from tests.helpers.tiny import CHAT_TEMPLATE, make_tokenizer
from tests.models.convert.conftest import assert_same, read_all

IDS = torch.arange(40).reshape(2, 20)


@pytest.fixture(scope="module")
def base(models: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    return in_fp32(models["qwen3-untied"], tmp_path_factory.mktemp("base"))


def in_fp32(source: Path, directory: Path) -> Path:
    """A copy with weights small enough for the order of sums not to show."""
    model = loaded(source)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(0.2)
    model.save_pretrained(directory)
    return directory


def loaded(directory: Path) -> PreTrainedModel:
    model: PreTrainedModel = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
    return model


def logits(model: torch.nn.Module) -> torch.Tensor:
    with torch.no_grad():
        found: torch.Tensor = model(input_ids=IDS).logits
    return found


def adapter(base: Path, directory: Path, **settings: Any) -> dict[str, torch.Tensor]:
    """Have peft write a random adapter; returns the model that it merges."""
    torch.manual_seed(1)
    chosen = {"r": 4, "lora_alpha": 6, "target_modules": ["q_proj", "down_proj"], **settings}
    adapted = peft.get_peft_model(loaded(base), peft.LoraConfig(**chosen))
    with torch.no_grad():
        for parameter in adapted.parameters():
            if parameter.requires_grad:
                parameter.add_(0.1 * torch.rand_like(parameter))
    adapted.save_pretrained(str(directory))
    merged: dict[str, torch.Tensor] = adapted.merge_and_unload().state_dict()
    return merged


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"use_rslora": True, "rank_pattern": {"down_proj": 2}},
        {"alpha_pattern": {r"layers\.1\.self_attn\.q_proj": 9}},
        {"modules_to_save": ["lm_head"]},
        {"use_dora": True},
    ],
    ids=str,
)
def test_adapter_merging_matches_peft(base: Path, tmp_path: Path, settings: dict[str, Any]) -> None:
    expected = adapter(base, tmp_path / "adapter", **settings)
    found = read_all(merge_adapter(tmp_path / "adapter", tmp_path / "merged"))
    assert found.keys() == expected.keys()
    changed = [name for name in found if not torch.equal(found[name], read_all(base)[name])]
    assert len(changed) == 8 + len(settings.get("modules_to_save", []))
    for name, tensor in found.items():
        torch.testing.assert_close(tensor, expected[name], atol=1e-6, rtol=1e-5)


@pytest.mark.parametrize(
    ("saved", "tying"),
    [
        (["embed_tokens"], False),
        (["lm_head"], False),
        (["embed_tokens", "lm_head"], False),
        (["embed_tokens"], True),
    ],
    ids=str,
)
@pytest.mark.filterwarnings(
    "ignore:Model has `tie_word_embeddings=True`", "ignore:Input and output"
)
def test_merging_into_a_tied_model_unties_it_and_matches_peft(
    models: dict[str, Path], tmp_path: Path, saved: list[str], tying: bool
) -> None:
    tied = in_fp32(models["llama-tied"], tmp_path / "tied")
    adapter(tied, tmp_path / "adapter", modules_to_save=saved, ensure_weight_tying=tying)
    expected = logits(peft.PeftModel.from_pretrained(loaded(tied), str(tmp_path / "adapter")))
    merged = merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    assert not read_spec(merged).tied_embeddings
    torch.testing.assert_close(logits(loaded(merged)), expected, atol=1e-5, rtol=1e-4)


@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`")
def test_an_adapter_of_the_head_is_merged(base: Path, tmp_path: Path) -> None:
    expected = adapter(base, tmp_path / "adapter", target_modules=["lm_head"])
    merged = loaded(merge_adapter(tmp_path / "adapter", tmp_path / "merged"))
    torch.testing.assert_close(merged.state_dict(), expected)


@pytest.mark.integration
def test_exported_adapters_load_in_peft_and_in_megadistill(base: Path, tmp_path: Path) -> None:
    lora = LoraConfig(rank=3, alpha=5, targets=("k_proj", "o_proj", "gate_proj"))
    spec = read_spec(base)
    spec = replace(spec, adapters=AdapterSpec(rank=3, scale=5 / 3, modules=lora.modules))
    torch.manual_seed(3)
    tensors = {
        row.at(layer).hf[0]: 0.3 * torch.randn(row.shape(spec))
        for layer in range(spec.num_layers)
        for linear in adapted_linears(spec)
        for row in linear.rows
    }
    assert len(tensors) == 4 * 3 * 2
    (tmp_path / "ours").mkdir()
    write_adapter(tmp_path / "ours", iter(tensors.items()), lora, str(base))
    adapted = peft.PeftModel.from_pretrained(loaded(base), str(tmp_path / "ours"))
    expected = logits(adapted)
    assert (expected - logits(loaded(base))).abs().max() > 0.01
    merged = resolve_model(f"{tmp_path / 'ours'}::{base}")
    assert merged == resolve_model(str(tmp_path / "ours"))
    torch.testing.assert_close(logits(loaded(merged)), expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"peft_type": "IA3"}, "peft_type: found 'IA3', expected 'LORA'"),
        ({"bias": "all"}, "bias: found 'all', expected 'none'"),
        ({"layer_replication": [[0, 2]]}, "layer_replication: found"),
        ({"init_lora_weights": "pissa_niter_4"}, "init_lora_weights: found 'pissa_niter_4'"),
        ({"init_lora_weights": "lora_ga"}, "init_lora_weights: found 'lora_ga'"),
        ({"lora_alpha": None}, "lora_alpha: found None, expected a number"),
        ({"base_model_name_or_path": "/none"}, "base_model_name_or_path: .*/none"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_unsupported_adapter_settings_are_rejected(
    base: Path, tmp_path: Path, change: dict[str, Any], message: str
) -> None:
    write_adapter(tmp_path, [], LoraConfig(rank=1, alpha=1), str(base))
    settings = json.loads((tmp_path / ADAPTER_CONFIG).read_text())
    (tmp_path / ADAPTER_CONFIG).write_text(json.dumps(settings | change))
    with pytest.raises(ValueError, match=message):
        merge_adapter(tmp_path, tmp_path / "merged")


def test_the_merged_model_uses_the_chat_template_of_the_adapter(base: Path, tmp_path: Path) -> None:
    """A base that has a template of its own, in a file, which would win over the adapter's setting."""
    model = shutil.copytree(base, tmp_path / "base")
    make_tokenizer(["a b"]).save_pretrained(model)
    (model / "generation_config.json").write_text('{"eos_token_id": 2}')
    adapter(model, tmp_path)
    merged = merge_adapter(tmp_path, tmp_path / "without")
    assert load_tokenizer(merged).chat_template == CHAT_TEMPLATE
    make_tokenizer(["a b"]).save_pretrained(tmp_path, save_jinja_files=False)
    settings = tmp_path / "tokenizer_config.json"
    settings.write_text(settings.read_text().replace("<|assistant|>", "<|user|>"))
    merged = merge_adapter(tmp_path, tmp_path / "with")
    assert load_tokenizer(merged).chat_template == CHAT_TEMPLATE.replace(
        "<|assistant|>", "<|user|>"
    )
    assert (merged / "generation_config.json").is_file()


def test_a_weight_sync_reads_none_of_the_base_weights(base: Path, tmp_path: Path) -> None:
    student = StudentConfig(path=str(base), lora=LoraConfig(rank=1, alpha=1))
    with mock.patch.object(StoredTensor, "first_values") as read:
        published = publish_adapter([("a", torch.zeros(1))], tmp_path, 1, student)
    assert published.files[0].is_file()
    read.assert_not_called()


def test_a_directory_without_an_adapter_config_is_rejected(base: Path, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"no adapter_config\.json"):
        merge_adapter(base, tmp_path / "merged")


def test_adapter_tensors_that_match_no_base_module_are_rejected(base: Path, tmp_path: Path) -> None:
    adapter(base, tmp_path)
    tensors = load_file(tmp_path / ADAPTER_WEIGHTS)
    save_file(
        {**tensors, "base_model.model.other.lora_A.weight": IDS.float()}, tmp_path / ADAPTER_WEIGHTS
    )
    with pytest.raises(ValueError, match=r"found \['base_model\.model\.other\.lora_A\.weight'\]"):
        merge_adapter(tmp_path, tmp_path / "merged")


@pytest.mark.parametrize(
    "settings",
    [
        {"target_modules": "all-linear", "exclude_modules": ["o_proj"]},
        {"target_modules": r".*\.[02]\.mlp\.(up|down)_proj", "exclude_modules": ".*2.*up_proj"},
        {"layers_to_transform": 0},
        {"layers_to_transform": [1, 3], "layers_pattern": "layers"},
        {"modules_to_save": ["norm", "k_proj"], "target_modules": ["q_proj", "absent"]},
    ],
    ids=str,
)
def test_modules_are_selected_as_peft_selects_them(
    models: dict[str, Path], tmp_path: Path, settings: dict[str, Any]
) -> None:
    expected = adapter(in_fp32(models["qwen2-untied"], tmp_path / "b"), tmp_path / "a", **settings)
    torch.testing.assert_close(read_all(merge_adapter(tmp_path / "a", tmp_path / "out")), expected)


def test_modules_that_an_older_peft_saved_for_their_ending_are_merged(models, tmp_path):
    base = in_fp32(models["qwen2-untied"], tmp_path / "b")
    norms = ["norm", "input_layernorm", "post_attention_layernorm"]
    expected = adapter(base, tmp_path / "a", modules_to_save=norms)
    edit_settings(tmp_path / "a" / ADAPTER_CONFIG, modules_to_save=["norm"])
    torch.testing.assert_close(read_all(merge_adapter(tmp_path / "a", tmp_path / "out")), expected)


@pytest.fixture(scope="module")
def saved(base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    adapter(base, directory := tmp_path_factory.mktemp("saved"))
    return directory


def edit_settings(file: Path, **changes: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


@pytest.mark.parametrize(
    ("settings", "rewrite", "message"),
    [
        ({}, lambda key, tensor: None, "no tensors.*ZeRO-3"),
        ({}, lambda key, tensor: torch.zeros(0), "16 empty.*ZeRO-3"),
        ({}, lambda key, tensor: tensor.flatten(), r"\(\d+,\), expected"),
        ({}, lambda key, tensor: tensor * torch.nan, "NaN"),
        ({}, lambda key, tensor: None if "lora_B" in key else tensor, "lacks 8 .*lora_B"),
        ({}, lambda key, tensor: None if ".3." in key else tensor, r"lacks 4 .*layers\.3"),
        ({"target_modules": ["q_proj", "down_proj", "v_proj"]}, None, "lacks 8 .*v_proj"),
        ({"target_modules": ["q_proj"]}, None, "down_proj.*target_modules"),
        ({"target_modules": "("}, None, "regular expression"),
        ({"modules_to_save": ["lm_head"]}, None, "lacks 1 .*lm_head"),
        ({"use_dora": True}, None, "lacks 8 .*magnitude"),
        ({"r": 8}, None, r"\(4, 48\), expected \(8, 48\)"),
    ],
)
def test_an_adapter_that_contradicts_its_config_is_rejected(
    saved: Path, tmp_path: Path, settings: dict[str, Any], rewrite: Any, message: str
) -> None:
    directory = shutil.copytree(saved, tmp_path / "adapter")
    edit_settings(directory / ADAPTER_CONFIG, **settings)
    if rewrite:
        tensors = {k: rewrite(k, t) for k, t in load_file(saved / ADAPTER_WEIGHTS).items()}
        save_file({k: t for k, t in tensors.items() if t is not None}, directory / ADAPTER_WEIGHTS)
    with pytest.raises(ValueError, match=message):
        merge_adapter(directory, tmp_path / "merged")
    assert not (tmp_path / "merged").exists()


@pytest.mark.parametrize("name", ["model.safetensors", "non_lora_trainables.bin"])
def test_other_weights_beside_an_adapter_are_rejected(
    saved: Path, tmp_path: Path, name: str
) -> None:
    directory = shutil.copytree(saved, tmp_path / "adapter")
    (directory / name).touch()
    with pytest.raises(ValueError, match=name):
        merge_adapter(directory, tmp_path / "merged")


def test_a_qlora_adapter_is_merged_into_the_base_that_the_user_names(
    base: Path, saved: Path, tmp_path: Path
) -> None:
    directory = shutil.copytree(saved, tmp_path / "adapter")
    quantized = shutil.copytree(base, tmp_path / "4bit")
    edit_settings(quantized / "config.json", quantization_config={"quant_method": "bitsandbytes"})
    for named in (tmp_path / "gone", directory, quantized):
        edit_settings(directory / ADAPTER_CONFIG, base_model_name_or_path=str(named))
        with pytest.raises(ValueError, match=r"--base MODEL.*ADAPTER::MODEL"):
            merge_adapter(directory, tmp_path / "merged")
    expected = read_all(merge_adapter(saved, tmp_path / "expected"))
    assert_same(read_all(merge_adapter(directory, tmp_path / "option", base)), expected)
    assert_same(read_all(merge_adapter(f"{directory}::{base}", tmp_path / "name")), expected)
    assert model_hash(f"{directory}::{base}") != model_hash(f"{directory}::{quantized}")
    with pytest.raises(ValueError, match=ADAPTER_CONFIG):
        resolve_model(f"{base}::{base}")


def test_an_unsupported_lora_target_lists_the_valid_targets(
    models: dict[str, Path],
) -> None:
    """Phi holds projections together, which no configuration names."""
    adapters = AdapterSpec(rank=2, scale=1.0, modules=LoraConfig(rank=2, alpha=2).modules)
    spec = replace(read_spec(models["phi3-tied"]), adapters=adapters)
    with pytest.raises(ValueError, match=r"student\.lora\.targets: .*\['down_proj', 'o_proj'\]"):
        adapted_linears(spec)
