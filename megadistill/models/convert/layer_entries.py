"""The entries that map the parameters of one layer. `entry.py` has the shape legend."""

from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache

from megadistill.models.architectures.mixtures import MixtureSpec
from megadistill.models.architectures.model_spec import (
    DeltaNetSpec,
    LatentSpec,
    MambaSpec,
    ModelSpec,
)
from megadistill.models.architectures.shapes import LAYER_SCALAR, ROUTER_BIAS, projections
from megadistill.models.convert.entry import Entry
from megadistill.models.convert.layouts import (
    DeltaNetConvolution,
    DeltaNetRows,
    FusedGateUp,
    FusedQueryKeyValue,
    GatedQueryKeyValue,
    GateUp,
    InterleavedGateUp,
    MambaConvolution,
    MambaRows,
    QueryGateKeyValue,
    QueryKeyValue,
    Replicated,
    Sharded,
    Transposed,
)

Dims = str | tuple[int, ...]


@lru_cache  # An MoE layer has hundreds of entries, and each lookup by name calls this.
def layer_entries(spec: ModelSpec) -> tuple[Entry, ...]:
    """Return the entries of one transformer layer, with `{i}` in their names.

    If the model's layers differ, pass `spec.of_layer(i)`.
    """
    mlp = _mixture(spec, spec.mixture) if spec.mixture else _dense(spec)
    return (*_mixer(spec), *mlp, *_additions(spec))


def _layer(dims: Dims, layout: Replicated, megatron: str, *hf: str) -> Entry:
    return Entry(
        megatron=f"decoder.layers.{{i}}.{megatron}",
        hf=tuple(f"model.layers.{{i}}.{name}" for name in hf),
        layout=layout,
        dims=dims,
    )


def _norm(dims: Dims, megatron: str, hf: str) -> Entry:
    return _layer(dims, Replicated(), megatron, f"{hf}.weight")


def _in_mixer(module: str, dims: Dims, layout: Replicated, megatron: str, *hf: str) -> Entry:
    """Return an entry in the place of self-attention, which Hugging Face calls `module`."""
    return _layer(dims, layout, f"self_attention.{megatron}", *(f"{module}.{name}" for name in hf))


def _mixer(spec: ModelSpec) -> Iterator[Entry]:
    if spec.delta_net and spec.mixer == "delta_net":
        yield from _delta_net(spec.delta_net, spec.hidden_size)
    elif spec.mamba and spec.mixer == "mamba":
        yield _norm("H", "self_attention.in_proj.layer_norm_weight", spec.names.attention_norm)
        yield from _mamba(spec.mamba, spec.hidden_size)
    elif spec.latent:
        yield from _latent(spec, spec.latent)
    elif spec.attends:
        yield from _attention(spec)


def _attention(spec: ModelSpec) -> Iterator[Entry]:
    module = spec.names.attention
    if spec.norms != "after":
        yield _norm("H", "self_attention.linear_qkv.layer_norm_weight", spec.names.attention_norm)
    yield _qkv(spec, "AH", "weight")
    yield _in_mixer(module, "HQ", Sharded(1), "linear_proj.weight", "o_proj.weight")
    if spec.qkv_bias:
        yield _qkv(spec, "A", "bias")
    if spec.linear_bias:
        yield _in_mixer(module, "H", Replicated(), "linear_proj.bias", "o_proj.bias")
    if spec.attention_sinks:
        heads = (spec.num_heads,)
        yield _in_mixer(module, heads, Sharded(), "core_attention.softmax_offset", "sinks")
    for name in projections(spec)[:2] if spec.qk_norm else ():
        yield _norm("D", f"self_attention.{name}_layernorm.weight", f"{module}.{name}_norm")
    if spec.joint_qk_norm:
        yield _in_mixer(module, "Q", Sharded(), "query_norm.weight", "q_norm.weight")
        yield _in_mixer(module, "K", Sharded(), "key_norm.weight", "k_norm.weight")


def _qkv(spec: ModelSpec, dims: str, kind: str) -> Entry:
    layout = GatedQueryKeyValue() if spec.output_gate else QueryKeyValue()
    parts = [*projections(spec)]
    if spec.fused_projections:
        layout = FusedQueryKeyValue()
        parts = ["qkv"]
    elif spec.separate_gate:
        layout = QueryGateKeyValue()
        parts.insert(1, "gate")
    names = (f"{part}_proj.{kind}" for part in parts)
    return _in_mixer(spec.names.attention, dims, layout, f"linear_qkv.{kind}", *names)


