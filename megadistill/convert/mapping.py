"""The mapping between Megatron parameters and Hugging Face tensors.

Each entry names a Megatron parameter, the Hugging Face tensors it consists of, and a layout that
merges, splits and shards them. All conversions are bitwise exact and keep the dtype. The "full"
Megatron tensor is the one that a rank holds without tensor parallelism. In names, `{i}` stands for
the layer number.

Shape legend: V vocabulary, H hidden size, D head_dim, Q = heads * D, K = kv_heads * D, A rows of
the fused attention projection (usually Q + 2 K), F MLP intermediate size, G = 2 F, E experts, M
expert intermediate size, N = 2 M, P size of a per-layer embedding, L = layers * P.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import torch

from megadistill.convert.layouts import (
    DeltaNetConvolution,
    DeltaNetRows,
    FusedGateUp,
    FusedQueryKeyValue,
    GatedQueryKeyValue,
    GateUp,
    QueryKeyValue,
    Replicated,
    Sharded,
    VocabularySharded,
)
from megadistill.convert.mixtures import renumbered
from megadistill.convert.model_spec import DeltaNetSpec, ModelSpec
from megadistill.convert.shapes import LAYER_SCALAR, projections

Read = Callable[[str], torch.Tensor]
"""A function that returns a Hugging Face tensor by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A Megatron parameter, the Hugging Face tensors it consists of, and their layout."""

    megatron: str
    hf: tuple[str, ...]
    layout: Replicated
    dims: str | tuple[int, ...]
    """Shape of the full Megatron tensor, as sizes or as a string of shape legend letters."""
    expert: int | None = None
    """Index of the expert that owns the parameter, if any. Experts are not sharded."""
    layer: int | None = None
    """The global layer number, once it has been filled in."""
    is_trained: bool = True

    def at(self, layer: int) -> "Entry":
        """Return a copy with the layer number filled in."""
        names = tuple(name.format(i=layer) for name in self.hf)
        return replace(self, megatron=self.megatron.format(i=layer), hf=names, layer=layer)

    def shape(self, spec: ModelSpec) -> tuple[int, ...]:
        """Return the shape of the full Megatron tensor."""
        spec = self._own(spec)
        return tuple(_size(spec, dim) if isinstance(dim, str) else dim for dim in self.dims)

    def merge(self, spec: ModelSpec, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        """Combine the Hugging Face tensors into the full Megatron tensor."""
        return self.layout.merge(self._own(spec), parts)

    def split(self, spec: ModelSpec, full: torch.Tensor) -> dict[str, torch.Tensor]:
        """Split the full Megatron tensor into the Hugging Face tensors, by name."""
        return dict(zip(self.hf, self.layout.split(self._own(spec), full), strict=True))

    def _own(self, spec: ModelSpec) -> ModelSpec:
        return spec if self.layer is None else spec.of_layer(self.layer)


def _size(spec: ModelSpec, letter: str) -> int:
    if (mixture := spec.mixture) and letter in "EMN":
        return {"E": mixture.num_experts, "M": mixture.ffn_size, "N": 2 * mixture.ffn_size}[letter]
    query_heads = (2 if spec.output_gate else 1) * spec.num_heads
    return {
        "V": spec.vocab_size,
        "H": spec.hidden_size,
        "D": spec.head_dim,
        "Q": spec.num_heads * spec.head_dim,
        "K": spec.num_kv_heads * spec.head_dim,
        "A": (query_heads + (len(projections(spec)) - 1) * spec.num_kv_heads) * spec.head_dim,
        "P": spec.layer_input_size,
        "L": spec.num_layers * spec.layer_input_size,
        "1": 1,
        "F": spec.ffn_size,
        "G": 2 * spec.ffn_size,
    }[letter]


_EMBEDDING = Entry(
    megatron="embedding.word_embeddings.weight",
    hf=("model.embed_tokens.weight",),
    layout=VocabularySharded(),
    dims="VH",
)
_FINAL_NORM = Entry(
    megatron="decoder.final_layernorm.weight",
    hf=("model.norm.weight",),
    layout=Replicated(),
    dims="H",
)
_OUTPUT = Entry(
    megatron="output_layer.weight", hf=("lm_head.weight",), layout=VocabularySharded(), dims="VH"
)


_LAYER_INPUTS = tuple(
    Entry(megatron=f"layer_inputs.{megatron}", hf=(f"model.{hf}.weight",), layout=layout, dims=dims)
    for dims, layout, megatron, hf in (
        ("VL", VocabularySharded(), "embedding.weight", "embed_tokens_per_layer"),
        ("LH", Replicated(), "projection", "per_layer_model_projection"),
        ("P", Replicated(), "norm", "per_layer_projection_norm"),
    )
)


def _layer(dims: str | tuple[int, ...], layout: Replicated, megatron: str, *hf: str) -> Entry:
    return Entry(
        megatron=f"decoder.layers.{{i}}.{megatron}",
        hf=tuple(f"model.layers.{{i}}.{name}" for name in hf),
        layout=layout,
        dims=dims,
    )


def _qkv(spec: ModelSpec, dims: str, kind: str) -> Entry:
    megatron = f"self_attention.linear_qkv.{kind}"
    if spec.fused_projections:
        return _layer(dims, FusedQueryKeyValue(), megatron, f"self_attn.qkv_proj.{kind}")
    parts = [f"self_attn.{name}_proj.{kind}" for name in projections(spec)]
    layout = GatedQueryKeyValue() if spec.output_gate else QueryKeyValue()
    return _layer(dims, layout, megatron, *parts)


def _norm(dims: str, megatron: str, hf: str) -> Entry:
    return _layer(dims, Replicated(), megatron, f"{hf}.weight")


def _gated(megatron: str, hf: str, sizes: str) -> tuple[Entry, Entry]:
    """Return a gated MLP's fc1 and fc2 entries. `sizes` names fc1's rows and fc2's columns."""
    parts = f"{hf}.gate_proj.weight", f"{hf}.up_proj.weight"
    return (
        _layer(f"{sizes[0]}H", GateUp(), f"{megatron}.linear_fc1.weight", *parts),
        _layer(
            f"H{sizes[1]}", Sharded(1), f"{megatron}.linear_fc2.weight", f"{hf}.down_proj.weight"
        ),
    )


