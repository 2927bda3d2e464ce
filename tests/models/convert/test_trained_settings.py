"""A checkpoint of another trainer converts only with the settings that it was trained with.

The records have the names, defaults and layouts of Megatron-LM, slime, Megatron-Bridge and verl.
"""

import json
import os
import shutil
import signal
from argparse import Namespace
from collections import OrderedDict
from dataclasses import asdict

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
import yaml
from transformers import AutoConfig
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from megadistill.models.architectures.families import parse_spec
from megadistill.models.convert.checkpoint import CheckpointReader
from megadistill.models.convert.chunks import COMMON_FILE, COMMON_KEY
from megadistill.models.convert.conversion import HF_DIR, hf_to_megatron, megatron_to_hf
from megadistill.models.convert.trained_settings import trained_differences
from tests.helpers.specialists import edit_json
from tests.migrations.support import run_cli
from tests.models.convert.conftest import SHAPE, assert_same, read_all

ARGUMENTS = {
    "num_attention_heads": 4,
    "num_query_groups": 1,
    "position_embedding_type": "rope",
    "rotary_base": 10000,
    "rotary_percent": 1.0,
    "rotary_interleaved": False,
    "rotary_seq_len_interpolation_factor": None,
    "use_rope_scaling": False,
    "rope_scaling_factor": 8.0,
    "rope_type": None,
    "rotary_scaling_factor": 1.0,
    "mscale": 1.0,
    "mscale_all_dim": 0.0,
    "no_rope_freq": None,
    "max_position_embeddings": 4096,
    "window_size": None,
    "window_attn_skip_freq": None,
    "normalization": "RMSNorm",
    "norm_epsilon": 1e-6,
    "apply_layernorm_1p": False,
    "apply_query_key_layer_scaling": True,
    "swiglu": True,
    "squared_relu": False,
    "softmax_scale": None,
    "softmax_type": "vanilla",
    "untie_embeddings_and_output_weights": True,
    "moe_router_topk": 2,
    "moe_router_score_function": "softmax",
    "moe_router_pre_softmax": False,
    "moe_router_topk_scaling_factor": None,
    "moe_router_num_groups": None,
    "moe_router_group_topk": None,
}
"""Megatron-LM's arguments for a plain Llama, which include many that it never reads."""
LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LLAMA3 |= {"original_max_position_embeddings": 8192}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 4096}
EXPERTS = {"model_type": "qwen3_moe", "num_experts": 8, "moe_intermediate_size": 8}
EXPERTS |= {"num_experts_per_tok": 2, "norm_topk_prob": True}
DEEPSEEK = {
    "model_type": "deepseek_v3",
    "num_key_value_heads": 4,
    **dict.fromkeys(["kv_lora_rank", "qk_rope_head_dim", "qk_nope_head_dim", "v_head_dim"], 8),
    "n_routed_experts": 32,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 8,
    "rope_scaling": YARN | {"factor": 40, "mscale": 1.0, "mscale_all_dim": 1.0},
}
SLIME_DEEPSEEK = {
    "rope_type": "yarn",
    "rotary_scaling_factor": 40.0,
    "mscale_all_dim": 1.0,
    "moe_router_pre_softmax": True,
    "moe_router_score_function": "sigmoid",
    "moe_router_num_groups": 8,
    "moe_router_group_topk": 4,
    "moe_router_topk_scaling_factor": 2.5,
}


@pytest.fixture(scope="module")
def original(models, tmp_path_factory):
    checkpoint = hf_to_megatron(models["llama-untied"], tmp_path_factory.mktemp("trained") / "iter")
    shutil.rmtree(checkpoint / HF_DIR)
    return checkpoint


@pytest.fixture
def checkpoint(original, tmp_path):
    return shutil.copytree(original, tmp_path / "actor" / "dist_ckpt")


def save_arguments(checkpoint, **changes):
    torch.save({"args": Namespace(**ARGUMENTS | changes)}, checkpoint / COMMON_FILE)


def found(checkpoint, **config):
    spec = parse_spec({"model_type": "llama", **SHAPE, **config})
    return "; ".join(trained_differences(CheckpointReader(checkpoint), spec))


def test_another_rope_base_converts_only_with_the_trained_value(
    checkpoint, models, tmp_path, capsys
):
    model = shutil.copytree(models["llama-untied"], tmp_path / "model")
    save_arguments(checkpoint, rotary_base=1_000_000)
    command = f"convert hf {checkpoint} {tmp_path / 'out'} --model {model}"
    assert run_cli(command) == 2
    assert "rope_theta = 1000000 (not 10000.0)" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
    megatron_to_hf(checkpoint, tmp_path / "forced", model=model, force=True)
    edit_json(model / "config.json", rope_parameters={"rope_type": "default", "rope_theta": 1e6})
    assert run_cli(command) == 0
    assert AutoConfig.from_pretrained(tmp_path / "out").rope_parameters["rope_theta"] == 1e6
    assert_same(read_all(tmp_path / "out"), read_all(model))


