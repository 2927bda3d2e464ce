"""The description of a model's architecture. `families` parses it from a `config.json`."""

from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import pairwise
from typing import ClassVar, Literal, Self

from megadistill.models.architectures.mixtures import MixtureSpec
from megadistill.models.architectures.positions import LayerAttention, LongRopeScaling, Rotary
from megadistill.models.architectures.shapes import count_parameters

Norms = Literal["before", "after", "both"]
"""Norm placement: at the inputs of attention and the MLP, at their outputs, or both."""
Activation = Literal["silu", "gelu_pytorch_tanh", "clamped_swiglu", "relu2"]
"""The MLP's activation. All but `relu2`, the squared ReLU, are gated."""
Mixer = Literal[
    "attention", "keys_as_values", "shared_keys", "latent", "delta_net", "mamba", "none"
]
"""How a layer mixes tokens: ordinary attention, attention whose key projection also gives the
values, attention over the keys and values of an earlier layer, multi-head latent attention, Gated
DeltaNet, Mamba-2, or not at all.
"""
RECURRENT: tuple[Mixer, ...] = ("delta_net", "mamba")


@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterSpec:
    """LoRA adapters on a model's weights: W + scale * B A."""

    rank: int
    scale: float
    modules: tuple[str, ...]
    """The adapted linear layers, by the last component of their Hugging Face names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModuleNames:
    """The names of a layer's modules in the Hugging Face model."""

    attention: str = "self_attn"
    attention_norm: str = "input_layernorm"
    mlp: str = "mlp"
    mlp_norm: str = "post_attention_layernorm"
    router: str = "mlp.gate"
    experts: str = "mlp.experts"
    shared_expert: str = "mlp.shared_expert"


@dataclass(frozen=True, slots=True, kw_only=True)
class LatentSpec:
    """The sizes of multi-head latent attention (arXiv:2405.04434), besides `head_dim`."""

    query_rank: int
    """Size of the compressed queries, or 0 if they are not compressed."""
    kv_rank: int
    """Size of the compressed keys and values."""
    rotary_dim: int
    """The last channels of each query and key head, which are rotated. All heads share one key."""
    value_dim: int
    norm_eps: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MambaSpec:
    """The sizes of a Mamba-2 layer (arXiv:2405.21060). The heads of a group share B and C."""

    name: ClassVar[str] = "Mamba-2"
    num_groups: int
    num_heads: int
    head_dim: int
    state_dim: int
    conv_size: int
    """Tokens in the window of the causal convolution."""

    @property
    def output_size(self) -> int:
        return self.num_heads * self.head_dim

    @property
    def conv_sizes(self) -> tuple[int, int, int]:
        """The channels of x, B and C."""
        shared = self.num_groups * self.state_dim
        return self.output_size, shared, shared

    @property
    def input_sizes(self) -> tuple[int, ...]:
        """The outputs of the input projection: output gate, x, B, C and time step."""
        return self.output_size, *self.conv_sizes, self.num_heads

    @property
    def state_size(self) -> int:
        """The number of values in one sequence's recurrent state and convolution window."""
        return self.output_size * self.state_dim + sum(self.conv_sizes) * self.conv_size


@dataclass(frozen=True, slots=True, kw_only=True)
class DeltaNetSpec:
    """The sizes of a Gated DeltaNet layer (arXiv:2412.06464), a form of linear attention."""

    name: ClassVar[str] = "Gated DeltaNet"
    num_key_heads: int
    num_value_heads: int
    key_dim: int
    value_dim: int
    """Channels of one value head."""
    conv_size: int
    """Tokens in the window of the causal convolution."""

    @property
    def num_groups(self) -> int:
        """The units that tensor parallelism distributes: key heads, with their value heads."""
        return self.num_key_heads

    @property
    def output_size(self) -> int:
        return self.num_value_heads * self.value_dim

    @property
    def qkv_sizes(self) -> tuple[int, int, int]:
        """The channels of all queries, all keys and all values."""
        keys = self.num_key_heads * self.key_dim
        return keys, keys, self.output_size

    @property
    def input_sizes(self) -> tuple[int, ...]:
        """The outputs of the input projections: Q, K, V, output gate, update rate and decay."""
        return *self.qkv_sizes, self.qkv_sizes[2], self.num_value_heads, self.num_value_heads

    @property
    def state_size(self) -> int:
        """The number of values in one sequence's recurrent state and convolution window."""
        return self.qkv_sizes[2] * self.key_dim + sum(self.qkv_sizes) * self.conv_size