_ATTENTION_NORM = _norm("H", "self_attention.linear_qkv.layer_norm_weight", "input_layernorm")
_ATTENTION_OUTPUT = _layer(
    "HQ", Sharded(1), "self_attention.linear_proj.weight", "self_attn.o_proj.weight"
)
_MLP_NORM = "mlp.linear_fc1.layer_norm_weight"
_OUTPUT_NORMS = (
    _norm("H", "self_attention.output_norm.weight", "post_attention_layernorm"),
    _norm("H", "mlp.output_norm.weight", "post_feedforward_layernorm"),
)
_NORMS: Mapping[str, tuple[tuple[Entry, ...], ...]] = {
    "before": ((_ATTENTION_NORM,), (_norm("H", _MLP_NORM, "post_attention_layernorm"),), ()),
    "after": ((), (), _OUTPUT_NORMS),
    "both": (
        (_ATTENTION_NORM,),
        (_norm("H", _MLP_NORM, "pre_feedforward_layernorm"),),
        _OUTPUT_NORMS,
    ),
}
"""Norm entries by placement: (before attention, before the MLP, on the outputs of both)."""
_GATE_UP, _MLP_OUTPUT = _gated("mlp", "mlp", "GF")
_FUSED_GATE_UP = _layer("GH", FusedGateUp(), "mlp.linear_fc1.weight", "mlp.gate_up_proj.weight")
_SHARED_MLP = (
    _layer("GH", FusedGateUp(), "mlp.linear_fc1.weight", "shared_mlp.input_linear.weight"),
    _layer("HF", Sharded(1), "mlp.linear_fc2.weight", "shared_mlp.output_linear.weight"),
)
_ROUTER = (
    _norm("H", "pre_mlp_layernorm.weight", "post_attention_layernorm"),
    _layer("EH", Replicated(), "mlp.router.weight", "mlp.gate.weight"),
)
_SHARED_EXPERT = (
    *_gated("mlp.shared_experts", "mlp.shared_expert", "GF"),
    _layer("1H", Replicated(), "mlp.shared_experts.gate_weight", "mlp.shared_expert_gate.weight"),
)
_QK_NORM = (
    _norm("D", "self_attention.q_layernorm.weight", "self_attn.q_norm"),
    _norm("D", "self_attention.k_layernorm.weight", "self_attn.k_norm"),
)