@pytest.mark.parametrize(
    ("arguments", "config", "key"),
    [
        ({"num_attention_heads": 8}, {"num_attention_heads": 8}, "num_attention_heads"),
        ({"norm_epsilon": 1e-5}, {"rms_norm_eps": 1e-5}, "rms_norm_eps"),
        ({"use_rope_scaling": True}, {"rope_scaling": LLAMA3}, "llama3"),
        (
            {"rotary_seq_len_interpolation_factor": 2},
            {"rope_scaling": {"type": "linear", "factor": 2.0}},
            "linear",
        ),
        (
            {"position_embedding_type": "yarn", "rotary_scaling_factor": 4.0},
            {"rope_scaling": YARN},
            "yarn",
        ),
        (
            {"rotary_percent": 0.5},
            {"model_type": "phi3", "partial_rotary_factor": 0.5, "rms_norm_eps": 1e-6},
            "rotated channels",
        ),
        ({"no_rope_freq": 2}, {"no_rope_layers": [1, 0, 1, 0]}, "RoPE"),
        ({"window_size": (7, 0)}, {"model_type": "mistral", "sliding_window": 8}, "sliding_window"),
        (
            {"window_size": (7, 0), "window_attn_skip_freq": 2},
            {"model_type": "ministral", "sliding_window": 8, "sliding_window_pattern": 2},
            "sliding_window",
        ),
        ({"softmax_scale": 0.1}, {"model_type": "granite", "attention_multiplier": 0.1}, "softmax"),
        ({"untie_embeddings_and_output_weights": False}, {"tie_word_embeddings": True}, "share_"),
        (SLIME_DEEPSEEK, DEEPSEEK, None),
        (
            SLIME_DEEPSEEK | {"rotary_scaling_factor": 1.0},
            DEEPSEEK | {"rope_scaling": None},
            None,
        ),
        ({}, EXPERTS, None),
        ({"moe_router_pre_softmax": True}, EXPERTS | {"norm_topk_prob": False}, None),
    ],
    ids=str,
)
def test_arguments_agree_only_with_the_equivalent_config(checkpoint, arguments, config, key):
    save_arguments(checkpoint, **arguments)
    assert not found(checkpoint, **config)
    if key:
        assert key in found(checkpoint)
        save_arguments(checkpoint)
        assert key in found(checkpoint, **config)


@pytest.mark.parametrize(
    ("arguments", "config", "key"),
    [
        ({"rotary_interleaved": True}, {}, "rotary_interleaved"),
        ({"position_embedding_type": "none"}, {}, "RoPE"),
        ({"apply_layernorm_1p": True}, {}, "zero-centered"),
        ({"swiglu": False, "quick_geglu": True}, {}, "hidden_act"),
        ({"activation_func_clamp_value": 7.0}, {}, "swiglu_limit"),
        ({"softmax_type": "off-by-one"}, {}, "softmax_type"),
        ({"qk_l2_norm": True}, {}, "qk_l2_norm"),
        ({"use_mup": True}, {}, "use_mup"),
        ({"norm_epsilon": "small"}, {}, "small"),
        ({"use_rope_scaling": True}, {"rope_scaling": LLAMA3 | {"factor": 32.0}}, "32"),
        ({"moe_router_topk": 4}, EXPERTS, "num_experts_per_tok"),
        ({"moe_router_pre_softmax": True}, EXPERTS, "norm_topk_prob"),
        ({"moe_router_score_function": "sigmoid"}, EXPERTS, "scoring_func"),
        ({"moe_router_topk_scaling_factor": 2.5}, EXPERTS, "routed_scaling_factor"),
        (SLIME_DEEPSEEK | {"moe_router_group_topk": 2}, DEEPSEEK, "topk_group"),
        (SLIME_DEEPSEEK | {"mscale_all_dim": 0.0}, DEEPSEEK, "softmax scale"),
    ],
    ids=str,
)
def test_an_argument_that_changes_the_function_is_named(checkpoint, arguments, config, key):
    save_arguments(checkpoint, **arguments)
    assert key in found(checkpoint, **config)


@pytest.mark.parametrize(
    "arguments",
    [
        {"rope_scaling_factor": 32.0, "rotary_scaling_factor": 40.0, "rope_type": "rope"},
        {"moe_router_topk": 8, "moe_router_score_function": "sigmoid"},
        {"position_embedding_type": "learned_absolute", "use_rotary_position_embeddings": True},
        {"window_size": (4095, 0)},
        {"softmax_scale": 8**-0.5},
        {"megatron_to_hf_mode": "bridge", "swiglu": False},
    ],
    ids=str,
)
def test_an_argument_without_effect_is_accepted(checkpoint, arguments):
    save_arguments(checkpoint, **arguments)
    assert not found(checkpoint)


