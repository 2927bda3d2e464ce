"""DeepSeek-V3 and GLM-4.7-Flash: latent attention, and sigmoid routing after some dense layers."""

from dataclasses import replace

from megadistill.models.architectures.family import Family
from megadistill.models.architectures.mixtures import read_sigmoid_mixture, read_sizes
from megadistill.models.architectures.model_spec import (
    LatentSpec,
    LayerShape,
    ModelSpec,
    ModuleNames,
)
from megadistill.models.architectures.positions import Json, YarnScaling, yarn_mscale

_LATENT_NORM_EPS = 1e-6
"""transformers uses this for the compressed queries and keys, whatever `rms_norm_eps` is."""
_SIZES = {"kv_rank": "kv_lora_rank", "rotary_dim": "qk_rope_head_dim", "value_dim": "v_head_dim"}


def _complete(spec: ModelSpec, config: Json) -> ModelSpec:
    if spec.num_kv_heads != spec.num_heads:
        raise ValueError(
            f"num_key_value_heads: found {spec.num_kv_heads}, expected {spec.num_heads}, because "
            "latent attention gives every head its own keys"
        )
    query_rank = config["q_lora_rank"] or 0
    latent = LatentSpec(
        **read_sizes(config, _SIZES), query_rank=query_rank, norm_eps=_LATENT_NORM_EPS
    )
    head_dim = read_sizes(config, {"size": "qk_nope_head_dim"})["size"] + latent.rotary_dim
    mixture = read_sigmoid_mixture(config)
    shared_size = mixture.ffn_size * read_sizes(config, {"count": "n_shared_experts"})["count"]
    sparse = LayerShape(
        mixer="latent", head_dim=head_dim, num_kv_heads=spec.num_heads, ffn_size=shared_size
    )
    dense = replace(sparse, ffn_size=spec.ffn_size, is_dense=True)
    layers = tuple(dense if is_dense else sparse for is_dense in _dense_layers(config))
    scaling = spec.rotaries[0].scaling
    growth = 1.0
    if isinstance(scaling, YarnScaling):
        growth = yarn_mscale(scaling.factor, scaling.mscale_all_dim or 0.0)
    return replace(
        spec,
        head_dim=head_dim,
        ffn_size=shared_size,
        softmax_scale=head_dim**-0.5 * growth * growth,
        mixer="latent",
        latent=latent,
        mixture=mixture if sparse in layers else None,
        layers=layers,
        names=ModuleNames(shared_expert="mlp.shared_experts"),
        prediction_layers=config["num_nextn_predict_layers"] or 0,
    )


def _dense_layers(config: Json) -> list[bool]:
    """Return whether each layer lacks experts. vLLM reads only `first_k_dense_replace`."""
    count = config["num_hidden_layers"]
    dense = [layer < config["first_k_dense_replace"] for layer in range(count)]
    if config["model_type"] != "glm4_moe_lite":
        return dense
    kinds = config.get("mlp_layer_types") or ["dense", *["sparse"] * (count - 1)]
    if [kind != "sparse" for kind in kinds[:count]] != dense:
        raise ValueError(
            f"first_k_dense_replace: found {config['first_k_dense_replace']}, which vLLM reads, "
            f"but transformers reads the mlp_layer_types {kinds}. Make the two agree."
        )
    return dense


DEEPSEEK_V3 = Family(
    name="deepseek_v3",
    layers=_complete,
    derived=lambda config: {"head_dim": config.get("qk_rope_head_dim")},  # The part that rotates.
    allowed={
        "rope_interleave": (None, True),
        "moe_layer_freq": (None, 1),
        "scoring_func": (None, "sigmoid"),
        "topk_method": (None, "noaux_tc"),
    },
    defaults={
        "q_lora_rank": 1536,
        "first_k_dense_replace": 3,
        "n_shared_experts": 1,
        "n_group": 8,
        "topk_group": 4,
        "routed_scaling_factor": 2.5,
        "num_nextn_predict_layers": 1,
    },
)
GLM4_MOE_LITE = replace(
    DEEPSEEK_V3,
    name="glm4_moe_lite",
    defaults={
        **DEEPSEEK_V3.defaults,
        "q_lora_rank": 768,
        "first_k_dense_replace": 1,
        "n_group": 1,
        "topk_group": 1,
        "routed_scaling_factor": 1.8,
        "rms_norm_eps": 1e-5,
    },
)