_JOINT_QK_NORM = (
    _layer("Q", Sharded(), "self_attention.query_norm.weight", "self_attn.q_norm.weight"),
    _layer("K", Sharded(), "self_attention.key_norm.weight", "self_attn.k_norm.weight"),
)

_LAYER_INPUT = (
    _layer("PH", Replicated(), "layer_input.gate", "per_layer_input_gate.weight"),
    _layer("HP", Replicated(), "layer_input.projection", "per_layer_projection.weight"),
    _norm("H", "layer_input.norm", "post_per_layer_input_norm"),
)
_LAYER_SCALAR = replace(_layer("1", Replicated(), LAYER_SCALAR, LAYER_SCALAR), is_trained=False)


def _delta_net(net: DeltaNetSpec, hidden: int) -> tuple[Entry, ...]:
    def entry(dims: tuple[int, ...], layout: Replicated, megatron: str, *hf: str) -> Entry:
        return _layer(dims, layout, f"self_attention.{megatron}", *(f"linear_attn.{n}" for n in hf))

    inputs = [f"in_proj_{name}.weight" for name in ("qkv", "z", "b", "a")]
    convolution = (sum(net.qkv_sizes), net.conv_size)
    return (
        _norm("H", "self_attention.in_proj.layer_norm_weight", "input_layernorm"),
        entry((sum(net.input_sizes), hidden), DeltaNetRows(), "in_proj.weight", *inputs),
        entry(convolution, DeltaNetConvolution(), "core.conv_weight", "conv1d.weight"),
        entry((net.num_value_heads,), Sharded(), "core.A_log", "A_log"),
        entry((net.num_value_heads,), Sharded(), "core.dt_bias", "dt_bias"),
        entry((net.value_dim,), Replicated(), "core.norm_weight", "norm.weight"),
        entry((hidden, net.qkv_sizes[2]), Sharded(1), "out_proj.weight", "out_proj.weight"),
    )


@lru_cache  # An MoE layer has hundreds of entries, and each lookup by name calls this.
def layer_entries(spec: ModelSpec) -> tuple[Entry, ...]:
    """Return the entries of one transformer layer, with `{i}` in their names.

    If the model's layers differ, pass `spec.of_layer(i)`.
    """
    bias = (_qkv(spec, "A", "bias"),) if spec.qkv_bias else ()
    norm = _QK_NORM[: len(projections(spec))] if spec.qk_norm else ()
    joint_norm = _JOINT_QK_NORM if spec.joint_qk_norm else ()
    before, middle, after = _NORMS[spec.norms]
    attention = (*before, _qkv(spec, "AH", "weight"), _ATTENTION_OUTPUT)
    if spec.delta_net and spec.mixer == "delta_net":
        attention = _delta_net(spec.delta_net, spec.hidden_size)
        norm = ()
    if spec.mixture is None:
        gate_up = _FUSED_GATE_UP if spec.fused_projections else _GATE_UP
        mlp = (*middle, *(_SHARED_MLP if spec.shared_mlp else (gate_up, _MLP_OUTPUT)))
        layer_input = _LAYER_INPUT if spec.layer_input_size else ()
        scalar = (_LAYER_SCALAR,) if spec.layer_scalars else ()
        return (*attention, *mlp, *bias, *norm, *joint_norm, *after, *layer_input, *scalar)
    shared = _SHARED_EXPERT if spec.ffn_size else ()
    experts = (
        replace(entry, megatron=f"{entry.megatron}{expert}", expert=expert)
        for expert in range(spec.mixture.num_experts)
        for entry in _gated("mlp.experts", f"mlp.experts.{expert}", "NM")
    )
    return (*attention, *_ROUTER, *shared, *experts, *bias, *norm)


