"""The mapping between Megatron parameters and Hugging Face tensors.

Each entry names a Megatron parameter, the Hugging Face tensors it consists of, and a layout that
merges, splits and shards them. All conversions are bitwise exact and keep the dtype. The "full"
Megatron tensor is the one that a rank holds without tensor parallelism. In names, `{i}` stands for
the layer number.

Shape legend: V vocabulary, H hidden size, D head_dim, Q = heads * D, K = kv_heads * D, A = Q + 2 K,
F MLP intermediate size, G = 2 F, E experts, M expert intermediate size, N = 2 M.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import torch

from megadistill.convert.families import ModelSpec
from megadistill.convert.layouts import (
    FusedGateUp,
    FusedQueryKeyValue,
    GateUp,
    QueryKeyValue,
    Replicated,
    Sharded,
    Vocabulary,
)
from megadistill.convert.mixtures import renumbered
from megadistill.convert.shapes import compare_names, describe_mismatch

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

    def at(self, layer: int) -> "Entry":
        """Return a copy with the layer number filled in."""
        names = tuple(name.format(i=layer) for name in self.hf)
        return replace(self, megatron=self.megatron.format(i=layer), hf=names)

    def shape(self, spec: ModelSpec) -> tuple[int, ...]:
        """Return the shape of the full Megatron tensor."""
        return tuple(_size(spec, dim) if isinstance(dim, str) else dim for dim in self.dims)


def _size(spec: ModelSpec, letter: str) -> int:
    if (mixture := spec.mixture) and letter in "EMN":
        return {"E": mixture.num_experts, "M": mixture.ffn_size, "N": 2 * mixture.ffn_size}[letter]
    return {
        "V": spec.vocab_size,
        "H": spec.hidden_size,
        "D": spec.head_dim,
        "Q": spec.num_heads * spec.head_dim,
        "K": spec.num_kv_heads * spec.head_dim,
        "A": (spec.num_heads + 2 * spec.num_kv_heads) * spec.head_dim,
        "1": 1,
        "F": spec.ffn_size,
        "G": 2 * spec.ffn_size,
    }[letter]


_EMBEDDING = Entry(
    megatron="embedding.word_embeddings.weight",
    hf=("model.embed_tokens.weight",),
    layout=Vocabulary(),
    dims="VH",
)
_FINAL_NORM = Entry(
    megatron="decoder.final_layernorm.weight",
    hf=("model.norm.weight",),
    layout=Replicated(),
    dims="H",
)
_OUTPUT = Entry(
    megatron="output_layer.weight", hf=("lm_head.weight",), layout=Vocabulary(), dims="VH"
)


def _layer(dims: str, layout: Replicated, megatron: str, *hf: str) -> Entry:
    return Entry(
        megatron=f"decoder.layers.{{i}}.{megatron}",
        hf=tuple(f"model.layers.{{i}}.{name}" for name in hf),
        layout=layout,
        dims=dims,
    )


def _qkv(dims: str, kind: str) -> Entry:
    parts = [f"self_attn.{name}_proj.{kind}" for name in "qkv"]
    return _layer(dims, QueryKeyValue(), f"self_attention.linear_qkv.{kind}", *parts)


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
_PROJECTIONS = (_qkv("AH", "weight"), _GATE_UP)
_FUSED_PROJECTIONS = (
    _layer(
        "AH", FusedQueryKeyValue(), "self_attention.linear_qkv.weight", "self_attn.qkv_proj.weight"
    ),
    _layer("GH", FusedGateUp(), "mlp.linear_fc1.weight", "mlp.gate_up_proj.weight"),
)
_ROUTER = (
    _norm("H", "pre_mlp_layernorm.weight", "post_attention_layernorm"),
    _layer("EH", Replicated(), "mlp.router.weight", "mlp.gate.weight"),
)
_SHARED_EXPERT = (
    *_gated("mlp.shared_experts", "mlp.shared_expert", "GF"),
    _layer("1H", Replicated(), "mlp.shared_experts.gate_weight", "mlp.shared_expert_gate.weight"),
)
_QKV_BIAS = (_qkv("A", "bias"),)
_QK_NORM = (
    _norm("D", "self_attention.q_layernorm.weight", "self_attn.q_norm"),
    _norm("D", "self_attention.k_layernorm.weight", "self_attn.k_norm"),
)

_JOINT_QK_NORM = (
    _layer("Q", Sharded(), "self_attention.query_norm.weight", "self_attn.q_norm.weight"),
    _layer("K", Sharded(), "self_attention.key_norm.weight", "self_attn.k_norm.weight"),
)


@lru_cache  # An MoE layer has hundreds of entries, and each lookup by name calls this.
def layer_entries(spec: ModelSpec) -> tuple[Entry, ...]:
    """Return the entries of one transformer layer, with `{i}` in their names."""
    qkv, gate_up = _FUSED_PROJECTIONS if spec.fused_projections else _PROJECTIONS
    bias = _QKV_BIAS if spec.qkv_bias else ()
    norm = _QK_NORM if spec.qk_norm else ()
    joint_norm = _JOINT_QK_NORM if spec.joint_qk_norm else ()
    before, middle, after = _NORMS[spec.norms]
    attention = (*before, qkv, _ATTENTION_OUTPUT)
    if spec.mixture is None:
        mlp = (*middle, gate_up, _MLP_OUTPUT)
        return (*attention, *mlp, *bias, *norm, *joint_norm, *after)
    shared = _SHARED_EXPERT if spec.ffn_size else ()
    experts = (
        replace(entry, megatron=f"{entry.megatron}{expert}", expert=expert)
        for expert in range(spec.mixture.num_experts)
        for entry in _gated("mlp.experts", f"mlp.experts.{expert}", "NM")
    )
    return (*attention, *_ROUTER, *shared, *experts, *bias, *norm)


def outer_entries(spec: ModelSpec) -> tuple[Entry, ...]:
    """Return the entries outside the layers. Tied embeddings have no separate output layer."""
    return (_EMBEDDING, _FINAL_NORM) if spec.tied_embeddings else (_EMBEDDING, _FINAL_NORM, _OUTPUT)


def entries(spec: ModelSpec) -> Iterator[Entry]:
    """Yield all entries of the model, with global layer numbers, in forward order."""
    yield _EMBEDDING
    for layer in range(spec.num_layers):
        for entry in layer_entries(spec):
            yield entry.at(layer)
    yield from outer_entries(spec)[1:]


def hf_names(spec: ModelSpec) -> tuple[str, ...]:
    """Return the names of all tensors of the Hugging Face model."""
    return tuple(name for entry in entries(spec) for name in entry.hf)


def check_names(spec: ModelSpec, names: Sequence[str]) -> None:
    """Raise `ValueError` unless `names` are exactly the model's tensors.

    A tied model may also store its LM head. The buffers in older checkpoints are allowed too:
    attention masks and the rotary embedding's frequencies, cosines and sines.
    """
    missing, unexpected = compare_names(spec, names)
    if missing or unexpected:
        raise ValueError(describe_mismatch(spec, missing, unexpected))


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
    full = entry.layout.merge(spec, [read(name) for name in entry.hf])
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
    pattern = megatron_name
    layer = 0
    if megatron_name.startswith("decoder.layers."):
        _, _, number, rest = megatron_name.split(".", 3)
        pattern = f"decoder.layers.{{i}}.{rest}"
        layer = int(number)
    for entry in (*layer_entries(spec), *outer_entries(spec)):
        if entry.megatron == pattern and layer < spec.num_layers:
            return entry.at(layer)
    raise ValueError(
        f"{megatron_name}: no such parameter in a {spec.family} model of {spec.num_layers} layers"
    )


def _stage_entries(
    spec: ModelSpec, layers: range, *, first: bool, last: bool
) -> Iterator[tuple[Entry, str]]:
    """Yield the entries of one pipeline stage, each with its local Megatron name."""
    if first:
        yield _EMBEDDING, _EMBEDDING.megatron
    for local, layer in enumerate(layers):
        for entry in layer_entries(spec):
            yield entry.at(layer), entry.megatron.format(i=local)
    if last:
        yield _FINAL_NORM, _FINAL_NORM.megatron
    if last and not (spec.tied_embeddings and first):
        yield _EMBEDDING if spec.tied_embeddings else _OUTPUT, _OUTPUT.megatron
