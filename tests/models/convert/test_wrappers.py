"""Multimodal wrappers and the newer families: conversion, merging, adapters and rejections."""

import json
import re
import shutil

import peft
import pytest
import torch
from safetensors.torch import save_file
from transformers import Gemma3Config

from megadistill.commands.verify.hugging_face import read_model
from megadistill.config.lora import LoraConfig
from megadistill.config.schema import ParallelConfig
from megadistill.models.architectures.families import parse_spec, read_spec
from megadistill.models.architectures.parallel_checks import parallel_problems, precision_problems
from megadistill.models.architectures.shapes import count_lora_parameters
from megadistill.models.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.models.convert.merging import merge_linear
from megadistill.models.convert.peft_files import merge_adapter, write_adapter
from megadistill.models.convert.pruning import prune_change
from megadistill.models.convert.text_model import TextModelReader
from megadistill.models.weight_checks import check_model_weights
from megadistill.models.weights.tensor_names import is_encoder, plain_name
from tests.models.convert.conftest import assert_same, read_all
from tests.models.megatron import oracle
from tests.models.megatron.jobs import MATRIX

CASES = {case.name: case for case in oracle.CASES}


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    root = tmp_path_factory.mktemp("families")
    return {name: oracle.write_model(CASES[name], root, torch.bfloat16) for name in MATRIX}


def rewritten(source, target, tensors=None, **settings):
    """Copy a model, with other tensors or other top-level settings."""
    shutil.copytree(source, target)
    if tensors is not None:
        copies = {name: tensor.clone() for name, tensor in tensors.items()}
        save_file(copies, target / "model.safetensors", {"format": "pt"})
    config = json.loads((source / "config.json").read_text())
    (target / "config.json").write_text(json.dumps(config | settings))
    return target


def unwrapped(source, target):
    """Write only the text model of a wrapper."""
    text = {plain_name(n): t for n, t in read_all(source).items() if not is_encoder(n)}
    rewritten(source, target, text)
    config = json.loads((source / "config.json").read_text())["text_config"]
    (target / "config.json").write_text(json.dumps(config))
    return target


def round_trip(source, directory):
    hf_to_megatron(source, directory / "megatron")
    back = megatron_to_hf(directory / "megatron", directory / "back")
    assert_same(read_all(back), read_all(source))
    return back


@pytest.mark.parametrize("name", MATRIX)
def test_a_round_trip_is_bitwise_exact(name, saved, tmp_path):
    source = rewritten(saved[name], tmp_path / "source")
    (source / "preprocessor_config.json").write_text('{"size":  8}')
    back = round_trip(source, tmp_path)
    assert (back / "preprocessor_config.json").read_text() == '{"size":  8}'
    model = read_model(back)
    assert type(model).__name__ in (source / "config.json").read_text()
    text = [p for key, p in model.named_parameters() if not is_encoder(key)]
    assert read_spec(source).num_parameters == sum(p.numel() for p in text)
    has_note = "neither trained nor measured" in (back / "README.md").read_text()
    assert has_note == isinstance(CASES[name].model, str)


def test_stacked_experts_and_mtp_layers_stay_as_published(saved, tmp_path):
    stacked = read_model(saved["qwen3_5_moe"], torch.bfloat16).state_dict()
    assert any(name.endswith("experts.gate_up_proj") for name in stacked)
    stacked = {name.replace("model.", "model.language_model.", 1): t for name, t in stacked.items()}
    stacked["mtp.layers.0.mlp.experts.0.up_proj.weight"] = torch.randn(3, 3)
    source = rewritten(saved["qwen3_5_moe"], tmp_path / "source", stacked)
    reader = TextModelReader(source)
    one_by_one = {plain_name(name): t for name, t in read_all(saved["qwen3_5_moe"]).items()}
    assert_same({name: reader(name) for name in reader.names}, one_by_one)
    round_trip(source, tmp_path)


