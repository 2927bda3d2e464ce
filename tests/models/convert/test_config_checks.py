"""A config that passes the checks is the same model for the trainer, transformers and vLLM."""

import copy
import json
import re
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from transformers import AutoConfig, AutoModel
from transformers.models.auto import modeling_auto

from megadistill.commands.cli.check import problem_of
from megadistill.commands.verify.hugging_face import read_model
from megadistill.common.utils.hashing import fingerprint, weights_fingerprint
from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.model_hashing import exact_hash
from megadistill.models.architectures.config_checks import (
    also_comparing,
    check_config,
    check_vllm_config,
)
from megadistill.models.architectures.families import FAMILIES, WRAPPERS, read_spec
from megadistill.models.architectures.standard_config import CLASS_NAMES, standard_config
from megadistill.models.architectures.transformers_checks import (
    construction_errors,
    reading_differences,
)
from megadistill.models.convert.merging import merge_linear
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import check_model_weights, check_served_weights
from megadistill.models.weights.adjusted import Adjustment, adjusted_model
from tests.helpers.tiny import camopd_tree, write_model
from tests.models.convert.test_families import config
from tests.models.megatron import oracle

CASES = {case.name: case for case in oracle.CASES}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
PLAIN = {"rope_type": "default", "rope_theta": 5e5}
LONGROPE = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [2.0] * 4}
WINDOWS = {"use_sliding_window": True, "sliding_window": 8}
DELETED = object()


def write_config(directory: Path, settings: dict[str, Any]) -> Path:
    directory.mkdir(exist_ok=True)
    (directory / "config.json").write_text(json.dumps(settings))
    return directory


def edited(settings: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in (settings | changes).items() if value is not DELETED}


def edit_config(directory: Path, **changes: Any) -> Path:
    return write_config(directory, edited(read_settings(directory / "config.json"), changes))


def check(directory: Path) -> None:
    with also_comparing(reading_differences, construction_errors):
        check_config(directory)


def test_config_check_compares_a_model_with_transformers_and_vllm(tmp_path):
    model = write_model(tmp_path / "model", rope_parameters=PLAIN)
    saved = read_settings(model / "config.json")
    path = {"path": str(model)}
    pool = {"sources": [{"kind": "file", "path": str(tmp_path / "rows.jsonl")}]}
    (tmp_path / "rows.jsonl").write_text('{"prompt": "a"}\n{"prompt": "b"}\n')
    tree = camopd_tree(student=path, teachers={"general": path, "domain": path})
    tree["data"] = {"pools": {"general": pool, "medical": pool}, "max_prompt_tokens": 64}
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump(tree | {"runs_dir": str(tmp_path / "runs")}))
    # The error names the user's file, even though the class name needs an adjusted copy.
    saved["architectures"] = [f"FSDP{saved['architectures'][0]}"]
    write_config(model, saved)
    assert problem_of(str(file), with_models=True) is None
    for changes, problem in [
        ({"rope_scaling": YARN}, f"{model}/config.json: rope_scaling: .*into rope_parameters"),
        ({"query_pre_attn_scalar": 3}, "ignores query_pre_attn_scalar"),
        ({"logit_scale": 0.5}, "logit_scale: found 0.5"),
    ]:
        write_config(model, saved | changes)
        assert re.search(problem, str(problem_of(str(file), with_models=True)))


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"rope_parameters": PLAIN, "rope_scaling": YARN}, "rope_scaling: found"),
        # transformers replaces the whole block, and with it the only theta.
        (
            {"rope_parameters": PLAIN | YARN, "rope_scaling": YARN, "rope_theta": DELETED},
            "rope_scaling: found",
        ),
        ({"architectures": ["GraniteForCausalLM"]}, "GraniteForCausalLM.*LlamaForCausalLM"),
        ({"architectures": ["LlamaModel"]}, "architectures: found .'LlamaModel"),
        ({"architectures": ["OwnForCausalLM"], "auto_map": {"AutoModel": "own.Own"}}, "OwnFor"),
        ({"text_config": {"hidden_size": 32}}, "text_config: found"),
        ({"is_causal": False}, "is_causal: found False"),
        ({"dtype": "torch.bfloat16"}, "rejects.*torch.bfloat16"),
        ({"pad_token_id": 51}, "cannot build.*[Pp]adding"),
        ({"no_rope_layers": [1, 0, 1, 1]}, "layer 1 .*ignores no_rope_layers"),
        ({"model_type": "qwen3", "layer_types": ["full_attention"] * 5}, "rejects.*layer_types"),
        ({"model_type": "qwen2", "num_key_value_heads": DELETED}, "num_key_value_heads: found 32"),
        (
            {"model_type": "mistral", "sliding_window": 8, "use_sliding_window": False},
            "ignores use_sliding_window",
        ),
        (
            {"model_type": "gemma3_text", "rope_parameters": YARN, "sliding_window_pattern": 2},
            "layer 1 .*YarnScaling.*transformers",
        ),
        ({"model_type": "olmo3", "sliding_window": None}, "sliding_window: found null"),
        ({"model_type": "qwen3", "layer_types": ["sliding_attention"] * 4}, "use_sliding_window"),
    ],
)
def test_a_config_that_transformers_reads_differently_is_rejected(tmp_path, changes, problem):
    with pytest.raises(ValueError, match=problem):
        check(write_config(tmp_path, edited(config(), changes)))


