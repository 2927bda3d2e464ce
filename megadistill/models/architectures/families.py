"""The supported model families, and the parsing of a `config.json` into a `ModelSpec`."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import is_quantized_release, read_settings
from megadistill.common.utils.text_config import TEXT_CONFIG, TIED, is_wrapper, text_config
from megadistill.models.architectures.deepseek import DEEPSEEK_V3, GLM4_MOE_LITE
from megadistill.models.architectures.family import WINDOWS, Family, Wrapper
from megadistill.models.architectures.gpt_oss import GPT_OSS
from megadistill.models.architectures.layer_shapes import with_delta_net, with_gemma4_layers
from megadistill.models.architectures.mixtures import (
    mixture_problems,
    parse_mixture,
    shared_ffn_size,
)
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.muse_glimmer import MUSE_GLIMMER
from megadistill.models.architectures.nemotron_h import NEMOTRON_H
from megadistill.models.architectures.positions import (
    FULL,
    WINDOWED,
    Json,
    Positions,
    position_problems,
    read_attention,
)
from megadistill.models.architectures.quantization import QuantizedModelError, declared_quantization

_QWEN = {"use_sliding_window": False, "sliding_window": 4096, "max_window_layers": 28}
"""Sliding-window defaults of Qwen2 and Qwen3."""
_QWEN3_5 = Family(
    name="qwen3_5_text",
    qk_norm=True,
    zero_centred_norms=True,
    positions=Positions(partial_rotary=True, linear=True),
    layers=with_delta_net,
    allowed={"attn_output_gate": (None, True)},
    defaults={"head_dim": 256, "partial_rotary_factor": 0.25, "full_attention_interval": 4},
)
_GEMMA4 = Family(
    name="gemma4_text",
    norms="both",
    qk_norm=True,
    activation="gelu_pytorch_tanh",
    scaled_embeddings=True,
    positions=Positions(windows=True, rotary_by_kind=True),
    layers=with_gemma4_layers,
    allowed={
        "final_logit_softcapping": None,
        "use_bidirectional_attention": (None, "vision"),  # Text is causal in both cases.
    },
    defaults={
        "head_dim": 256,
        "global_head_dim": 512,
        "num_key_value_heads": 4,
        "tie_word_embeddings": True,
        "sliding_window": 512,
        "sliding_window_pattern": 6,
        "hidden_size_per_layer_input": 256,
        "vocab_size_per_layer_input": 262_144,
        "rope_parameters": {
            WINDOWED: {"rope_theta": 10_000.0},
            FULL: {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6},
        },
    },
)
_GRANITE = {"attention_multiplier": 1.0}

FAMILIES: Mapping[str, Family] = {
    family.name: family
    for family in (
        Family(name="llama"),
        Family(name="qwen2", qkv_bias=True, positions=WINDOWS, defaults=_QWEN),
        Family(name="qwen2_moe", qkv_bias=True, mixture=True, shared_expert=True, defaults=_QWEN),
        Family(
            name="qwen3_moe",
            qk_norm=True,
            mixture=True,
            defaults={"use_sliding_window": False, "sliding_window": 4096},
        ),
        Family(name="qwen3", qk_norm=True, positions=WINDOWS, defaults={"head_dim": 128, **_QWEN}),
        Family(name="mistral", positions=WINDOWS, defaults={"sliding_window": 4096}),
        Family(name="ministral", positions=WINDOWS, defaults={"sliding_window": 4096}),
        Family(
            name="phi3",
            fused_projections=True,
            positions=Positions(windows=True, partial_rotary=True),
            defaults={"rms_norm_eps": 1e-5, "original_max_position_embeddings": 4096},
        ),
        Family(
            name="smollm3",
            defaults={
                "tie_word_embeddings": True,
                "rope_theta": 2_000_000.0,
                "no_rope_layer_interval": 4,
                "use_sliding_window": False,
            },
        ),
        Family(name="olmo2", norms="after", joint_qk_norm=True, defaults={"rms_norm_eps": 1e-5}),
        Family(
            name="olmo3",
            norms="after",
            joint_qk_norm=True,
            positions=Positions(windows=True, rotary_by_kind=True),
            defaults={
                "rms_norm_eps": 1e-5,
                "rope_theta": 500_000.0,
                "sliding_window": 4096,
                "sliding_window_pattern": 4,
            },
        ),
        Family(
            name="gemma3_text",
            norms="both",
            qk_norm=True,
            zero_centred_norms=True,
            activation="gelu_pytorch_tanh",
            scaled_embeddings=True,
            positions=Positions(windows=True, rotary_by_kind=True),
            defaults={
                "head_dim": 256,
                "tie_word_embeddings": True,
                "query_pre_attn_scalar": 256,
                "rope_theta": 1_000_000.0,
                "rope_local_base_freq": 10_000.0,
                "sliding_window": 4096,
                "sliding_window_pattern": 6,
            },
        ),
        _GEMMA4,
        replace(
            _GEMMA4,
            name="gemma4_unified_text",
            defaults={**_GEMMA4.defaults, "sliding_window": 1024, "hidden_size_per_layer_input": 0},
        ),
        _QWEN3_5,
        replace(
            _QWEN3_5,
            name="qwen3_5_moe_text",
            mixture=True,
            shared_expert=True,
            allowed={**_QWEN3_5.allowed, "norm_topk_prob": (True,)},
            defaults={**_QWEN3_5.defaults, "norm_topk_prob": True},
        ),
        Family(
            name="ministral3",
            positions=Positions(windows=True, query_growth=True),
            defaults={"head_dim": 128, "num_key_value_heads": 8, "rms_norm_eps": 1e-5},
        ),
        Family(name="granite", multipliers=True, defaults=_GRANITE),
        Family(
            name="granitemoehybrid",
            multipliers=True,
            shared_mlp=True,
            allowed={"num_local_experts": (0,), "position_embedding_type": ("rope",)},
            defaults={**_GRANITE, "shared_intermediate_size": 1024},
        ),
        GPT_OSS,
        DEEPSEEK_V3,
        GLM4_MOE_LITE,
        MUSE_GLIMMER,
        NEMOTRON_H,
    )
}
WRAPPERS: Mapping[str, Wrapper] = {
    "gemma3": Wrapper(
        family="gemma3_text",
        defaults={
            "vocab_size": 262_208,
            "num_attention_heads": 8,
            "num_key_value_heads": 4,
            "max_position_embeddings": 131_072,
        },
    ),
    "gemma4": Wrapper(family="gemma4_text"),
    "gemma4_unified": Wrapper(family="gemma4_unified_text"),
    "idefics3": Wrapper(family="llama"),
    "mistral3": Wrapper(family="mistral"),
    "muse_glimmer": Wrapper(family="muse_glimmer_text"),
    "qwen3_5": Wrapper(family="qwen3_5_text"),
    "qwen3_5_moe": Wrapper(family="qwen3_5_moe_text"),
    # For text, the three axes of its rotary embedding are equal, which leaves plain Qwen3.
    "qwen3_vl": Wrapper(family="qwen3", defaults={"rope_theta": 500_000.0}),
}
"""The multimodal models, by `model_type`."""

_REQUIRED = (
    "num_hidden_layers",
    "hidden_size",
    "num_attention_heads",
    "vocab_size",
    "max_position_embeddings",
)
_FIXED: Mapping[str, Any] = {
    "attention_bias": False,
    "mlp_bias": False,
    "quantization_config": None,
    "dual_chunk_attention_config": None,
    "use_bidirectional_attention": False,
    "is_causal": True,
    "attn_logit_softcapping": None,
    "final_logit_softcapping": None,
}
"""Settings with only one supported value, which is also the default."""


def read_spec(model_dir: str | Path) -> ModelSpec:
    """Read a model's architecture from its `config.json`.

    Rotary settings may be given as `rope_parameters` (transformers 5) or as `rope_theta` and
    `rope_scaling` (earlier versions). Raises one `ValueError` that lists every unsupported setting.
    """
    file = Path(model_dir) / "config.json"
    if not file.is_file():
        raise ValueError(f"{file}: no such file, expected a Hugging Face model directory")
    config = read_settings(file)
    if not is_quantized_release(config) and (evidence := declared_quantization(file.parent)):
        raise QuantizedModelError(evidence)
    try:
        return parse_spec(config)
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None
    except (TypeError, ArithmeticError, LookupError, AttributeError) as error:
        raise ValueError(
            f"{file}: a setting has an invalid type or value ({error!r}). Download the file again."
        ) from error


def is_supported(directory: Path) -> bool:
    """Return whether `read_spec` accepts a model."""
    try:
        read_spec(directory)
    except ValueError:
        return False
    return True


def declares_tied(directory: Path) -> bool:
    """Return whether the config of a model of any architecture ties its LM head."""
    try:
        return read_spec(directory).tied_embeddings
    except ValueError:
        return bool(text_config(read_settings(directory / "config.json")).get(TIED))


def parse_spec(config: Json) -> ModelSpec:
    """Parse a decoded `config.json`. Raises `ValueError` like `read_spec`."""
    family, config = _text_model(config)
    if problems := [*_problems(config, family)]:
        raise ValueError("; ".join(problems))
    heads = config["num_attention_heads"]
    hidden = config["hidden_size"]
    head_dim = config.get("head_dim") or hidden // heads
    scalar = config.get("query_pre_attn_scalar")
    spec = ModelSpec(
        family=family.name,
        num_layers=config["num_hidden_layers"],
        hidden_size=hidden,
        num_heads=heads,
        num_kv_heads=config.get("num_key_value_heads") or heads,
        head_dim=head_dim,
        ffn_size=shared_ffn_size(config) if family.mixture else config[_ffn_key(family)],
        vocab_size=config["vocab_size"],
        max_positions=config["max_position_embeddings"],
        rms_norm_eps=float(config.get("rms_norm_eps", 1e-6)),
        tied_embeddings=bool(config.get("tie_word_embeddings", False)),
        qkv_bias=family.qkv_bias,
        qk_norm=family.qk_norm,
        fused_projections=family.fused_projections,
        norms=family.norms,
        joint_qk_norm=family.joint_qk_norm,
        zero_centred_norms=family.zero_centred_norms,
        activation=family.activation,
        embedding_scale=hidden**0.5 if family.scaled_embeddings else 1.0,
        softmax_scale=scalar**-0.5 if scalar else None,
        attention=read_attention(config, head_dim, family.positions),
        mixture=parse_mixture(config) if family.mixture else None,
        shared_mlp=family.shared_mlp,
    )
    if family.multipliers:
        spec = replace(
            spec,
            embedding_scale=float(config.get("embedding_multiplier", 1)),
            softmax_scale=float(config["attention_multiplier"]),
            residual_scale=float(config.get("residual_multiplier", 1)),
            logit_scale=1 / config.get("logits_scaling", 1),
        )
    return family.layers(spec, config) if family.layers else spec


def text_family(config: Json) -> str | None:
    """Return the `model_type` of the text model, which need not be a supported one."""
    name = config.get("model_type")
    if (wrapper := WRAPPERS.get(str(name))) is None:
        return name
    inner = text_config(config).get("model_type")
    return wrapper.family if inner in (None, name, f"{name}_text") else inner


def _text_model(config: Json) -> tuple[Family, Json]:
    """Return the text model's family, and its settings with the defaults filled in."""
    name = text_family(config)
    if wrapper := WRAPPERS.get(str(config.get("model_type"))):
        if not is_wrapper(config):
            raise ValueError(
                f"{TEXT_CONFIG}: found none in a {config['model_type']} model. If these are the "
                f"settings of its text model, set model_type to {wrapper.family!r}."
            )
        config = {**wrapper.defaults, **text_config(config)}
    if not isinstance(name, str) or name not in FAMILIES:
        names = ", ".join(sorted({one.removesuffix("_text") for one in (*FAMILIES, *WRAPPERS)}))
        raise ValueError(f"model_type: found {name!r}, expected one of {names}")
    family = FAMILIES[name]
    config = {**family.defaults, **config, "model_type": name}
    if is_quantized_release(config):
        del config["quantization_config"]
    return family, {**config, **(family.derived(config) if family.derived else {})}


