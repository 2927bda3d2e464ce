"""The supported model families, and the parsing of a `config.json` into a `ModelSpec`."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Self

from megadistill.config.schema import ParallelConfig, RunConfig
from megadistill.convert.mixtures import (
    MixtureSpec,
    layout_problems,
    mixture_problems,
    parse_mixture,
    shared_ffn_size,
)
from megadistill.convert.positions import (
    Json,
    LayerAttention,
    LongRopeScaling,
    Positions,
    Rotary,
    position_problems,
    read_attention,
)
from megadistill.convert.quantization import QuantizedModelError, declared_quantization
from megadistill.resolve import read_settings, resolve

Norms = Literal["before", "after", "both"]
"""Norm placement: at the inputs of attention and the MLP, at their outputs, or both."""
Activation = Literal["silu", "gelu_pytorch_tanh"]


@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterSpec:
    """LoRA adapters on a model's weights: W + scale * B A."""

    rank: int
    scale: float
    modules: tuple[str, ...]
    """The adapted linear layers, by the last component of their Hugging Face names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelSpec:
    """A model's architecture: everything that determines its parameters and how they are used."""

    family: str
    """Key in `FAMILIES`."""
    num_layers: int
    hidden_size: int
    num_heads: int
    num_kv_heads: int
    head_dim: int
    ffn_size: int
    """Intermediate size of the MLP. For MoE, that of the shared expert, or 0 if there is none."""
    vocab_size: int
    """Rows of the Hugging Face embedding, before padding for tensor parallelism."""
    max_positions: int
    rms_norm_eps: float
    tied_embeddings: bool
    qkv_bias: bool
    qk_norm: bool
    attention: tuple[LayerAttention, ...]
    """Attention settings of each layer."""
    fused_projections: bool = False
    """Whether the Hugging Face model fuses the QKV projections and the gate and up projections."""
    adapters: AdapterSpec | None = None
    mixture: MixtureSpec | None = None
    norms: Norms = "before"
    joint_qk_norm: bool = False
    """Whether queries and keys are each normalized across all heads, instead of per head."""
    zero_centred_norms: bool = False
    """Whether norms multiply by `1 + weight`."""
    activation: Activation = "silu"
    embedding_scale: float = 1.0
    """Multiplier for the input embeddings. It does not apply to a tied LM head."""
    softmax_scale: float | None = None
    """Multiplier for the attention logits. None means 1 / sqrt(head_dim)."""

    @property
    def rotaries(self) -> tuple[Rotary, ...]:
        """The distinct rotary embeddings, in layer order."""
        return tuple(dict.fromkeys(layer.rotary for layer in self.attention if layer.rotary))

    @property
    def num_parameters(self) -> int:
        """The number of parameters, including biases and norm weights."""
        queries = self.num_heads * self.head_dim
        keys = self.num_kv_heads * self.head_dim
        attention = 2 * self.hidden_size * (queries + keys)
        attention += self.qkv_bias * (queries + 2 * keys) + self.qk_norm * 2 * self.head_dim
        attention += self.joint_qk_norm * (queries + keys)
        norms = (4 if self.norms == "both" else 2) * self.hidden_size
        layer = attention + 3 * self.hidden_size * self.ffn_size + norms
        if self.mixture:  # Includes one router row per expert, and the shared expert's gate.
            layer += self.mixture.num_experts * self.hidden_size * (3 * self.mixture.ffn_size + 1)
            layer += self.hidden_size * bool(self.ffn_size)
        embeddings = (1 if self.tied_embeddings else 2) * self.vocab_size * self.hidden_size
        return self.num_layers * layer + embeddings + self.hidden_size

    def for_context(self, num_tokens: int) -> Self:
        """Return the spec for a run whose rollout engines have a context length of `num_tokens`.

        With LongRoPE, an engine uses the long factors for all sequences if its context exceeds the
        original context length, and the short factors otherwise. The trainer must do the same. The
        short factors apply only to sequences within the original context length.
        """
        for rotary in self.rotaries:
            if isinstance(rotary.scaling, LongRopeScaling):
                original = int(rotary.scaling.original_max_position_embeddings)
                if num_tokens <= original < self.max_positions:
                    return replace(self, max_positions=original)
        return self

    def __post_init__(self) -> None:
        if self.num_heads % self.num_kv_heads:
            raise ValueError(
                f"num_key_value_heads: found {self.num_kv_heads}, "
                f"expected a divisor of num_attention_heads = {self.num_heads}"
            )


