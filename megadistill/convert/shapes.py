"""The tensors that a model's `config.json` implies, and their comparison with the stored ones.

This module does not import torch, so preflight checks can use it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING

from megadistill.config.lora import DELTA_NET, GROUPS, LoraConfig

if TYPE_CHECKING:
    from megadistill.convert.model_spec import DeltaNetSpec, ModelSpec

Shape = tuple[int, ...]

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
PER_TOKEN = (EMBEDDING, HEAD, "lm_head.bias", "model.embed_tokens_per_layer.weight")
"""The tensors that have one row per token."""
LAYER_SCALAR = "layer_scalar"
"""A stored constant of each Gemma 4 layer, which is not trained."""
_BUFFERS = ("self_attn.bias", "self_attn.masked_bias", ".position_ids")
_NORMS = {
    "before": ("input", "post_attention"),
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
        count += sum(math.prod(s) for name, s in _layer_shapes(own).items() if name != LAYER_SCALAR)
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
    shapes: dict[str, Shape] = {f"{n}_layernorm.weight": (hidden,) for n in _NORMS[spec.norms]}
    if spec.delta_net and spec.mixer == "delta_net":
        shapes |= {f"linear_attn.{n}": s for n, s in _delta_net_shapes(spec.delta_net, hidden)}
    else:
        shapes |= {f"self_attn.{name}": shape for name, shape in _attention_shapes(spec)}
    if spec.layer_scalars:
        shapes[LAYER_SCALAR] = (1,)
    if size := spec.layer_input_size:
        shapes["per_layer_input_gate.weight"] = (size, hidden)
        shapes["per_layer_projection.weight"] = (hidden, size)
        shapes["post_per_layer_input_norm.weight"] = (hidden,)
    if spec.shared_mlp:
        shapes["shared_mlp.input_linear.weight"] = (2 * spec.ffn_size, hidden)
        shapes["shared_mlp.output_linear.weight"] = (hidden, spec.ffn_size)
        return shapes
    mlp_sizes = {"mlp": spec.ffn_size}
    if mixture := spec.mixture:
        shapes["mlp.gate.weight"] = (mixture.num_experts, hidden)
        mlp_sizes = {f"mlp.experts.{n}": mixture.ffn_size for n in range(mixture.num_experts)}
        if spec.ffn_size:
            mlp_sizes["mlp.shared_expert"] = spec.ffn_size
            shapes["mlp.shared_expert_gate.weight"] = (1, hidden)
    for mlp, size in mlp_sizes.items():
        outputs = {"gate_up": 2 * size} if spec.fused_projections else {"gate": size, "up": size}
        shapes |= {f"{mlp}.{name}_proj.weight": (rows, hidden) for name, rows in outputs.items()}
        shapes[f"{mlp}.down_proj.weight"] = (hidden, size)
    return shapes


def projections(spec: ModelSpec) -> str:
    """Return the letters of the attention projections that a layer has, such as `qkv`."""
    return {"keys_as_values": "qk", "shared_keys": "q"}.get(spec.mixer, "qkv")


def _attention_shapes(spec: ModelSpec) -> Iterator[tuple[str, Shape]]:
    queries = spec.num_heads * spec.head_dim
    keys = spec.num_kv_heads * spec.head_dim
    sizes = {"q": (2 if spec.output_gate else 1) * queries, "k": keys, "v": keys}
    outputs = {name: sizes[name] for name in projections(spec)}
    for name, rows in ({"qkv": queries + 2 * keys} if spec.fused_projections else outputs).items():
        yield f"{name}_proj.weight", (rows, spec.hidden_size)
        if spec.qkv_bias:
            yield f"{name}_proj.bias", (rows,)
    yield "o_proj.weight", (spec.hidden_size, queries)
    if spec.qk_norm or spec.joint_qk_norm:
        for name in projections(spec)[:2]:
            yield f"{name}_norm.weight", (outputs[name] if spec.joint_qk_norm else spec.head_dim,)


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


def check_lora(spec: ModelSpec, modules: Collection[str], tp: int = 1) -> None:
    """Raise `ValueError` unless these layers can be adapted, at the tensor-parallel size `tp`."""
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


def _adaptable(spec: ModelSpec) -> Iterator[tuple[str, Shape]]:
    """Yield the last name component and the shape of each linear layer that can have an adapter."""
    for own in spec.layer_specs:
        for name, shape in _layer_shapes(own).items():
            module = name.removesuffix(".weight").rpartition(".")[2]
            is_expert = spec.mixture and name.startswith("mlp.")
            if module in (*GROUPS["all"], *DELTA_NET) and not is_expert:
                yield module, shape
