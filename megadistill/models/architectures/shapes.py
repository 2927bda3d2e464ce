"""The tensors that a model's `config.json` implies, and their comparison with the stored ones.

This module does not import torch, so preflight checks can use it.
"""

import math
from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING

from megadistill.config.lora import DELTA_NET, GROUPS, LoraConfig

if TYPE_CHECKING:
    from megadistill.models.architectures.model_spec import (
        DeltaNetSpec,
        LatentSpec,
        MambaSpec,
        ModelSpec,
    )

Shape = tuple[int, ...]

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
PER_TOKEN = (EMBEDDING, HEAD, "lm_head.bias", "model.embed_tokens_per_layer.weight")
"""The tensors that have one row per token."""
LAYER_SCALAR = "layer_scalar"
"""A stored constant of each Gemma 4 layer, which is not trained."""
ROUTER_BIAS = "e_score_correction_bias"
"""The stored bias with which a sigmoid router selects experts, which is not trained either."""
_BUFFERS = ("self_attn.bias", "self_attn.masked_bias", ".position_ids")
_NORMS = {
    "after": ("post_attention", "post_feedforward"),
    "both": ("input", "post_attention", "pre_feedforward", "post_feedforward"),
}


def tensor_shapes(spec: ModelSpec) -> dict[str, Shape]:
    """Return the shape of every tensor of the text model, by its name without any wrapper."""
    shapes: dict[str, Shape] = {EMBEDDING: (spec.vocab_size, spec.hidden_size)}
    for layer, own in enumerate(spec.layer_specs):
        shapes |= {f"model.layers.{layer}.{name}": s for name, s in _layer_shapes(own).items()}
    return shapes | _outer_shapes(spec)


@lru_cache
def count_parameters(spec: ModelSpec) -> int:
    """Count the trainable parameters."""
    count = spec.vocab_size * spec.hidden_size + sum(map(math.prod, _outer_shapes(spec).values()))
    for own in spec.layer_specs:
        shapes = _layer_shapes(own).items()
        count += sum(math.prod(s) for n, s in shapes if not n.endswith((LAYER_SCALAR, ROUTER_BIAS)))
    return count


def _outer_shapes(spec: ModelSpec) -> dict[str, Shape]:
    shapes: dict[str, Shape] = {"model.norm.weight": (spec.hidden_size,)}
    if not spec.tied_embeddings:
        shapes[HEAD] = (spec.vocab_size, spec.hidden_size)
    if size := spec.layer_input_size:
        width = spec.num_layers * size
        shapes["model.embed_tokens_per_layer.weight"] = (spec.vocab_size, width)
        shapes["model.per_layer_model_projection.weight"] = (width, spec.hidden_size)
        shapes["model.per_layer_projection_norm.weight"] = (size,)
    return shapes


@lru_cache
def _layer_shapes(spec: ModelSpec) -> dict[str, Shape]:
    hidden = spec.hidden_size
    shapes: dict[str, Shape] = {f"{name}.weight": (hidden,) for name in _norms(spec)}
    shapes |= _mixer_shapes(spec)
    if spec.layer_scalars:
        shapes[LAYER_SCALAR] = (1,)
    if size := spec.layer_input_size:
        shapes["per_layer_input_gate.weight"] = (size, hidden)
        shapes["per_layer_projection.weight"] = (hidden, size)
        shapes["post_per_layer_input_norm.weight"] = (hidden,)
    if spec.mixture:
        shapes |= _mixture_shapes(spec)
    elif spec.shared_mlp:
        shapes["shared_mlp.input_linear.weight"] = (2 * spec.ffn_size, hidden)
        shapes["shared_mlp.output_linear.weight"] = (hidden, spec.ffn_size)
    elif spec.ffn_size:
        shapes |= _mlp_shapes(spec, spec.names.mlp, spec.ffn_size)
    return shapes


def _norms(spec: ModelSpec) -> list[str]:
    """Return the names of the norms around a layer's attention and its MLP, if it has them."""
    if spec.norms != "before":
        return [f"{name}_layernorm" for name in _NORMS[spec.norms]]
    attention = [] if spec.mixer == "none" else [spec.names.attention_norm]
    return [*attention, spec.names.mlp_norm] if spec.mixture or spec.ffn_size else attention


def _mixer_shapes(spec: ModelSpec) -> dict[str, Shape]:
    module = spec.names.attention
    if spec.delta_net and spec.mixer == "delta_net":
        module = "linear_attn"
        shapes = _delta_net_shapes(spec.delta_net, spec.hidden_size)
    elif spec.mamba and spec.mixer == "mamba":
        shapes = _mamba_shapes(spec.mamba, spec.hidden_size)
    elif spec.latent:
        shapes = _latent_shapes(spec, spec.latent)
    elif spec.attends:
        shapes = _attention_shapes(spec)
    else:
        return {}
    return {f"{module}.{name}": shape for name, shape in shapes}