def outer_entries(spec: ModelSpec) -> tuple[Entry, ...]:
    """Return the entries outside the layers. Tied embeddings have no separate output layer."""
    output = () if spec.tied_embeddings else (_OUTPUT,)
    return (_EMBEDDING, _FINAL_NORM, *output, *(_LAYER_INPUTS if spec.layer_input_size else ()))


def entries(spec: ModelSpec) -> Iterator[Entry]:
    """Yield all entries of the model, with global layer numbers, in forward order."""
    yield _EMBEDDING
    for layer in range(spec.num_layers):
        for entry in layer_entries(spec.of_layer(layer)):
            yield entry.at(layer)
    yield from outer_entries(spec)[1:]


def load_shard(  # noqa: PLR0913 - six values define a rank's position
    spec: ModelSpec,
    read: Read,
    *,
    tp: int,
    tp_rank: int,
    layers: range,
    first: bool,
    last: bool,
    experts: range = range(0),
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield one rank's parameters, one at a time, as (local Megatron name, tensor) pairs.

    `layers` holds the global numbers of this pipeline stage's layers, and `experts` those of the
    experts that this rank holds in each MoE layer. Local names count both from 0. `first` and
    `last` say whether the stage holds the embedding and the output layer. With tied embeddings, a
    last stage that is not also the first loads its output layer from the embedding. Raises
    `ValueError` if a tensor has the wrong shape.
    """
    for entry, name in _stage_entries(spec, layers, first=first, last=last):
        if entry.expert is None:
            yield name, entry.layout.shard(merged(spec, entry, read), tp, tp_rank)
        elif entry.expert in experts:
            yield renumbered(name, entry.expert - experts.start), merged(spec, entry, read)


def merged(spec: ModelSpec, entry: Entry, read: Read) -> torch.Tensor:
    """Build an entry's full Megatron tensor. Raises `ValueError` if its shape is wrong."""
    full = entry.merge(spec, [read(name) for name in entry.hf])
    if full.shape != entry.shape(spec):
        raise ValueError(
            f"{', '.join(entry.hf)}: found the merged shape {tuple(full.shape)}, "
            f"expected {entry.shape(spec)} from config.json"
        )
    return full


def find_entry(spec: ModelSpec, megatron_name: str) -> Entry:
    """Look up the entry of a Megatron parameter, named with its global layer number.

    Raises `ValueError` if the model has no such parameter.
    """
    if not megatron_name.startswith("decoder.layers."):
        for entry in outer_entries(spec):
            if entry.megatron == megatron_name:
                return entry
    elif (layer := int(megatron_name.split(".")[2])) < spec.num_layers:
        pattern = megatron_name.replace(f".{layer}.", ".{i}.", 1)
        for entry in layer_entries(spec.of_layer(layer)):
            if entry.megatron == pattern:
                return entry.at(layer)
    raise ValueError(
        f"{megatron_name}: no such parameter in a {spec.family} model of {spec.num_layers} layers"
    )


def _stage_entries(
    spec: ModelSpec, layers: range, *, first: bool, last: bool
) -> Iterator[tuple[Entry, str]]:
    """Yield the entries of one pipeline stage, each with its local Megatron name."""
    if first:
        for entry in (_EMBEDDING, *(_LAYER_INPUTS if spec.layer_input_size else ())):
            yield entry, entry.megatron
    for local, layer in enumerate(layers):
        for entry in layer_entries(spec.of_layer(layer)):
            yield entry.at(layer), entry.megatron.format(i=local)
    if last:
        yield _FINAL_NORM, _FINAL_NORM.megatron
    if last and not (spec.tied_embeddings and first):
        yield _EMBEDDING if spec.tied_embeddings else _OUTPUT, _OUTPUT.megatron