def _latent(spec: ModelSpec, latent: LatentSpec) -> Iterator[Entry]:
    def linear(dims: Dims, layout: Replicated, megatron: str, hf: str) -> Entry:
        return _in_mixer("self_attn", dims, layout, f"linear_{megatron}.weight", f"{hf}.weight")

    def norm(rank: int, name: str) -> Entry:
        megatron = f"self_attention.linear_{name}_up_proj.layer_norm_weight"
        return _norm((rank,), megatron, f"self_attn.{name}_a_layernorm")

    hidden = spec.hidden_size
    yield _norm("H", "input_layernorm.weight", "input_layernorm")
    if rank := latent.query_rank:
        yield linear((rank, hidden), Replicated(), "q_down_proj", "q_a_proj")
        yield norm(rank, "q")
        yield linear((spec.num_heads * spec.head_dim, rank), Sharded(), "q_up_proj", "q_b_proj")
    else:
        yield linear("QH", Sharded(), "q_proj", "q_proj")
    compressed = latent.kv_rank + latent.rotary_dim
    expanded = spec.num_heads * (spec.head_dim - latent.rotary_dim + latent.value_dim)
    yield linear((compressed, hidden), Replicated(), "kv_down_proj", "kv_a_proj_with_mqa")
    yield norm(latent.kv_rank, "kv")
    yield linear((expanded, latent.kv_rank), Sharded(), "kv_up_proj", "kv_b_proj")
    yield linear((hidden, spec.num_heads * latent.value_dim), Sharded(1), "proj", "o_proj")


def _delta_net(net: DeltaNetSpec, hidden: int) -> Iterator[Entry]:
    def entry(dims: Dims, layout: Replicated, megatron: str, *hf: str) -> Entry:
        return _in_mixer("linear_attn", dims, layout, megatron, *hf)

    inputs = [f"in_proj_{name}.weight" for name in ("qkv", "z", "b", "a")]
    convolution = (sum(net.qkv_sizes), net.conv_size)
    yield _norm("H", "self_attention.in_proj.layer_norm_weight", "input_layernorm")
    yield entry((sum(net.input_sizes), hidden), DeltaNetRows(), "in_proj.weight", *inputs)
    yield entry(convolution, DeltaNetConvolution(), "core.conv_weight", "conv1d.weight")
    for name in ("A_log", "dt_bias"):
        yield entry((net.num_value_heads,), Sharded(), f"core.{name}", name)
    yield entry((net.value_dim,), Replicated(), "core.norm_weight", "norm.weight")
    yield entry((hidden, net.qkv_sizes[2]), Sharded(1), "out_proj.weight", "out_proj.weight")


def _mamba(mamba: MambaSpec, hidden: int) -> Iterator[Entry]:
    def entry(dims: Dims, layout: Replicated, megatron: str, hf: str) -> Entry:
        return _in_mixer("mixer", dims, layout, megatron, hf)

    channels = sum(mamba.conv_sizes)
    convolution = (channels, mamba.conv_size)
    yield entry((sum(mamba.input_sizes), hidden), MambaRows(), "in_proj.weight", "in_proj.weight")
    yield entry(convolution, MambaConvolution(), "core.conv_weight", "conv1d.weight")
    yield entry((channels,), MambaRows(), "core.conv_bias", "conv1d.bias")
    for name in ("A_log", "dt_bias", "D"):
        yield entry((mamba.num_heads,), Sharded(), f"core.{name}", name)
    yield entry((mamba.output_size,), Sharded(), "core.norm_weight", "norm.weight")
    yield entry((hidden, mamba.output_size), Sharded(1), "out_proj.weight", "out_proj.weight")


def _mlp(spec: ModelSpec, megatron: str, hf: str, sizes: str) -> Iterator[Entry]:
    """Yield the entries of fc1 and fc2. `sizes` names twice the intermediate size, and the size."""
    first = f"{megatron}.linear_fc1.weight"
    if not spec.gated_mlp:
        yield _layer(f"{sizes[1]}H", Sharded(), first, f"{hf}.up_proj.weight")
    elif spec.fused_projections:
        yield _layer(f"{sizes[0]}H", FusedGateUp(), first, f"{hf}.gate_up_proj.weight")
    else:
        parts = f"{hf}.gate_proj.weight", f"{hf}.up_proj.weight"
        yield _layer(f"{sizes[0]}H", GateUp(), first, *parts)
    second = f"{megatron}.linear_fc2.weight"
    yield _layer(f"H{sizes[1]}", Sharded(1), second, f"{hf}.down_proj.weight")