@pytest.mark.parametrize(
    "changes",
    [
        {"rope_parameters": PLAIN, "rope_scaling": None},
        {"rope_parameters": PLAIN | YARN, "rope_scaling": YARN},
        {"dtype": "bfloat16", "torch_dtype": "float32"},
        {"architectures": ["MistralForCausalLM"]},
        {"auto_map": {"AutoConfig": "configuration_own.OwnConfig"}},
        {"sliding_window": 64, "use_sliding_window": False, "max_window_layers": 2},
        {"model_type": "qwen2", "sliding_window": 8, "use_sliding_window": False},
        {
            "model_type": "mistral",
            "head_dim": 8,
            "sliding_window": 8,
            "layer_types": ["full_attention", "sliding_attention"] * 2,
        },
    ],
)
def test_redundant_settings_that_agree_are_accepted(tmp_path, changes, caplog):
    check(write_config(tmp_path, config(**changes)))
    assert not [record for record in caplog.records if record.name.startswith("megadistill")]


def test_two_different_thetas_are_rejected(tmp_path):
    with pytest.raises(ValueError, match=r"rope_theta: found 10000.*500000"):
        check(write_config(tmp_path, config(rope_parameters=PLAIN, rope_theta=1e4)))


def test_rope_settings_beside_a_text_config_are_rejected_unless_they_repeat_it(tmp_path):
    text = config(model_type="mistral", rope_parameters=PLAIN | YARN, rope_theta=DELETED)
    wrapper = {"model_type": "mistral3", "text_config": edited(text, {})}
    check(write_config(tmp_path, wrapper | {"rope_theta": 5e5, "tie_word_embeddings": True}))
    check_config(write_config(tmp_path, wrapper | {"rope_scaling": YARN}))
    with pytest.raises(ValueError, match=r"rope_scaling: .*top level"):
        check(write_config(tmp_path, wrapper | {"rope_scaling": YARN | {"factor": 2.0}}))


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"sliding_window": 8, "use_sliding_window": False}, "sliding_window: found 8"),
        ({"model_type": "qwen2", **WINDOWS, "max_window_layers": 2}, "only some layers"),
        ({"rope_scaling": YARN | {"type": "linear"}}, "type: found 'linear'"),
        ({"rope_scaling": {"rope_type": "dynamic", "factor": 1.0, "alpha": 9}}, "alpha: found 9"),
        ({"rope_scaling": LONGROPE | {"attention_factor": 1.2}}, "attention_factor"),
        ({"model_type": "granite", "layer_types": ["full_attention"] * 4}, "layer_types"),
    ],
)
def test_a_config_that_only_vllm_reads_differently_can_be_trained_but_not_served(
    tmp_path, changes, problem, caplog
):
    check_config(write_config(tmp_path, config(**changes)))
    assert problem in caplog.text
    with pytest.raises(ValueError, match=problem):
        check_vllm_config(tmp_path)


def test_conflicting_rope_blocks_stop_everything_but_a_resumed_run(tmp_path, caplog):
    model = write_model(tmp_path / "model", rope_parameters=PLAIN, rope_scaling=YARN)
    check_model_weights(model, resuming=True)
    assert "rope_scaling" in caplog.text
    with pytest.raises(ValueError, match="rope_scaling"):
        merge_linear([model, model], tmp_path / "merged")
    with pytest.raises(ValueError, match="rope_scaling"):
        check_served_weights(edit_config(model, quantization_config={"quant_method": "fp8"}))


def test_every_supported_model_has_the_class_name_of_transformers():
    only_in_vllm = {"muse_glimmer_text": "MuseGlimmerForCausalLM"}
    classes = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES | only_in_vllm
    names = {
        **{name: classes[name] for name in FAMILIES},
        **{n: modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES[n] for n in WRAPPERS},
    }
    assert {name: known[0] for name, known in CLASS_NAMES.items()} == names


@pytest.mark.parametrize(
    ("model_type", "given", "expected"),
    [
        ("llama", ["FSDPLlamaForCausalLM"], "LlamaForCausalLM"),
        ("llama", ["LLaMAForCausalLM"], "LlamaForCausalLM"),
        ("llama", "LlamaForCausalLM", "LlamaForCausalLM"),
        ("qwen3", None, "Qwen3ForCausalLM"),
        ("qwen3", ["PeftModelForCausalLM"], "Qwen3ForCausalLM"),
        ("qwen3_5_text", ["Qwen3_5ForConditionalGeneration"], "Qwen3_5ForCausalLM"),
        ("gemma3", ["Gemma3ForCausalLM"], "Gemma3ForConditionalGeneration"),
        ("gpt_oss", ["FSDPGptOssForCausalLM"], "GptOssForCausalLM"),
        ("llama", ["LlamaForSequenceClassification"], "LlamaForSequenceClassification"),
        ("llama", ["Eagle3LlamaForCausalLM"], "Eagle3LlamaForCausalLM"),
    ],
)
def test_only_other_names_of_the_same_model_are_corrected(model_type, given, expected):
    corrected = standard_config({"model_type": model_type, "architectures": given})
    assert corrected["architectures"] == [expected]


