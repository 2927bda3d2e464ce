"""Parses the settings of the families whose layers differ in shape: Qwen3.5 and Gemma 4."""

from collections.abc import Iterator
from dataclasses import replace

from megadistill.models.architectures.mixtures import read_mixture, read_sizes
from megadistill.models.architectures.model_spec import (
    DeltaNetSpec,
    LayerShape,
    Mixer,
    ModelSpec,
    ModuleNames,
)
from megadistill.models.architectures.positions import FULL, LINEAR, Json, layer_types

_DELTA_NET_KEYS = {
    "num_key_heads": "linear_num_key_heads",
    "num_value_heads": "linear_num_value_heads",
    "key_dim": "linear_key_head_dim",
    "value_dim": "linear_value_head_dim",
    "conv_size": "linear_conv_kernel_dim",
}
_PER_LAYER_KEYS = {"head_dim", "num_key_value_heads"}
"""The settings that Gemma 4's `per_layer_config` may change."""


def with_delta_net(spec: ModelSpec, config: Json) -> ModelSpec:
    """Make the linear attention layers of `config` Gated DeltaNet layers. Raises `ValueError`."""
    delta_net = DeltaNetSpec(**read_sizes(config, _DELTA_NET_KEYS))
    if delta_net.num_value_heads % delta_net.num_key_heads:
        raise ValueError(
            f"linear_num_value_heads: found {delta_net.num_value_heads}, expected a multiple of "
            f"linear_num_key_heads = {delta_net.num_key_heads}"
        )
    layers = tuple(
        LayerShape(
            mixer="delta_net" if kind == LINEAR else "attention",
            head_dim=spec.head_dim,
            num_kv_heads=spec.num_kv_heads,
            ffn_size=spec.ffn_size,
        )
        for kind in layer_types(config)
    )
    return replace(spec, delta_net=delta_net, layers=layers, output_gate=True)


def with_gemma4_layers(spec: ModelSpec, config: Json) -> ModelSpec:
    """Add the layer shapes and the other features of Gemma 4. Raises `ValueError`."""
    if problems := [*_gemma4_problems(config)]:
        raise ValueError("; ".join(problems))
    first_shared = spec.num_layers - (config.get("num_kv_shared_layers") or 0)
    layers = []
    for layer, (kind, own) in enumerate(zip(layer_types(config), _overrides(config), strict=True)):
        mixer: Mixer = "attention"
        if layer >= first_shared:
            mixer = "shared_keys"
        elif kind == FULL and config.get("attention_k_eq_v"):
            mixer = "keys_as_values"
        is_wide = mixer == "shared_keys" and config.get("use_double_wide_mlp")
        layers.append(
            LayerShape(
                mixer=mixer,
                head_dim=own.get("head_dim", spec.head_dim),
                num_kv_heads=own.get("num_key_value_heads", spec.num_kv_heads),
                ffn_size=spec.ffn_size * (2 if is_wide else 1),
            )
        )
    attention = tuple(
        replace(one, rotary=one.rotary and replace(one.rotary, dim=shape.head_dim))
        for one, shape in zip(spec.attention, layers, strict=True)
    )
    cap = config.get("final_logit_softcapping")
    return replace(
        _with_gemma4_experts(spec, config) if config.get("enable_moe_block") else spec,
        layers=tuple(layers),
        attention=attention,
        softmax_scale=1.0,
        soft_cap=None if cap is None else float(cap),
        value_norm=True,
        layer_scalars=True,
        layer_input_size=config.get("hidden_size_per_layer_input") or 0,
    )


def _with_gemma4_experts(spec: ModelSpec, config: Json) -> ModelSpec:
    """Add routed experts beside the dense MLP, which thereby becomes the shared expert."""
    mixture = read_mixture(
        config, num_experts="num_experts", top_k="top_k_experts", ffn_size="moe_intermediate_size"
    )
    names = ModuleNames(router="router.proj", experts="experts", shared_expert="mlp")
    return replace(spec, mixture=replace(mixture, router="scaled"), names=names)


def _overrides(config: Json) -> list[Json]:
    """Return each layer's own settings. Published files have two keys for the global layers."""
    kinds = layer_types(config)
    if (per_layer := config.get("per_layer_config")) is not None:
        by_layer = {int(layer): settings for layer, settings in per_layer.items()}
        return [by_layer.get(layer, {}) for layer in range(len(kinds))]
    full = {"head_dim": config["global_head_dim"]}
    if config.get("attention_k_eq_v") and (heads := config.get("num_global_key_value_heads")):
        full["num_key_value_heads"] = heads
    return [full if kind == FULL else {} for kind in kinds]


def _gemma4_problems(config: Json) -> Iterator[str]:
    kinds = layer_types(config)
    if kinds[-1] != FULL:  # transformers would change the last layer, but vLLM would not.
        yield f"layer_types: found {kinds[-1]!r} in the last layer, expected {FULL!r}"
    shared = config.get("num_kv_shared_layers") or 0
    if not 0 <= shared < len(kinds) or set(kinds[: len(kinds) - shared]) != set(kinds):
        yield (
            f"num_kv_shared_layers: found {shared}, expected a number that leaves a layer of each "
            "type with its own keys"
        )
    if other := sorted({key for own in _overrides(config) for key in own} - _PER_LAYER_KEYS):
        yield f"per_layer_config: found {other}, expected only {sorted(_PER_LAYER_KEYS)}"
    rows = config.get("vocab_size_per_layer_input")
    if config.get("hidden_size_per_layer_input") and rows != config["vocab_size"]:
        yield f"vocab_size_per_layer_input: found {rows}, expected {config['vocab_size']}"
    if (cap := config.get("final_logit_softcapping")) is not None and not cap > 0:
        yield f"final_logit_softcapping: found {cap!r}, expected a positive number"
