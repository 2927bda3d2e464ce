"""Reads the architecture with which another trainer computed a Megatron checkpoint.

Megatron-LM and slime pickle their arguments into the checkpoint. Megatron-Bridge and NeMo RL write
`run_config.yaml`, and verl writes `transformer_config.json`. The formulas follow Megatron-Core.
"""

from collections.abc import Iterator
from dataclasses import fields, replace
from itertools import product
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import read_settings
from megadistill.config.core_yaml import read_foreign_yaml
from megadistill.models.architectures.mixtures import MixtureSpec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.positions import (
    Json,
    LayerAttention,
    LinearScaling,
    Llama3Scaling,
    Rotary,
    Scaling,
    YarnScaling,
    yarn_mscale,
)
from megadistill.models.computation import differences, function_settings
from megadistill.models.convert.checkpoint import CheckpointReader

_ARGUMENT_NAMES = {
    "norm_epsilon": "layernorm_epsilon",
    "apply_layernorm_1p": "layernorm_zero_centered_gamma",
    "use_rope_scaling": "rope_scaling",
    "rotary_seq_len_interpolation_factor": "seq_len_interpolation_factor",
}
"""Megatron-Core's name for each argument that Megatron-LM names otherwise."""
_SPEC_FIELDS = {
    "num_attention_heads": "num_heads",
    "layernorm_epsilon": "rms_norm_eps",
    "layernorm_zero_centered_gamma": "zero_centred_norms",
    "activation_func_clamp_value": "swiglu_limit",
    "softmax_scale": "softmax_scale",
}
_ACTIVATION_FLAGS = {"swiglu": "silu", "squared_relu": "squared_relu", "quick_geglu": "quick_gelu"}
_ACTIVATIONS = {
    "squared_relu": "relu2",
    "quick_gelu": "clamped_swiglu",
    **dict.fromkeys(("gelu", "fast_gelu", "openai_gelu"), "gelu_pytorch_tanh"),
}
_YARN_NAMES = {"factor": "rotary_scaling_factor", "truncate": "correction_range_round_to_int"}


def trained_differences(reader: CheckpointReader, spec: ModelSpec) -> Iterator[str]:
    """Describe each recorded setting with which a checkpoint computed another model than `spec`."""
    for record in _records(reader):
        try:
            trained = function_settings(_trained_spec(record, spec))
        except (TypeError, ValueError, LookupError, ArithmeticError) as error:
            yield f"settings that cannot be interpreted ({error!r})"
        else:
            yield from differences(trained, function_settings(spec))
        recorded = {key: value for key, value in record.items() if value is not None}
        yield from differences(recorded, _switches(spec))


def _records(reader: CheckpointReader) -> Iterator[Json]:
    """Yield each record of the model's settings, with Megatron-Core's names."""
    arguments = reader.common_state().get("args") or {}
    # In this mode, slime builds the model from its Hugging Face config, whatever the arguments are.
    if arguments and arguments.get("megatron_to_hf_mode") != "bridge":
        yield _from_arguments(arguments)
    if (file := reader.directory / "run_config.yaml").is_file():
        yield _from_run_config(file)
    for folder in reader.directory.parents[:2] if reader.directory.name == "dist_ckpt" else ():
        if record := read_settings(folder / "transformer_config.json"):
            yield record


def _from_run_config(file: Path) -> Json:
    try:
        (settings,) = read_foreign_yaml(file.read_bytes())
        model = settings.get("model", {})
        return {**model, **model.get("transformer", {})}
    except (ValueError, AttributeError, TypeError) as error:
        raise ValueError(f"{file}: cannot be read. Copy it again, or pass --force.") from error


def _from_arguments(arguments: Json) -> Json:
    """Add what Megatron-LM derives from its command-line flags."""
    record = dict(arguments)
    record |= {key: arguments[name] for name, key in _ARGUMENT_NAMES.items() if name in arguments}
    if arguments.keys() & _ACTIVATION_FLAGS:
        chosen = (name for flag, name in _ACTIVATION_FLAGS.items() if arguments.get(flag))
        record["activation_func"] = next(chosen, "gelu")
    if (is_untied := arguments.get("untie_embeddings_and_output_weights")) is not None:
        record["share_embeddings_and_output_weights"] = not is_untied
    if arguments.get("use_rotary_position_embeddings"):
        record["position_embedding_type"] = "rope"
    return record


def _switches(spec: ModelSpec) -> Json:
    """Return the values that `spec` implies for the settings that `function_settings` lacks."""
    return {
        "share_embeddings_and_output_weights": spec.tied_embeddings,
        "normalization": "RMSNorm",
        "softmax_type": "learnable" if spec.attention_sinks else "vanilla",
        "glu_linear_offset": float(spec.activation == "clamped_swiglu"),
        "qk_l2_norm": spec.weightless_qk_norm,
        "apply_residual_connection_post_layernorm": False,
        "use_mup": False,
        **({"rotary_interleaved": False} if spec.rotaries else {}),
        **({"moe_apply_probs_on_input": False} if spec.mixture else {}),
    }