def _ffn_key(family: Family) -> str:
    return "shared_intermediate_size" if family.shared_mlp else "intermediate_size"


def padded_vocab(spec: ModelSpec, tp: int) -> int:
    """Return the vocabulary size rounded up to a multiple of the tensor-parallel size `tp`."""
    return -(-spec.vocab_size // tp) * tp


def _problems(config: Json, family: Family) -> Iterator[str]:
    """Yield an error message for each unsupported setting."""
    required = _REQUIRED if family.mixture else (*_REQUIRED, _ffn_key(family))
    missing = [k for k in required if not isinstance(n := config.get(k), int) or n < 1]
    for key in missing:
        yield f"{key}: found {config.get(key)!r}, expected a positive integer"
    fixed = {"hidden_act": family.activation, "hidden_activation": family.activation, **_FIXED}
    fixed["qkv_bias"] = family.qkv_bias
    for key, expected in fixed.items():
        if key not in family.allowed and (value := config.get(key)) not in (None, expected):
            yield f"{key}: found {value!r}, expected {expected!r}"
    for key, values in family.allowed.items():
        if values is not None and config.get(key) not in values:
            yield (
                f"{key}: found {config.get(key)!r}, but {family.name} models are supported only "
                f"with {values[-1]!r}"
            )
    if missing:
        return
    yield from position_problems(config, family.positions)
    if family.mixture:
        yield from mixture_problems(config, shared_expert=family.shared_expert)
