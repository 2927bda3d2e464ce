import dataclasses
import json
import re
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoConfig

from megadistill.config.schema import ParallelConfig
from megadistill.models.architectures.families import padded_vocab, parse_spec, read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.parallel_checks import parallel_problems
from megadistill.models.architectures.positions import LayerAttention, Llama3Scaling, Rotary
from tests.helpers.messages import assert_messages

LLAMA3_ROPE = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}


def config(**changes: Any) -> dict[str, Any]:
    settings: dict[str, Any] = {
        "model_type": "llama",
        "num_hidden_layers": 4,
        "hidden_size": 32,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "intermediate_size": 48,
        "vocab_size": 51,
        "max_position_embeddings": 64,
        "rms_norm_eps": 1e-5,
        "rope_theta": 500000.0,
    }
    return {**settings, **changes}


def test_every_field_of_the_model_spec_is_parsed() -> None:
    assert parse_spec(config(tie_word_embeddings=True)) == ModelSpec(
        family="llama",
        num_layers=4,
        hidden_size=32,
        num_heads=4,
        num_kv_heads=2,
        head_dim=8,
        ffn_size=48,
        vocab_size=51,
        max_positions=64,
        rms_norm_eps=1e-5,
        tied_embeddings=True,
        qkv_bias=False,
        qk_norm=False,
        attention=(LayerAttention(rotary=Rotary(theta=500000.0, dim=8)),) * 4,
    )


def test_families_differ_in_bias_norm_and_head_size() -> None:
    found = [parse_spec(config(model_type=name)) for name in ("llama", "qwen2", "qwen3")]
    assert [(s.qkv_bias, s.qk_norm, s.head_dim) for s in found] == [
        (False, False, 8),
        (True, False, 8),
        (False, True, 128),
    ]
    assert parse_spec(config(model_type="qwen3", head_dim=16)).head_dim == 16


def test_specs_of_saved_models_agree_with_transformers(model_dir: Path) -> None:
    from transformers import AutoConfig

    spec, theirs = read_spec(model_dir), AutoConfig.from_pretrained(model_dir)
    assert spec.family == theirs.model_type
    assert spec.tied_embeddings == theirs.tie_word_embeddings
    ropes = [theirs.rope_parameters]
    if "rope_theta" not in ropes[0]:  # then they stand by kinds of layers
        ropes = [ropes[0][kind] for kind in dict.fromkeys(theirs.layer_types)]
    assert [rotary.theta for rotary in spec.rotaries] == [rope["rope_theta"] for rope in ropes]
    assert spec.rms_norm_eps == theirs.rms_norm_eps