def _mlp_shapes(spec: ModelSpec, module: str, size: int) -> Iterator[tuple[str, Shape]]:
    outputs = {"gate": size, "up": size} if spec.gated_mlp else {"up": size}
    for name, rows in ({"gate_up": 2 * size} if spec.fused_projections else outputs).items():
        yield f"{module}.{name}_proj.weight", (rows, spec.hidden_size)
    yield f"{module}.down_proj.weight", (spec.hidden_size, size)


def _mixture_shapes(spec: ModelSpec) -> Iterator[tuple[str, Shape]]:
    mixture = spec.mixture
    assert mixture is not None
    names = spec.names
    hidden = spec.hidden_size
    size = mixture.ffn_size
    yield f"{names.router}.weight", (mixture.num_experts, hidden)
    if spec.linear_bias:
        yield f"{names.router}.bias", (mixture.num_experts,)
    if mixture.router == "sigmoid":
        yield f"{names.router}.{ROUTER_BIAS}", (mixture.num_experts,)
    if mixture.router == "scaled":
        yield "router.scale", (hidden,)
        yield "router.per_expert_scale", (mixture.num_experts,)
        for place, number in (("pre", 2), ("post", 1), ("post", 2)):
            yield f"{place}_feedforward_layernorm_{number}.weight", (hidden,)
    if spec.ffn_size and mixture.shared_gate:
        yield "mlp.shared_expert_gate.weight", (1, hidden)
    for expert in (f"{names.experts}.{number}" for number in range(mixture.num_experts)):
        if not mixture.interleaved:
            yield from _mlp_shapes(spec, expert, size)
            continue
        for name, shape in {"gate_up": (hidden, 2 * size), "down": (size, hidden)}.items():
            yield f"{expert}.{name}_proj.weight", shape
            yield f"{expert}.{name}_proj.bias", shape[1:]
    if spec.ffn_size:
        yield from _mlp_shapes(spec, names.shared_expert, spec.ffn_size)


def projections(spec: ModelSpec) -> str:
    """Return the letters of the attention projections that a layer has, such as `qkv`."""
    return {"keys_as_values": "qk", "shared_keys": "q"}.get(spec.mixer, "qkv")


def _attention_shapes(spec: ModelSpec) -> Iterator[tuple[str, Shape]]:
    queries = spec.num_heads * spec.head_dim
    keys = spec.num_kv_heads * spec.head_dim
    has_fused_gate = spec.output_gate and not spec.separate_gate
    sizes = {"q": (2 if has_fused_gate else 1) * queries, "k": keys, "v": keys}
    outputs = {name: sizes[name] for name in projections(spec)}
    for name, rows in ({"qkv": queries + 2 * keys} if spec.fused_projections else outputs).items():
        yield f"{name}_proj.weight", (rows, spec.hidden_size)
        if spec.qkv_bias:
            yield f"{name}_proj.bias", (rows,)
    if spec.separate_gate:
        yield "gate_proj.weight", (queries, spec.hidden_size)
    yield "o_proj.weight", (spec.hidden_size, queries)
    if spec.linear_bias:
        yield "o_proj.bias", (spec.hidden_size,)
    if spec.attention_sinks:
        yield "sinks", (spec.num_heads,)
    if spec.qk_norm or spec.joint_qk_norm:
        for name in projections(spec)[:2]:
            yield f"{name}_norm.weight", (outputs[name] if spec.joint_qk_norm else spec.head_dim,)


def _latent_shapes(spec: ModelSpec, latent: LatentSpec) -> Iterator[tuple[str, Shape]]:
    hidden = spec.hidden_size
    queries = spec.num_heads * spec.head_dim
    if latent.query_rank:
        yield "q_a_proj.weight", (latent.query_rank, hidden)
        yield "q_a_layernorm.weight", (latent.query_rank,)
        yield "q_b_proj.weight", (queries, latent.query_rank)
    else:
        yield "q_proj.weight", (queries, hidden)
    per_head = spec.head_dim - latent.rotary_dim + latent.value_dim
    yield "kv_a_proj_with_mqa.weight", (latent.kv_rank + latent.rotary_dim, hidden)
    yield "kv_a_layernorm.weight", (latent.kv_rank,)
    yield "kv_b_proj.weight", (spec.num_heads * per_head, latent.kv_rank)
    yield "o_proj.weight", (hidden, spec.num_heads * latent.value_dim)