def _mlp_norm(spec: ModelSpec, megatron: str) -> Entry:
    hf = "pre_feedforward_layernorm" if spec.norms == "both" else spec.names.mlp_norm
    return _norm("H", megatron, hf)


def _dense(spec: ModelSpec) -> Iterator[Entry]:
    if not spec.ffn_size:
        return
    if spec.norms != "after":
        yield _mlp_norm(spec, "mlp.linear_fc1.layer_norm_weight")
    if spec.shared_mlp:
        yield _layer("GH", FusedGateUp(), "mlp.linear_fc1.weight", "shared_mlp.input_linear.weight")
        yield _layer("HF", Sharded(1), "mlp.linear_fc2.weight", "shared_mlp.output_linear.weight")
    else:
        yield from _mlp(spec, "mlp", spec.names.mlp, "GF")


def _mixture(spec: ModelSpec, mixture: MixtureSpec) -> Iterator[Entry]:
    names = spec.names
    if mixture.router == "scaled":
        yield _mlp_norm(spec, "mlp.shared_experts.linear_fc1.layer_norm_weight")
        yield _norm("H", "mlp.routed_input_norm", "pre_feedforward_layernorm_2")
        yield _norm("H", "mlp.shared_output_norm", "post_feedforward_layernorm_1")
        yield _norm("H", "mlp.routed_output_norm", "post_feedforward_layernorm_2")
        yield _layer("H", Replicated(), "mlp.router_scale", "router.scale")
        yield _layer("E", Replicated(), "mlp.expert_scale", "router.per_expert_scale")
    else:
        yield _mlp_norm(spec, "pre_mlp_layernorm.weight")
    yield _layer("EH", Replicated(), "mlp.router.weight", f"{names.router}.weight")
    if spec.linear_bias:
        yield _layer("E", Replicated(), "mlp.router.bias", f"{names.router}.bias")
    if mixture.router == "sigmoid":
        bias = _layer("E", Replicated(), "mlp.router.expert_bias", f"{names.router}.{ROUTER_BIAS}")
        yield replace(bias, is_trained=False)
    if spec.ffn_size:
        yield from _mlp(spec, "mlp.shared_experts", names.shared_expert, "GF")
    if spec.ffn_size and mixture.shared_gate:
        gate = "mlp.shared_experts.gate_weight"
        yield _layer("1H", Replicated(), gate, "mlp.shared_expert_gate.weight")
    for expert in range(mixture.num_experts):
        hf = f"{names.experts}.{expert}"
        own = _interleaved(hf) if mixture.interleaved else _mlp(spec, "mlp.experts", hf, "NM")
        for entry in own:
            yield replace(entry, megatron=f"{entry.megatron}{expert}", expert=expert)


def _interleaved(hf: str) -> Iterator[Entry]:
    """Yield the entries of one of gpt-oss's experts."""
    first, second = "mlp.experts.linear_fc1", "mlp.experts.linear_fc2"
    yield _layer("NH", InterleavedGateUp(), f"{first}.weight", f"{hf}.gate_up_proj.weight")
    yield _layer("N", InterleavedGateUp(), f"{first}.bias", f"{hf}.gate_up_proj.bias")
    yield _layer("HM", Transposed(), f"{second}.weight", f"{hf}.down_proj.weight")
    yield _layer("H", Replicated(), f"{second}.bias", f"{hf}.down_proj.bias")


def _additions(spec: ModelSpec) -> Iterator[Entry]:
    """Yield the norms of the blocks' outputs, and what Gemma 4 adds at the end of a layer."""
    if spec.norms != "before":
        yield _norm("H", "self_attention.output_norm.weight", "post_attention_layernorm")
        yield _norm("H", "mlp.output_norm.weight", "post_feedforward_layernorm")
    if spec.layer_input_size:
        yield _layer("PH", Replicated(), "layer_input.gate", "per_layer_input_gate.weight")
        yield _layer("HP", Replicated(), "layer_input.projection", "per_layer_projection.weight")
        yield _norm("H", "layer_input.norm", "post_per_layer_input_norm")
    if spec.layer_scalars:
        yield replace(_layer("1", Replicated(), LAYER_SCALAR, LAYER_SCALAR), is_trained=False)