def test_rope_settings_are_read_in_both_forms() -> None:
    old = parse_spec(config(rope_scaling=LLAMA3_ROPE))
    plain = config()
    del plain["rope_theta"]
    new = parse_spec({**plain, "rope_parameters": {**LLAMA3_ROPE, "rope_theta": 500000.0}})
    assert old == new
    scaling = Llama3Scaling(
        factor=8.0,
        low_freq_factor=1.0,
        high_freq_factor=4.0,
        original_max_position_embeddings=8192,
    )
    assert old.rotaries == (Rotary(theta=500000.0, dim=8, scaling=scaling),)
    assert parse_spec(config(rope_scaling=None)).rotaries == (Rotary(theta=500000.0, dim=8),)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model_type": "gemma"}, "model_type: found 'gemma', expected one of"),
        ({"hidden_act": "gelu"}, "hidden_act: found 'gelu', expected 'silu'"),
        ({"mlp_bias": True}, "mlp_bias: found True, expected False"),
        ({"attention_bias": True}, "attention_bias: found True, expected False"),
        ({"vocab_size": None}, "vocab_size: found None"),
        ({"num_attention_heads": 0}, "num_attention_heads: found 0, expected a positive"),
        ({"num_key_value_heads": 3}, "num_key_value_heads: found 3, expected a divisor"),
        ({"quantization_config": {"bits": 4}}, "quantization_config: found"),
        (
            {"rope_scaling": {"type": "mrope", "factor": 4.0}},
            "rope_scaling.rope_type: found 'mrope', expected one of",
        ),
        (
            {"rope_scaling": {"type": "longrope", "short_factor": 1.0, "long_factor": [1.0]}},
            r"rope_scaling.short_factor: \D*1\.0.*list",
        ),
        (
            {"partial_rotary_factor": 0.5},
            "partial_rotary_factor: found 0.5, expected 1.0",
        ),
        (
            {"rope_parameters": {"rope_type": "llama3", "factor": 8.0}},
            "rope_parameters.low_freq_factor: found None, expected a number",
        ),
        (
            {"rope_parameters": {"full_attention": {"rope_type": "default"}}},
            "separate .*full_attention",
        ),
        ({"layer_types": ["full_attention"]}, "layer_types: found 1 "),
        ({"layer_types": ["chunked_attention"] * 4}, r"layer_types: found \['chunked_attention'\]"),
        (
            {"use_sliding_window": True, "sliding_window": 32, "max_window_layers": 2},
            r"sliding_window: \D*32\D+2\b",
        ),
        ({"sliding_window": 32}, r"sliding_window: \D*32\D+0\b"),
    ],
)
def test_unsupported_settings_are_reported(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_spec(config(**changes))


def test_all_problems_come_in_one_error() -> None:
    with pytest.raises(ValueError, match=r"mlp_bias.*; .*mrope"):
        parse_spec(config(mlp_bias=True, rope_scaling={"rope_type": "mrope"}))


def test_sliding_windows_that_no_layer_uses_are_fine() -> None:
    parse_spec(config(use_sliding_window=False, sliding_window=4096, max_window_layers=0))
    parse_spec(config(use_sliding_window=True, sliding_window=4096, max_window_layers=4))
    parse_spec(config(layer_types=["full_attention"] * 4))
    parse_spec(config(sliding_window=64))


def test_windows_are_read_layer_by_layer() -> None:
    mistral = parse_spec(config(model_type="mistral", sliding_window=32))
    assert [layer.window for layer in mistral.attention] == [32] * 4
    assert parse_spec(config(model_type="mistral")).attention[0].window is None  # 4096, unsaid
    switched = {"use_sliding_window": True, "sliding_window": 32, "max_window_layers": 3}
    qwen = parse_spec(config(model_type="qwen2", **switched))
    assert [layer.window for layer in qwen.attention] == [None, None, None, 32]


@pytest.mark.parametrize("said", [{}, {"use_sliding_window": True}], ids=str)
@pytest.mark.parametrize("family", ["qwen2", "qwen3"])
def test_sliding_window_defaults_match_transformers(family: str, said: dict[str, Any]) -> None:
    lean = config(model_type=family, num_hidden_layers=30, sliding_window=32, **said)
    whole = AutoConfig.for_model(**lean).to_dict()
    assert parse_spec(lean).attention == parse_spec(whole).attention


def test_a_layer_may_have_no_rotary_embedding() -> None:
    for changes in ({}, {"no_rope_layers": [1, 1, 1, 0]}, {"no_rope_layer_interval": 4}):
        spec = parse_spec(config(model_type="smollm3", **changes))
        assert [layer.rotary is None for layer in spec.attention] == [False, False, False, True]


def test_sliding_window_layers_can_have_separate_rope_settings() -> None:
    """As written before transformers 5, and since."""
    yarn = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
    old = {"rope_scaling": yarn, "sliding_window": 32}
    kinds = {
        "full_attention": {**yarn, "rope_theta": 5e5},
        "sliding_attention": {"rope_theta": 5e5},
    }
    new = {
        "rope_parameters": kinds,
        "sliding_window": 32,
        "layer_types": ["sliding_attention"] * 3 + ["full_attention"],
    }
    olmo = parse_spec(config(model_type="olmo3", **old))
    assert olmo == parse_spec(config(model_type="olmo3", **new))
    assert [layer.window for layer in olmo.attention] == [32, 32, 32, None]
    assert [layer.rotary and layer.rotary.scaling is None for layer in olmo.attention] == [
        *(True, True, True, False)
    ]
    gemma = parse_spec(config(model_type="gemma3_text", sliding_window_pattern=2, head_dim=8))
    assert [rotary.theta for rotary in gemma.rotaries] == [10_000.0, 500_000.0]


def test_longrope_depends_on_the_context_length_of_the_run() -> None:
    factors = {"short_factor": [1.0] * 4, "long_factor": [2.0] * 4}
    settings = {"rope_scaling": {"type": "longrope", **factors}}
    spec = parse_spec(config(**settings, original_max_position_embeddings=16))
    assert [spec.for_context(length).max_positions for length in (15, 16, 17)] == [16, 16, 64]
    assert parse_spec(config()).for_context(16).max_positions == 64


def test_errors_name_the_file(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"config\.json: no such file"):
        read_spec(tmp_path)
    file = tmp_path / "config.json"
    file.write_text("{")
    with pytest.raises(ValueError, match=r"config\.json: .*JSON"):
        read_spec(tmp_path)
    file.write_text(json.dumps(config(mlp_bias=True)))
    with pytest.raises(ValueError, match=f"{file}: mlp_bias"):
        read_spec(tmp_path)


def test_the_vocabulary_is_padded_to_a_multiple_of_the_tp_size() -> None:
    spec = parse_spec(config())
    assert [padded_vocab(spec, tp) for tp in (1, 2, 3, 4)] == [51, 52, 51, 52]


def test_heads_and_ffn_size_must_be_divisible_by_the_tp_size() -> None:
    spec, two = parse_spec(config()), ParallelConfig(tp=2)
    assert not [*parallel_problems(spec, two, gpu=False)]
    problems = parallel_problems(spec, ParallelConfig(tp=4), gpu=False)
    assert_messages(problems, r"^parallel\.tp: \D*4\D+2 key/value")
    (problem,) = parallel_problems(dataclasses.replace(spec, ffn_size=49), two, gpu=False)
    assert re.match(r"parallel\.tp: \D*2\D+49 feed-forward", problem)
    windowed, cut = (
        parse_spec(config(model_type="ministral", sliding_window=8)),
        ParallelConfig(cp=2),
    )
    assert not [*parallel_problems(windowed, cut, gpu=False)]
    (problem,) = parallel_problems(windowed, cut, gpu=True)
    assert problem.startswith("parallel.cp: found 2, expected 1")


@pytest.mark.parametrize("change", [{"rms_norm_eps": None}, {"rope_scaling": "linear"}])
def test_a_setting_of_the_wrong_type_is_an_error_that_names_the_file(
    tmp_path: Path, change: dict[str, Any]
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config(**change)))
    with pytest.raises(ValueError, match=r"config\.json: .*Error\("):
        read_spec(tmp_path)