def _mamba_shapes(mamba: MambaSpec, hidden: int) -> Iterator[tuple[str, Shape]]:
    channels = sum(mamba.conv_sizes)
    yield "in_proj.weight", (sum(mamba.input_sizes), hidden)
    yield "conv1d.weight", (channels, 1, mamba.conv_size)
    yield "conv1d.bias", (channels,)
    for name in ("A_log", "dt_bias", "D"):
        yield name, (mamba.num_heads,)
    yield "norm.weight", (mamba.output_size,)
    yield "out_proj.weight", (hidden, mamba.output_size)


def _delta_net_shapes(net: DeltaNetSpec, hidden: int) -> Iterator[tuple[str, Shape]]:
    channels = sum(net.qkv_sizes)
    values = net.qkv_sizes[2]
    heads = net.num_value_heads
    for name, rows in {"qkv": channels, "z": values, "b": heads, "a": heads}.items():
        yield f"in_proj_{name}.weight", (rows, hidden)
    yield "conv1d.weight", (channels, 1, net.conv_size)
    yield "A_log", (heads,)
    yield "dt_bias", (heads,)
    yield "norm.weight", (net.value_dim,)
    yield "out_proj.weight", (hidden, values)


def is_buffer(name: str) -> bool:
    """Return whether a tensor is an attention mask or rotary table, as older checkpoints store.

    Every loader recomputes these from the config.
    """
    return name.endswith(_BUFFERS) or "rotary_emb." in name


def compare_names(spec: ModelSpec, names: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the missing and the unexpected tensors. Buffers and a tied LM head are expected."""
    expected = tensor_shapes(spec).keys()
    unexpected = {name for name in set(names) - expected if name != HEAD and not is_buffer(name)}
    return sorted(expected - set(names)), sorted(unexpected)


def describe_mismatch(spec: ModelSpec, missing: list[str], unexpected: list[str]) -> str:
    """Describe the result of `compare_names` for an error message."""
    return (
        f"the weights do not match a {spec.family} model of {spec.num_layers} layers: "
        f"{len(missing)} missing {missing[:3]}, {len(unexpected)} unexpected {unexpected[:3]}"
    )


def check_lora(spec: ModelSpec, modules: Collection[str], tp: int = 1, pp: int = 1) -> None:
    """Raise `ValueError` unless these layers can be adapted, at these parallel sizes."""
    if spec.fused_projections and tp > 1:
        raise ValueError(
            f"parallel.tp: found {tp}, but student.lora needs 1 for a {spec.family} model, because "
            "adapters on its fused projections cannot be sharded."
        )
    known = {module for module, _ in _adaptable(spec)}
    if missing := sorted(set(modules) - known):
        raise ValueError(
            f"student.lora.targets: {missing} cannot be adapted in {spec.family} models. "
            f"Choose from {sorted(known)}."
        )
    for stage in spec.stages(pp) if spec.mamba else ():
        if stage and not {*modules} & {module for module, _ in _adaptable(spec, stage)}:
            raise ValueError(
                f"parallel.pp: found {pp}, with which layers {stage[0]} to {stage[-1]} form a "
                "stage that has no adapter to train. Lower it, or add out_proj to "
                "student.lora.targets."
            )


def lora_targets(spec: ModelSpec) -> tuple[str, ...]:
    """Return `all` if the model has every layer of that group, and otherwise those that it has."""
    known = {module for module, _ in _adaptable(spec)}
    return ("all",) if known >= {*GROUPS["all"]} else tuple(sorted(known))


def lora_modules(spec: ModelSpec, lora: LoraConfig) -> tuple[str, ...]:
    """Return the layers that `lora` adapts in this model. `attention` includes Gated DeltaNet."""
    has_more = spec.delta_net and {"all", "attention"} & {*lora.targets}
    return tuple(dict.fromkeys((*lora.modules, *(DELTA_NET if has_more else ()))))


def count_lora_parameters(spec: ModelSpec, lora: LoraConfig) -> int:
    """Count the parameters of the adapters."""
    return lora.rank * _parameters_per_rank(spec, lora_modules(spec, lora))


@lru_cache  # The planner asks again for every layout that it considers.
def _parameters_per_rank(spec: ModelSpec, modules: tuple[str, ...]) -> int:
    return sum(sum(shape) for module, shape in _adaptable(spec) if module in modules)


def _adaptable(spec: ModelSpec, layers: range | None = None) -> Iterator[tuple[str, Shape]]:
    """Yield the last name component and the shape of each linear layer that can have an adapter."""
    for own in spec.layer_specs if layers is None else map(spec.of_layer, layers):
        for name, shape in (_mixer_shapes if spec.mixture else _layer_shapes)(own).items():
            module = name.removesuffix(".weight").rpartition(".")[2]
            if module in (*GROUPS["all"], *DELTA_NET):
                yield module, shape
