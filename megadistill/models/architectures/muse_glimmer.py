"""Muse Glimmer: gated attention, norms without weights, and global layers without RoPE."""

from dataclasses import replace

from megadistill.models.architectures.family import WINDOWS, Family
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.positions import FULL, WINDOWED, Json

_GLOBAL_EVERY = 4


def local_layers(count: int) -> list[bool]:
    """Return whether each layer has RoPE and a window by default: all but every fourth."""
    return [(count - 1 - layer) % _GLOBAL_EVERY > 0 for layer in range(count)]


def _layer_settings(config: Json) -> Json:
    is_local = local_layers(config.get("num_hidden_layers") or 0)
    thetas = config.get("layer_rope_theta")
    return {
        "layer_types": config.get("layer_types") or [WINDOWED if one else FULL for one in is_local],
        "no_rope_layers": is_local if thetas is None else [bool(theta) for theta in thetas],
    }


def _complete(spec: ModelSpec, config: Json) -> ModelSpec:
    thetas = {0, *(rotary.theta for rotary in spec.rotaries)}
    if not {*(config.get("layer_rope_theta") or ())} <= thetas:
        raise ValueError(
            f"layer_rope_theta: found {config['layer_rope_theta']}, expected 0 or the model's "
            "rope_theta for each layer"
        )
    return replace(
        spec,
        output_gate=True,
        separate_gate=True,
        weightless_qk_norm=True,
        embedding_norm=True,
        plain_final_norm=True,
        output_norm_eps=float(config["post_norm_eps"]),
        softmax_scale=config["qk_scale_factor"] * spec.head_dim**-0.5,
        logit_scale=float(config["output_multiplier"]),
        soft_cap=float(config["final_logit_softcapping"]),
    )


MUSE_GLIMMER = Family(
    name="muse_glimmer_text",
    norms="both",
    zero_centred_norms=True,
    positions=WINDOWS,
    layers=_complete,
    derived=_layer_settings,
    allowed={"final_logit_softcapping": None},
    defaults={
        "head_dim": 128,
        "num_key_value_heads": 2,
        "rms_norm_eps": 1e-5,
        "post_norm_eps": 1e-8,
        "sliding_window": 2048,
        "qk_scale_factor": 3.87,
        "output_multiplier": 26**-0.5,
        "final_logit_softcapping": 20.0,
    },
)
