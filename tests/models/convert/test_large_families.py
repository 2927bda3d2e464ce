"""The largest families: their published forms and sizes, and the settings that are refused."""

import json
import re

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from megadistill.config.lora import LoraConfig
from megadistill.config.schema import ParallelConfig
from megadistill.models.architectures.families import parse_spec, read_spec
from megadistill.models.architectures.parallel_checks import parallel_problems
from megadistill.models.architectures.quantization import QuantizedModelError
from megadistill.models.architectures.shapes import check_lora, lora_targets
from megadistill.models.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.models.convert.peft_files import write_adapter
from megadistill.models.convert.source_tensors import model_tensors
from megadistill.models.convert.text_model import TextModelReader
from megadistill.models.resolve import looks_quantized, resolve_model
from megadistill.models.weight_checks import check_model_weights, check_served_weights
from megadistill.models.weights.dequantize import dequantized
from megadistill.models.weights.tensor_names import is_encoder
from megadistill.recipes.fit.supported import architecture_problem
from tests.helpers.published_sizes import PUBLISHED
from tests.models.convert.conftest import assert_same, read_all
from tests.models.convert.test_wrappers import CASES, rewritten, round_trip
from tests.models.megatron import oracle

NAMES = ("gpt_oss", "deepseek_v3", "glm4_moe_lite", "gemma4_moe", "muse_glimmer", "nemotron_h")


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    root = tmp_path_factory.mktemp("large")
    return {name: oracle.write_model(CASES[name], root, torch.bfloat16) for name in NAMES}


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("MEGADISTILL_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.mark.parametrize("name", PUBLISHED)
def test_a_published_size_has_the_parameters_that_transformers_builds(name):
    config = transformers.AutoConfig.for_model(**PUBLISHED[name])
    auto = transformers.AutoModelForCausalLM
    if "text_config" in PUBLISHED[name]:
        auto = transformers.AutoModelForImageTextToText
    with torch.device("meta"):
        model = auto.from_config(config)
    count = sum(p.numel() for key, p in model.named_parameters() if not is_encoder(key))
    assert parse_spec(PUBLISHED[name]).num_parameters == count
    assert parse_spec(json.loads(config.to_json_string())) == parse_spec(PUBLISHED[name])


def in_mxfp4(source, target):
    """Replace the experts with random MXFP4 ones. Returns the weights as transformers reads them."""
    torch.manual_seed(0)
    settings = {"intermediate_size": 64, "quantization_config": {"quant_method": "mxfp4"}}
    stored, expected = read_all(source), read_all(source)
    for name in [name for name in stored if name.endswith("_proj")]:
        shape = (4, 128 if "gate_up" in name else 64, 2)
        blocks = stored[f"{name}_blocks"] = torch.randint(256, (*shape, 16), dtype=torch.uint8)
        scales = stored[f"{name}_scales"] = torch.randint(115, 126, shape, dtype=torch.uint8)
        stored[f"{name}_bias"] = expected[f"{name}_bias"] = torch.randn(shape[:2]).bfloat16()
        expected[name] = convert_moe_packed_tensors(blocks, scales)
        del stored[name]
    rewritten(source, target, stored, **settings)
    return expected


def test_the_mxfp4_release_is_trained_from_an_exact_bf16_copy(saved, tmp_path, cache):
    expected = in_mxfp4(saved["gpt_oss"], tmp_path / "release")
    check_served_weights(tmp_path / "release")
    assert not cache.exists()  # vLLM serves it as it is.
    check_model_weights(tmp_path / "release")
    assert_same(read_all(dequantized(tmp_path / "release")), expected)
    hf_to_megatron(tmp_path / "release", tmp_path / "megatron")
    back = megatron_to_hf(tmp_path / "megatron", tmp_path / "back")
    assert_same(read_all(back), expected)
    assert "quantization_config" not in (back / "config.json").read_text()


@pytest.mark.integration
def test_an_adapter_is_merged_into_the_copy_of_the_release(saved, tmp_path):
    expected = in_mxfp4(saved["gpt_oss"], tmp_path / "release")
    assert not looks_quantized(str(tmp_path / "release"))
    stem = "model.layers.0.self_attn.o_proj"
    names = [f"base_model.model.model.layers.{n}.self_attn.o_proj.lora_" for n in range(4)]
    tensors = {f"{name}A.weight": torch.ones(1, 128) for name in names}
    tensors |= {f"{name}B.weight": torch.ones(64, 1) for name in names}
    lora = LoraConfig(rank=1, alpha=1, targets="o_proj")
    (tmp_path / "adapter").mkdir()
    write_adapter(tmp_path / "adapter", tensors.items(), lora, str(tmp_path / "release"))
    merged = read_all(resolve_model(str(tmp_path / "adapter")))
    assert merged.keys() == expected.keys()
    assert merged[f"{stem}.weight"].equal(expected[f"{stem}.weight"] + 1)


def test_a_merged_checkpoint_keeps_the_routers_bias_in_fp32(saved):
    tensors = dict(model_tensors(saved["deepseek_v3"], torch.bfloat16).items)
    assert tensors["model.layers.1.mlp.gate.e_score_correction_bias"].dtype == torch.float32


def test_a_stage_without_any_adapter_is_refused():
    spec = parse_spec(PUBLISHED["Nemotron-3-Nano"])
    check_lora(spec, lora_targets(spec), pp=8)
    with pytest.raises(ValueError, match=r"parallel\.pp.*13 to 18"):
        check_lora(spec, ["q_proj"], pp=8)


def test_missing_scales_are_named(saved, tmp_path):
    in_mxfp4(saved["gpt_oss"], tmp_path / "release")
    file = tmp_path / "release" / "model.safetensors"
    kept = {n: t for n, t in load_file(file).items() if not n.endswith("down_proj_scales")}
    save_file({name: tensor.clone() for name, tensor in kept.items()}, file)
    with pytest.raises(ValueError, match="down_proj_scales: found none"):
        check_model_weights(file.parent)


def test_the_fp8_release_of_deepseek_is_scaled_block_by_block(saved, tmp_path):
    torch.manual_seed(0)
    stored, expected = read_all(saved["deepseek_v3"]), read_all(saved["deepseek_v3"])
    for name in [name for name in stored if name.endswith("_proj.weight")]:
        rows, columns = stored[name].shape
        stored[name] = (torch.randn(rows, columns) ** 5).clamp(-448, 448).to(torch.float8_e4m3fn)
        scales = stored[f"{name}_scale_inv"] = torch.rand(-(-rows // 24), -(-columns // 40))
        spread = torch.kron(scales, torch.ones(24, 40))[:rows, :columns]
        expected[name] = (stored[name].float() * spread).bfloat16()
    settings = {"quant_method": "fp8", "weight_block_size": [24, 40]}
    release = rewritten(
        saved["deepseek_v3"], tmp_path / "fp8", stored, quantization_config=settings
    )
    check_model_weights(release)
    assert_same(read_all(dequantized(release)), expected)


def test_other_quantizations_of_these_families_are_refused(saved, tmp_path):
    model = rewritten(saved["gpt_oss"], tmp_path / "m", quantization_config={"quant_method": "awq"})
    with pytest.raises(QuantizedModelError, match="awq"):
        read_spec(model)


def test_layers_for_multi_token_prediction_are_kept_but_not_trained(saved, tmp_path):
    tensors = read_all(saved["glm4_moe_lite"])
    extra = {n.replace("layers.2.", "layers.3."): t for n, t in tensors.items() if "layers.2." in n}
    extra["model.layers.3.eh_proj.weight"] = torch.randn(64, 128).bfloat16()
    source = rewritten(saved["glm4_moe_lite"], tmp_path / "source", tensors | extra)
    assert {*TextModelReader(source).names} == tensors.keys()
    round_trip(source, tmp_path)
    without = rewritten(source, tmp_path / "without", num_nextn_predict_layers=0)
    with pytest.raises(ValueError, match=r"unexpected.*layers\.3"):
        check_model_weights(without)


@pytest.mark.parametrize("is_original", [True, False])
def test_nemotron_h_keeps_the_names_of_either_form(is_original, saved, tmp_path):
    model = transformers.AutoModelForCausalLM.from_pretrained(saved["nemotron_h"])
    model.save_pretrained(tmp_path / "source", save_original_format=is_original)
    names = read_all(round_trip(tmp_path / "source", tmp_path))
    assert ("backbone.norm_f.weight" if is_original else "model.norm_f.weight") in names


@pytest.mark.parametrize(
    ("name", "changes", "problem"),
    [
        ("gpt_oss", {"swiglu_alpha": 1.0}, "swiglu_alpha: found 1.0"),
        ("gpt_oss", {"num_experts_per_tok": 5}, "num_experts_per_tok: found 5"),
        ("deepseek_v3", {"rope_interleave": False}, "rope_interleave: found False"),
        ("deepseek_v3", {"norm_topk_prob": False}, "norm_topk_prob"),
        ("deepseek_v3", {"scoring_func": "softmax"}, "scoring_func: found 'softmax'"),
        ("deepseek_v3", {"n_group": 4}, "n_group: found 4"),
        ("deepseek_v3", {"kv_lora_rank": None}, "kv_lora_rank: found None"),
        ("glm4_moe_lite", {"first_k_dense_replace": 2}, "first_k_dense_replace: found 2"),
        ("nemotron_h", {"moe_latent_size": 32}, "moe_latent_size: found 32"),
        ("nemotron_h", {"layers_block_type": ["mamba", "gdn"]}, "layers_block_type.*gdn"),
        ("nemotron_h", {"time_step_limit": [0.0, 0.1]}, "time_step_limit"),
    ],
)
def test_an_unsupported_setting_is_named(name, changes, problem, saved):
    with pytest.raises(ValueError, match=problem):
        parse_spec(json.loads((saved[name] / "config.json").read_text()) | changes)


@pytest.mark.parametrize(
    ("name", "layout", "problem"),
    [
        ("Nemotron-3-Nano", {"cp": 2}, "parallel.cp.*Mamba-2"),
        ("GLM-4.7-Flash", {"tp": 8}, "parallel.tp.*20 attention heads"),
        ("gpt-oss-20b", {"pp": 32}, "parallel.pp.*24 layers"),
    ],
)
def test_an_unsupported_layout_is_named(name, layout, problem):
    parallel = ParallelConfig(**layout, sequence_parallel="tp" in layout)
    assert re.match(
        problem, next(parallel_problems(parse_spec(PUBLISHED[name]), parallel, gpu=True))
    )


def test_the_later_stages_get_the_extra_layers():
    stages = parse_spec(PUBLISHED["DeepSeek-V3"]).stages(8)
    assert [layer for stage in stages for layer in stage] == [*range(61)]
    assert (len(stages[0]), {len(stage) for stage in stages}) == (7, {7, 8})


@pytest.mark.parametrize("name", NAMES)
def test_the_fit_refuses_them_by_name(name, saved):
    assert name.removesuffix("_moe") in architecture_problem(read_spec(saved[name]))