def test_a_class_name_is_corrected_in_a_copy_that_stored_runs_still_recognize(tmp_path):
    model = write_model(tmp_path / "model")
    (name,) = read_settings(model / "config.json")["architectures"]
    assert resolve_model(str(model)) == model
    standard = resolve_model(str(edit_config(model, architectures=[f"FSDP{name}"])))
    assert read_settings(standard / "config.json")["architectures"] == [name]
    assert read_settings(model / "config.json")["architectures"] == [f"FSDP{name}"]
    assert weights_fingerprint(standard) == weights_fingerprint(model)
    assert fingerprint(standard) == fingerprint(model)
    assert exact_hash(standard) == exact_hash(model)
    for adjustment in (Adjustment(stop_id=7), Adjustment(rows=120)):
        first, second = (adjusted_model(one, adjustment) for one in (standard, model))
        assert exact_hash(first) == exact_hash(second)


def test_a_wrapper_that_is_tied_only_in_its_text_config_keeps_its_lm_head(tmp_path):
    model = oracle.write_model(CASES["qwen3_5"], tmp_path)
    expected = read_model(model).lm_head.weight.clone()
    standard = resolve_model(str(edit_config(model, tie_word_embeddings=DELETED)))
    check(standard)
    assert torch.equal(read_model(standard).lm_head.weight, expected)


EDITS: list[dict[str, Any]] = [
    {"rope_scaling": YARN},
    {"rope_scaling": None},
    {"rope_theta": 123.0},
    {"rope_parameters": DELETED},
    {"rope_parameters": DELETED, "rope_theta": 123.0},
    {"rope_parameters": DELETED, "rope_theta": 123.0, "rope_scaling": YARN},
    {"rope_parameters": PLAIN | YARN},
    {"rope_local_base_freq": 123.0},
    {"original_max_position_embeddings": 64},
    {"partial_rotary_factor": 0.5},
    {"no_rope_layer_interval": 2},
    {"no_rope_layers": [0, 1, 1, 1]},
    {"sliding_window": 5},
    {"sliding_window": None},
    {"use_sliding_window": False},
    WINDOWS,
    WINDOWS | {"layer_types": DELETED, "max_window_layers": 2},
    WINDOWS | {"layer_types": DELETED, "max_window_layers": 4},
    WINDOWS | {"layer_types": ["sliding_attention", "full_attention"] * 2},
    {"layer_types": ["full_attention"] * 4},
    {"layer_types": DELETED, "sliding_window_pattern": 2},
    {"layer_types": DELETED, "full_attention_interval": 2},
    {"query_pre_attn_scalar": 3},
    {"embedding_multiplier": 3.0},
    {"rms_norm_eps": DELETED},
    {"norm_topk_prob": DELETED},
    {"hidden_act": "gelu"},
    {"is_causal": False},
]


@pytest.mark.extended
@pytest.mark.parametrize("name", CASES)
def test_an_accepted_edit_changes_our_model_if_and_only_if_it_changes_that_of_transformers(
    tmp_path, name
):
    saved = read_settings(oracle.write_model(CASES[name], tmp_path) / "config.json")
    directory = write_config(tmp_path / "edited", saved)

    def outputs() -> torch.Tensor:
        torch.manual_seed(0)
        text = AutoConfig.from_pretrained(directory).get_text_config()
        model = AutoModel.from_config(text, dtype=torch.float32)  # type: ignore[no-untyped-call]
        with torch.no_grad():
            states: torch.Tensor = model.eval()(torch.arange(4, 44)[None], use_cache=False)[0]
        return states

    check(directory)
    spec = read_spec(directory)
    expected = outputs()
    misread = []
    for changes in EDITS:
        settings = copy.deepcopy(saved)
        if "text_config" in settings:
            settings["text_config"] = edited(settings["text_config"], changes)
        else:
            settings = edited(settings, changes)
        try:
            check(write_config(directory, settings))
        except ValueError:
            continue
        if (read_spec(directory) == spec) != torch.equal(outputs(), expected):
            misread.append(changes)
    assert not misread


@pytest.mark.extended
@pytest.mark.vllm
def test_vllm_generates_with_a_model_whose_class_name_was_corrected(tmp_path):
    from vllm.config import ModelConfig

    model = write_model(tmp_path / "model")
    (name,) = read_settings(model / "config.json")["architectures"]
    for given in ([f"FSDP{name}"], DELETED):
        standard = resolve_model(str(edit_config(model, architectures=given)))
        theirs = ModelConfig(model=str(standard), skip_tokenizer_init=True)
        assert (theirs.architecture, theirs.runner_type) == (name, "generate")
