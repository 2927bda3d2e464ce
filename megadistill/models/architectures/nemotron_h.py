"""Nemotron-H: each layer is one block of Mamba-2, attention, an MLP or experts, without RoPE."""

from dataclasses import replace

from megadistill.models.architectures.family import Family
from megadistill.models.architectures.mixtures import read_sigmoid_mixture, read_sizes
from megadistill.models.architectures.model_spec import (
    LayerShape,
    MambaSpec,
    ModelSpec,
    ModuleNames,
)
from megadistill.models.architectures.positions import FULL, LINEAR, Json

_SYMBOLS = {LINEAR: "M", "mamba": "M", FULL: "*", "attention": "*", "mlp": "-", "moe": "E"}
"""The symbol in `hybrid_override_pattern` of each name in `layers_block_type`."""
_NO_LIMIT = 1e9
"""Converted configs write a large number for infinity, which JSON lacks."""
_MAMBA_KEYS = {
    "num_groups": "n_groups",
    "num_heads": "mamba_num_heads",
    "head_dim": "mamba_head_dim",
    "state_dim": "ssm_state_size",
    "conv_size": "conv_kernel",
}
_NAMES = ModuleNames(
    attention="mixer",
    attention_norm="norm",
    mlp="mixer",
    mlp_norm="norm",
    router="mixer.gate",
    experts="mixer.experts",
    shared_expert="mixer.shared_experts",
)


def _pattern(config: Json) -> str:
    key = "layers_block_type" if config.get("layers_block_type") else "hybrid_override_pattern"
    symbols = [_SYMBOLS.get(kind, kind) for kind in config.get(key) or ()]
    if not symbols or not {*symbols} <= {*_SYMBOLS.values()}:
        raise ValueError(f"{key}: found {config.get(key)!r}, expected layers of {_SYMBOLS}")
    return "".join(symbols)


def _common_settings(config: Json) -> Json:
    count = len(_pattern(config))
    return {
        "num_hidden_layers": count,
        "layer_types": None,
        "no_rope_layers": [0] * count,
        "rms_norm_eps": config["layer_norm_epsilon"],
    }


def _complete(spec: ModelSpec, config: Json) -> ModelSpec:
    pattern = _pattern(config)
    mamba = MambaSpec(**read_sizes(config, _MAMBA_KEYS))
    if mamba.num_heads % mamba.num_groups:
        raise ValueError(
            f"mamba_num_heads: found {mamba.num_heads}, expected a multiple of n_groups = "
            f"{mamba.num_groups}"
        )
    limits = config.get("time_step_limit") or ()  # transformers saves infinity as a mapping.
    if any(isinstance(limit, int | float) and 0 < limit < _NO_LIMIT for limit in limits):
        raise ValueError(f"time_step_limit: found {limits}, expected none, since vLLM ignores it")
    block = LayerShape(
        mixer="none",
        head_dim=spec.head_dim,
        num_kv_heads=spec.num_kv_heads,
        ffn_size=0,
        is_dense=True,
    )
    shapes = {
        "M": replace(block, mixer="mamba"),
        "*": replace(block, mixer="attention"),
        "-": replace(block, ffn_size=spec.ffn_size),
    }
    if "E" in pattern:
        shared = read_sizes(config, {"ffn_size": "moe_shared_expert_intermediate_size"})
        shapes["E"] = replace(block, **shared, is_dense=False)
        spec = replace(spec, **shared, mixture=read_sigmoid_mixture(config))
    layers = tuple(shapes[symbol] for symbol in pattern)
    return replace(spec, mamba=mamba if "M" in pattern else None, layers=layers, names=_NAMES)


NEMOTRON_H = Family(
    name="nemotron_h",
    activation="relu2",
    layers=_complete,
    derived=_common_settings,
    allowed={
        "mlp_hidden_act": (None, "relu2"),
        "mamba_hidden_act": (None, "silu"),
        "use_conv_bias": (None, True),
        "use_bias": (None, False),
        "mamba_proj_bias": (None, False),
        "residual_in_fp32": (None, False),
        "n_shared_experts": (None, 1),
        "moe_latent_size": (None,),
    },
    defaults={
        "head_dim": 128,
        "num_key_value_heads": 8,
        "layer_norm_epsilon": 1e-5,
        "n_group": 1,
        "topk_group": 1,
        "routed_scaling_factor": 1.0,
    },
)