def test_the_unused_keys_of_sharing_layers_are_kept(saved, tmp_path):
    name = "model.language_model.layers.3.self_attn.k_proj.weight"
    tensors = read_all(saved["gemma4_shared"])
    assert name not in tensors
    round_trip(
        rewritten(saved["gemma4_shared"], tmp_path / "s", tensors | {name: torch.ones(2, 2)}),
        tmp_path,
    )


@pytest.mark.parametrize("prefix", ["model.language_model.", "language_model.model."])
def test_both_prefixes_of_a_wrapper_are_read(prefix, saved, tmp_path):
    tensors = {
        name if is_encoder(name) else plain_name(name).replace("model.", prefix, 1): tensor
        for name, tensor in read_all(saved["gemma3_wrapped"]).items()
    }
    round_trip(rewritten(saved["gemma3_wrapped"], tmp_path / "source", tensors), tmp_path)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("language_model.", 3 * "language_model.", "repeated"),
        ("language_model.norm", "norm", "model.norm.weight"),
        ("model.visual", "value_head", "value_head"),
    ],
)
def test_wrong_tensor_names_are_rejected(old, new, problem, saved, tmp_path):
    tensors = {name.replace(old, new): t for name, t in read_all(saved["qwen3_5"]).items()}
    with pytest.raises(ValueError, match=problem):
        check_model_weights(rewritten(saved["qwen3_5"], tmp_path / "source", tensors))


@pytest.mark.parametrize("name", ["gemma3_wrapped", "gemma4_shared"])
def test_a_wrapper_merges_with_another_or_with_its_text_model(name, saved, tmp_path):
    first = read_all(saved[name])
    tripled = {key: tensor if is_encoder(key) else 3 * tensor for key, tensor in first.items()}
    other = rewritten(saved[name], tmp_path / "other", tripled)
    mean = {
        key: ((tensor.double() + tripled[key]) / 2).to(tensor.dtype)
        for key, tensor in first.items()
    }
    text = unwrapped(other, tmp_path / "text")
    assert read_spec(text) == read_spec(saved[name])
    for number, second in enumerate((other, text)):
        assert_same(read_all(merge_linear([saved[name], second], tmp_path / str(number))), mean)
    merged = merge_linear([text, saved[name]], tmp_path / "plain")
    assert_same(read_all(merged), {plain_name(k): t for k, t in mean.items() if not is_encoder(k)})
    assert_same(read_all(prune_change(other, text, tmp_path / "pruned", 0.5)), tripled)


def random_adapter(model, **settings):
    torch.manual_seed(0)
    adapted = peft.get_peft_model(model, peft.LoraConfig(r=2, lora_alpha=4, **settings))
    for name, parameter in adapted.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.1)
    return adapted


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("gemma3_wrapped", {"target_modules": "all-linear", "modules_to_save": ["lm_head"]}),
        ("ministral3", {"target_modules": ["q_proj", "lm_head"]}),
        ("qwen3_5", {"target_modules": ["in_proj_qkv", "qkv", "down_proj"]}),
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning:peft")
def test_an_adapter_on_a_wrapper_is_merged_as_peft_does(name, settings, tmp_path):
    base = oracle.write_model(CASES[name], tmp_path)
    adapted = random_adapter(read_model(base), **settings)
    adapted.save_pretrained(tmp_path / "adapter")
    found = read_model(merge_adapter(tmp_path / "adapter", tmp_path / "merged")).state_dict()
    torch.testing.assert_close(found, adapted.merge_and_unload().state_dict())