@pytest.mark.parametrize(
    ("settings", "config"),
    [
        ({"rotary_base": 500000}, {"rope_theta": 5e5}),
        ({"transformer": {"layernorm_epsilon": 1e-5}}, {"rms_norm_eps": 1e-5}),
        ({"rope_scaling": True, "rope_scaling_factor": 8.0}, {"rope_scaling": LLAMA3}),
        ({"scale_factor": 8.0, "old_context_len": 8192}, {"rope_scaling": LLAMA3}),
        (
            {"position_embedding_type": "yarn", "yarn_rotary_scaling_factor": 4.0},
            {"rope_scaling": YARN},
        ),
    ],
    ids=str,
)
def test_megatron_bridges_run_config_is_compared(checkpoint, settings, config):
    model = {
        "_target_": "megatron.bridge.models.gpt_provider.GPTModelProvider",
        "activation_func": {"_target_": "torch.nn.functional.silu", "_call_": False},
        "rope_scaling": False,
        "rope_scaling_factor": 1.0,
        "rotary_scaling_factor": None,
    }
    (checkpoint / "run_config.yaml").write_text(yaml.safe_dump({"model": model | settings}))
    assert found(checkpoint)
    assert not found(checkpoint, **config)


@pytest.mark.megatron
def test_verls_copies_of_both_configs_are_compared(checkpoint, models, tmp_path):
    from megatron.core.transformer import TransformerConfig

    sizes = {"num_layers": 4, "hidden_size": 32, "num_attention_heads": 4}
    settings = asdict(TransformerConfig(**sizes, normalization="RMSNorm"))
    plain = {key: value for key, value in settings.items() if not callable(value)}
    (checkpoint.parent / "transformer_config.json").write_text(json.dumps(plain, default=str))
    assert found(checkpoint) == "rms_norm_eps = 1e-05 (not 1e-06)"
    assert not found(checkpoint, rms_norm_eps=1e-5, rope_theta=5e5, rope_scaling=LLAMA3)
    (checkpoint.parent / "transformer_config.json").unlink()
    saved = shutil.copytree(models["llama-untied"], checkpoint.parent / "huggingface")
    edit_json(saved / "config.json", rope_parameters={"rope_theta": 1e6})
    with pytest.raises(ValueError, match="rope_theta = 1000000"):
        megatron_to_hf(checkpoint, tmp_path / "out", model=models["llama-untied"])


@pytest.mark.megatron
@pytest.mark.parametrize("weights", [(1.0, 0.0), (0.7, 0.0), (1.0, 1.0), (1.0, 0.5)])
def test_yarn_is_accepted_if_megatron_and_transformers_scale_alike(checkpoint, weights):
    from megatron.core.models.common.embeddings import (
        yarn_rotary_pos_embedding as megatron,
    )

    scales = dict(zip(("mscale", "mscale_all_dim"), weights, strict=True))
    save_arguments(checkpoint, position_embedding_type="yarn", rotary_scaling_factor=4.0, **scales)
    config = AutoConfig.for_model("llama", **SHAPE, rope_scaling=YARN | scales)
    _, factor = ROPE_INIT_FUNCTIONS["yarn"](config, "cpu")
    is_same = factor == pytest.approx(megatron._yarn_get_concentration_factor(4.0, *weights))
    assert is_same == (not found(checkpoint, rope_scaling=YARN | scales))


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("is_inside", [False, True], ids=["common.pt", "Megatron-Core 0.19"])
def test_the_arguments_are_read_without_running_their_code(checkpoint, tmp_path, is_inside):
    class Command:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    objects = {"params_dtype": torch.bfloat16, "exit_signal": signal.SIGTERM, "hook": Command()}
    state = {
        "args": Namespace(**ARGUMENTS | objects | {"rotary_base": 500}),
        "rng_state": [np.random.RandomState(0).get_state(), torch.get_rng_state()],
        "optimizer": OrderedDict({torch.float32: {1, 2}}),
    }
    if is_inside:
        checkpoint = tmp_path / "newer"
        planner = dcp.DefaultSavePlanner(flatten_state_dict=False)
        dcp.save({COMMON_KEY: [state]}, checkpoint_id=checkpoint, planner=planner, no_dist=True)
    else:
        torch.save(state, checkpoint / COMMON_FILE)
    assert found(checkpoint) == "rope_theta = 500 (not 10000.0)"
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("name", [COMMON_FILE, "run_config.yaml"])
def test_a_damaged_record_is_an_error(checkpoint, name):
    (checkpoint / name).write_text("{")
    with pytest.raises(ValueError, match="Copy it again"):
        found(checkpoint)
