"""gpt-oss: attention sinks, biases, and experts with a clamped SwiGLU."""

from dataclasses import replace

from megadistill.models.architectures.family import Family
from megadistill.models.architectures.mixtures import read_mixture
from megadistill.models.architectures.model_spec import ModelSpec, ModuleNames
from megadistill.models.architectures.positions import Json, Positions

_YARN = {
    "rope_type": "yarn",
    "factor": 32.0,
    "truncate": False,
    "original_max_position_embeddings": 4096,
}


def _complete(spec: ModelSpec, config: Json) -> ModelSpec:
    mixture = read_mixture(
        config,
        num_experts="num_local_experts",
        top_k="num_experts_per_tok",
        ffn_size="intermediate_size",
    )
    return replace(
        spec,
        ffn_size=0,
        mixture=replace(mixture, interleaved=True),
        names=ModuleNames(router="mlp.router"),
        activation="clamped_swiglu",
        swiglu_limit=float(config["swiglu_limit"]),
        linear_bias=True,
        attention_sinks=True,
    )


GPT_OSS = Family(
    name="gpt_oss",
    qkv_bias=True,
    positions=Positions(windows=True, untruncated_yarn=True),
    layers=_complete,
    allowed={"attention_bias": (None, True), "swiglu_alpha": (None, 1.702)},
    defaults={
        "head_dim": 64,
        "num_key_value_heads": 8,
        "rms_norm_eps": 1e-5,
        "rope_theta": 150_000.0,
        "rope_scaling": _YARN,
        "sliding_window": 128,
        "sliding_window_pattern": 2,
        "swiglu_limit": 7.0,
    },
)