def test_our_adapter_for_a_wrapper_loads_in_peft_and_leaves_the_encoder_alone(tmp_path):
    base = oracle.write_model(CASES["gemma3_wrapped"], tmp_path)
    text = unwrapped(base, tmp_path / "text")
    lora = LoraConfig(rank=2, alpha=4)
    adapted = random_adapter(read_model(text), target_modules=[*lora.modules])
    tensors = peft.get_peft_model_state_dict(adapted)
    assert count_lora_parameters(read_spec(base), lora) == sum(t.numel() for t in tensors.values())
    (tmp_path / "ours").mkdir()
    write_adapter(tmp_path / "ours", tensors.items(), lora, str(base))
    adapted.save_pretrained(tmp_path / "theirs")
    loaded = peft.PeftModel.from_pretrained(read_model(base), tmp_path / "ours")
    assert not any("vision" in name and "lora" in name for name, _ in loaded.named_parameters())
    ids = torch.arange(9)[None]
    expected = adapted(input_ids=ids).logits
    torch.testing.assert_close(loaded(input_ids=ids).logits, expected)
    for adapter in ("ours", "theirs"):  # The second was made for the text model alone.
        merged = read_model(merge_adapter(tmp_path / adapter, tmp_path / f"{adapter} merged", base))
        torch.testing.assert_close(merged(input_ids=ids).logits, expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("name", "layout", "problem"),
    [
        ("qwen3_5", {"cp": 2}, "parallel.cp.*Gated DeltaNet"),
        ("qwen3_5", {"tp": 4}, "parallel.tp.*2 Gated DeltaNet key heads"),
        ("gemma4", {"tp": 4}, "parallel.tp.*2 key/value heads"),
        ("gemma4_shared", {"pp": 2}, "parallel.pp.*shared keys"),
        ("gemma4_shared", {"cp": 2}, "parallel.cp.*shared keys"),
        ("gemma4_shared", {"recompute": "full"}, "parallel.recompute.*shared keys"),
    ],
)
def test_an_unsupported_layout_is_reported(name, layout, problem, saved):
    (found,) = parallel_problems(read_spec(saved[name]), ParallelConfig(**layout), gpu=False)
    assert re.search(problem, found)


def test_fp8_needs_an_aligned_delta_net_projection(saved):
    spec = read_spec(saved["qwen3_5"])  # It has 224 outputs.
    assert not [*precision_problems(spec, "fp8_current", 2), *precision_problems(spec, "bf16", 4)]
    assert "224" in next(precision_problems(spec, "fp8_current", 4))


@pytest.mark.parametrize(
    ("name", "changes", "problem"),
    [
        ("granite4", {"num_local_experts": 8}, "num_local_experts: found 8"),
        ("granite4", {"layer_types": ["mamba"] * 4}, "layer_types.*mamba"),
        ("gemma4", {"enable_moe_block": True}, "num_experts: found None"),
        ("gemma4", {"use_bidirectional_attention": "all"}, "use_bidirectional_attention"),
        ("gemma4", {"num_kv_shared_layers": 3}, "num_kv_shared_layers: found 3"),
        ("qwen3_5_moe", {"linear_num_value_heads": 3}, "linear_num_value_heads: found 3"),
        ("qwen3_5", {"text_config": None}, "text_config.*qwen3_5_text"),
        ("qwen3_5", {"model_type": "jamba"}, r"jamba', expected one of deepseek_v3, .{,330}$"),
    ],
)
def test_an_unsupported_setting_is_reported(name, changes, problem, saved):
    with pytest.raises(ValueError, match=problem):
        parse_spec(json.loads((saved[name] / "config.json").read_text()) | changes)


def test_gemma_3_4b_relies_on_the_defaults_of_transformers():
    """Its published text_config has only these settings."""
    text = {"hidden_size": 2560, "intermediate_size": 10240, "num_hidden_layers": 34}
    text |= {"sliding_window": 1024, "rope_scaling": {"factor": 8.0, "rope_type": "linear"}}
    complete = Gemma3Config(text_config=json.loads(json.dumps(text))).to_dict()
    assert parse_spec({"model_type": "gemma3", "text_config": text}) == parse_spec(complete)


def test_a_custom_license_keeps_its_name_and_link(saved, tmp_path):
    source = rewritten(saved["gemma3_wrapped"], tmp_path / "source")
    terms = "license_name: health-terms\nlicense_link: https://example.org/terms\n"
    (source / "README.md").write_text(f"---\nlicense: other\n{terms}---\n")
    assert terms in (round_trip(source, tmp_path) / "README.md").read_text()