@dataclass(frozen=True, slots=True, kw_only=True)
class LayerShape:
    """The fields of `ModelSpec` that may differ from layer to layer."""

    mixer: Mixer
    head_dim: int
    num_kv_heads: int
    ffn_size: int
    is_dense: bool = False
    """Whether the layer has no experts, although the model does."""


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
    """Intermediate size of the MLP or, for MoE, of the shared expert. 0 if there is none."""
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
    residual_scale: float = 1.0
    """Multiplier for the outputs of attention and the MLP."""
    logit_scale: float = 1.0
    soft_cap: float | None = None
    """If set, the logits are `soft_cap * tanh(logits / soft_cap)`."""
    shared_mlp: bool = False
    """Whether the Hugging Face model stores the MLP as Granite 4's `shared_mlp`."""
    output_gate: bool = False
    """Whether the query projection also gives a sigmoid gate for the attention output."""
    value_norm: bool = False
    """Whether each value head is normalized, without a weight."""
    layer_scalars: bool = False
    """Whether each layer's output is multiplied by a stored constant."""
    layer_input_size: int = 0
    """Size of the additional token embedding that each layer receives, or 0 if there is none."""
    separate_gate: bool = False
    """Whether the Hugging Face model stores the `output_gate` as a projection of its own."""
    linear_bias: bool = False
    """Whether the attention's output projection, the router and the experts have biases."""
    attention_sinks: bool = False
    """Whether each head's softmax includes a learned logit, which attends to nothing."""
    swiglu_limit: float | None = None
    """The bound on the inputs of `clamped_swiglu`."""
    weightless_qk_norm: bool = False
    embedding_norm: bool = False
    """Whether the input embeddings are normalized, without a weight."""
    output_norm_eps: float | None = None
    """The epsilon of the norms on the outputs of attention and the MLP, if it differs."""
    plain_final_norm: bool = False
    """Whether the final norm is an exception to `zero_centred_norms`."""
    prediction_layers: int = 0
    """Layers for multi-token prediction, which are stored after the others and are not trained."""
    names: ModuleNames = ModuleNames()
    latent: LatentSpec | None = None
    mamba: MambaSpec | None = None
    delta_net: DeltaNetSpec | None = None
    mixer: Mixer = "attention"
    layers: tuple[LayerShape, ...] = ()
    """The shape of each layer, or nothing if all layers have the shape given by this spec."""

    def of_layer(self, layer: int) -> ModelSpec:
        """Return the spec of a model whose layers all have the shape of this one."""
        return _with_shape(self, self.layers[layer]) if self.layers else self

    @property
    def layer_specs(self) -> tuple[ModelSpec, ...]:
        """The result of `of_layer` for every layer."""
        return _layer_specs(self) if self.layers else (self,) * self.num_layers

    @property
    def recurrent(self) -> DeltaNetSpec | MambaSpec | None:
        """The sizes of the model's recurrent layers, if it has any."""
        return self.delta_net or self.mamba

    @property
    def attends(self) -> bool:
        """Whether the layer that this spec describes has softmax attention."""
        return self.mixer not in (*RECURRENT, "none")

    @property
    def value_dim(self) -> int:
        """The channels of a value head."""
        return self.latent.value_dim if self.latent else self.head_dim

    @property
    def gated_mlp(self) -> bool:
        return self.activation != "relu2"

    def stages(self, pp: int) -> list[range]:
        """Divide the layers among `pp` pipeline stages.

        The later stages get any extra layers, because the first holds the most activations.
        """
        return [range(*pair) for pair in pairwise(self.num_layers * n // pp for n in range(pp + 1))]

    @property
    def shares_keys(self) -> bool:
        """Whether some layers attend to the keys and values of earlier ones."""
        return any(layer.mixer == "shared_keys" for layer in self.layers)

    def key_source(self, layer: int) -> int:
        """Return the layer whose keys a `shared_keys` layer uses: the last one of its own type."""
        return max(
            earlier
            for earlier in range(layer)
            if self.layers[earlier].mixer != "shared_keys"
            and self.attention[earlier] == self.attention[layer]
        )

    @property
    def rotaries(self) -> tuple[Rotary, ...]:
        """The distinct rotary embeddings, in layer order."""
        return tuple(dict.fromkeys(layer.rotary for layer in self.attention if layer.rotary))

    @property
    def num_parameters(self) -> int:
        """The number of parameters, including biases and norm weights."""
        return count_parameters(self)

    def cached_values(self, tp: int = 1) -> int:
        """Count the values that vLLM caches per token on `tp` GPUs, each with at least one head."""
        if self.latent:  # Every GPU holds all of the compressed keys and values.
            return tp * self.num_layers * (self.latent.kv_rank + self.latent.rotary_dim)
        return sum(
            2 * max(layer.num_kv_heads, tp) * layer.head_dim
            for layer in self.layer_specs
            if layer.mixer in ("attention", "keys_as_values")
        )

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

    def __hash__(self) -> int:
        """Hash only a few fields. The planner looks up a spec thousands of times."""
        return hash((self.family, self.num_layers, self.hidden_size, self.mixer, self.ffn_size))

    def __post_init__(self) -> None:
        for kv_heads in {self.num_kv_heads, *(layer.num_kv_heads for layer in self.layers)}:
            if self.num_heads % kv_heads:
                raise ValueError(
                    f"num_key_value_heads: found {kv_heads}, "
                    f"expected a divisor of num_attention_heads = {self.num_heads}"
                )


@lru_cache
def _with_shape(spec: ModelSpec, shape: LayerShape) -> ModelSpec:
    return replace(
        spec,
        mixer=shape.mixer,
        head_dim=shape.head_dim,
        num_kv_heads=shape.num_kv_heads,
        ffn_size=shape.ffn_size,
        mixture=None if shape.is_dense else spec.mixture,
        layers=(),
    )


@lru_cache  # The planner asks for these thousands of times.
def _layer_specs(spec: ModelSpec) -> tuple[ModelSpec, ...]:
    return tuple(map(spec.of_layer, range(spec.num_layers)))