WHOLE = Positions()
WINDOWS = Positions(windows=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Family:
    """A family's hardcoded architecture choices, and its defaults for `config.json`."""

    name: str
    """`model_type` in `config.json`."""
    qkv_bias: bool = False
    qk_norm: bool = False
    fused_projections: bool = False
    norms: Norms = "before"
    joint_qk_norm: bool = False
    zero_centred_norms: bool = False
    activation: Activation = "silu"
    scaled_embeddings: bool = False
    """Whether embeddings are multiplied by the square root of the hidden size."""
    positions: Positions = WHOLE
    mixture: bool = False
    """Whether the MLPs are mixture-of-experts (MoE) layers."""
    shared_expert: bool = False
    """Whether MoE layers also have a gated shared expert that processes every token."""
    defaults: Json = field(default_factory=dict)
    """Family-specific defaults for keys that `config.json` may omit."""


_QWEN = {"use_sliding_window": False, "sliding_window": 4096, "max_window_layers": 28}
"""Sliding-window defaults of all Qwen families."""

FAMILIES: Mapping[str, Family] = {
    family.name: family
    for family in (
        Family(name="llama"),
        Family(name="qwen2", qkv_bias=True, positions=WINDOWS, defaults=_QWEN),
        Family(name="qwen2_moe", qkv_bias=True, mixture=True, shared_expert=True, defaults=_QWEN),
        Family(name="qwen3_moe", qk_norm=True, mixture=True, defaults=_QWEN),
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
    )
}

_REQUIRED = (
    "num_hidden_layers",
    "hidden_size",
    "num_attention_heads",
    "intermediate_size",
    "vocab_size",
    "max_position_embeddings",
)
_FIXED: Mapping[str, Any] = {
    "attention_bias": False,
    "mlp_bias": False,
    "quantization_config": None,
    "dual_chunk_attention_config": None,
    "use_bidirectional_attention": False,
    "attn_logit_softcapping": None,
    "final_logit_softcapping": None,
}
"""Settings with only one supported value, which is also the default."""


def num_shared_ids(config: RunConfig) -> int:
    """Return the number of token IDs common to the student and all teachers (smallest vocab)."""
    models = (config.student, *config.teachers.values())
    return min(read_spec(resolve("model", model.path)).vocab_size for model in models)


def read_spec(model_dir: str | Path) -> ModelSpec:
    """Read a model's architecture from its `config.json`.

    Rotary settings may be given as `rope_parameters` (transformers 5) or as `rope_theta` and
    `rope_scaling` (earlier versions). Raises one `ValueError` that lists every unsupported setting.
    """
    file = Path(model_dir) / "config.json"
    if not file.is_file():
        raise ValueError(f"{file}: no such file, expected a Hugging Face model directory")
    if evidence := declared_quantization(file.parent):
        raise QuantizedModelError(evidence)
    config = read_settings(file)
    try:
        return parse_spec(config)
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None
    except (TypeError, ArithmeticError, LookupError, AttributeError) as error:
        raise ValueError(
            f"{file}: a setting has an invalid type or value ({error!r}). Download the file again."
        ) from error


def parse_spec(config: Json) -> ModelSpec:
    """Parse a decoded `config.json`. Raises `ValueError` like `read_spec`."""
    if config.get("model_type") not in FAMILIES:
        model_type = config.get("model_type")
        raise ValueError(f"model_type: found {model_type!r}, expected one of {sorted(FAMILIES)}")
    family = FAMILIES[config["model_type"]]
    config = {**family.defaults, **config}
    if problems := [*_problems(config, family)]:
        raise ValueError("; ".join(problems))
    heads = config["num_attention_heads"]
    hidden = config["hidden_size"]
    head_dim = config.get("head_dim") or hidden // heads
    return ModelSpec(
        family=family.name,
        num_layers=config["num_hidden_layers"],
        hidden_size=hidden,
        num_heads=heads,
        num_kv_heads=config.get("num_key_value_heads") or heads,
        head_dim=head_dim,
        ffn_size=shared_ffn_size(config) if family.mixture else config["intermediate_size"],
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
        softmax_scale=scalar**-0.5 if (scalar := config.get("query_pre_attn_scalar")) else None,
        attention=read_attention(config, head_dim, family.positions),
        mixture=parse_mixture(config) if family.mixture else None,
    )


def padded_vocab(spec: ModelSpec, tp: int) -> int:
    """Return the vocabulary size rounded up to a multiple of the tensor-parallel size `tp`."""
    return -(-spec.vocab_size // tp) * tp


def parallel_problems(spec: ModelSpec, parallel: ParallelConfig, *, gpu: bool) -> Iterator[str]:
    """Yield an error message for each parallel size that the model does not support."""
    for key, size, count, unit in (
        ("tp", parallel.tp, spec.num_heads, "attention heads"),
        ("tp", parallel.tp, spec.num_kv_heads, "key/value heads"),
        ("tp", parallel.tp, spec.ffn_size, "feed-forward units"),
        ("pp", parallel.pp, spec.num_layers, "layers"),
    ):
        if count % size:
            yield f"parallel.{key}: found {size}, expected a divisor of the {count} {unit}"
    if spec.mixture:
        yield from layout_problems(spec.mixture, parallel)
    if gpu and parallel.cp > 1 and any(layer.window for layer in spec.attention):
        yield (
            f"parallel.cp: found {parallel.cp}, expected 1 on GPUs, because Transformer Engine "
            f"does not support context parallelism for the sliding-window attention of "
            f"{spec.family} models"
        )


def _problems(config: Json, family: Family) -> Iterator[str]:
    """Yield an error message for each unsupported setting."""
    missing = [k for k in _REQUIRED if not isinstance(n := config.get(k), int) or n < 1]
    for key in missing:
        yield f"{key}: found {config.get(key)!r}, expected a positive integer"
    fixed = {"hidden_act": family.activation, "hidden_activation": family.activation, **_FIXED}
    fixed["qkv_bias"] = family.qkv_bias
    for key, expected in fixed.items():
        if (value := config.get(key)) is not None and value != expected:
            yield f"{key}: found {value!r}, expected {expected!r}"
    if missing:
        return
    yield from position_problems(config, family.positions)
    if family.mixture:
        yield from mixture_problems(config, shared_expert=family.shared_expert)