def _trained_spec(record: Json, spec: ModelSpec) -> ModelSpec:
    """Override `spec` with the recorded settings, except those that its layers never read."""
    changes = {field: record[key] for key, field in _SPEC_FIELDS.items() if key in record}
    if function := record.get("activation_func"):
        path = function["_target_"] if isinstance(function, dict) else function
        name = str(path).rpartition(".")[2]
        changes["activation"] = _ACTIVATIONS.get(name, name)
    if spec.latent:  # Latent attention ignores `softmax_scale`.
        changes["softmax_scale"] = spec.softmax_scale
        if factor := record.get("rotary_scaling_factor"):
            growth = yarn_mscale(factor, record.get("mscale_all_dim") or 0.0)
            changes["softmax_scale"] = growth * growth * spec.head_dim**-0.5
    return replace(
        spec,
        attention=tuple(_attention(record, spec, layer) for layer in range(spec.num_layers)),
        mixture=spec.mixture and _mixture(record, spec.mixture),
        **changes,
    )


def _attention(record: Json, spec: ModelSpec, layer: int) -> LayerAttention:
    own = spec.attention[layer]
    window = own.window
    if "window_size" in record:
        size = record["window_size"]
        pattern = record.get("window_attn_skip_freq")
        is_full = not pattern[layer] if isinstance(pattern, list) else _is_nth(layer, pattern)
        is_effective = size and 0 <= size[0] < spec.max_positions - 1 and not is_full
        window = size[0] + 1 if size and is_effective else None
    return replace(own, window=window, rotary=_rotary(record, spec, layer))


def _is_nth(layer: int, period: int | None) -> bool:
    return bool(period and (layer + 1) % period == 0)


def _rotary(record: Json, spec: ModelSpec, layer: int) -> Rotary | None:
    own = spec.attention[layer]
    base = record.get("rotary_base")
    if len(spec.rotaries) > 1:  # Megatron's own settings cannot describe these.
        return own.rotary
    kind = None if spec.latent else record.get("position_embedding_type")
    pattern = record.get("no_rope_freq", [one.rotary is None for one in spec.attention])
    is_skipped = pattern[layer] if isinstance(pattern, list) else _is_nth(layer, pattern)
    if is_skipped or kind not in (None, "rope", "yarn", "mrope"):
        return None
    if not spec.rotaries:
        return Rotary(theta=base or 0, dim=spec.head_dim) if kind else None
    (rotary,) = spec.rotaries
    percent = None if spec.latent else record.get("rotary_percent")
    return Rotary(
        theta=base or rotary.theta,
        dim=int(percent * spec.head_dim) if percent else rotary.dim,
        scaling=_scaling(record, rotary.scaling, is_latent=spec.latent is not None),
    )


def _scaling(record: Json, given: Scaling | None, *, is_latent: bool) -> Scaling | None:
    """Return the RoPE scaling. Its parameters are recorded even if it is switched off."""
    if is_latent and "rotary_scaling_factor" in record:
        return None if record.get("rope_type") == "rope" else _yarn(record)
    if record.get("position_embedding_type") == "yarn":
        return _yarn(record)
    if factor := record.get("seq_len_interpolation_factor"):
        return LinearScaling(factor=factor)
    # Early releases of Megatron-Bridge apply Llama 3's scaling themselves, with their own settings.
    if record.get("rope_scaling") or "old_context_len" in record:
        return Llama3Scaling(
            factor=record.get("scale_factor", record.get("rope_scaling_factor", 8.0)),
            low_freq_factor=record.get("low_freq_factor", 1.0),
            high_freq_factor=record.get("high_freq_factor", 4.0),
            original_max_position_embeddings=record.get("old_context_len", 8192),
        )
    return None if "rope_scaling" in record else given


def _yarn(record: Json) -> YarnScaling:
    """Read YaRN's settings, which have the prefix `yarn_` except with latent attention."""
    settings: dict[str, Any] = {"factor": 1.0, "original_max_position_embeddings": 4096}
    for field, prefix in product(fields(YarnScaling), ("", "yarn_")):
        if (value := record.get(prefix + _YARN_NAMES.get(field.name, field.name))) is not None:
            settings[field.name] = value
    if settings.keys() >= {"mscale", "mscale_all_dim"}:  # transformers reads a zero as unset.
        own = yarn_mscale(settings["factor"], settings["mscale"])
        shared = yarn_mscale(settings["factor"], settings["mscale_all_dim"])
        settings["attention_factor"] = own / shared
    return YarnScaling(**settings)


def _mixture(record: Json, given: MixtureSpec) -> MixtureSpec:
    changes = {"top_k": record.get("moe_router_topk", given.top_k)}
    changes["router"] = record.get("moe_router_score_function", given.router)
    if given.router == "softmax" and "moe_router_pre_softmax" in record:
        changes["renormalized"] = not record["moe_router_pre_softmax"]
    if "moe_router_topk_scaling_factor" in record:
        changes["scale"] = record["moe_router_topk_scaling_factor"] or 1.0
    if "moe_router_group_topk" in record:
        count, chosen = record["moe_router_num_groups"], record["moe_router_group_topk"]
        changes["groups"] = (count, chosen) if chosen and chosen < count else None
    return replace(given, **changes)
