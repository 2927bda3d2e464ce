"""The tensors that a model's `config.json` implies, and their comparison with the stored ones.

This module does not import torch, so preflight checks can use it.
"""

from collections.abc import Collection, Iterator

from megadistill.config.lora import GROUPS
from megadistill.convert.families import ModelSpec

Shape = tuple[int, ...]

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
_BUFFERS = ("self_attn.bias", "self_attn.masked_bias", ".position_ids")
_NORMS = {
    "before": ("input", "post_attention"),
    "after": ("post_attention", "post_feedforward"),
    "both": ("input", "post_attention", "pre_feedforward", "post_feedforward"),
}


def tensor_shapes(spec: ModelSpec) -> dict[str, Shape]:
    """Return the shape of every tensor of the Hugging Face model, by name."""
    shapes: dict[str, Shape] = {EMBEDDING: (spec.vocab_size, spec.hidden_size)}
    layer_shapes = _layer_shapes(spec)
    for layer in range(spec.num_layers):
        shapes |= {f"model.layers.{layer}.{name}": shape for name, shape in layer_shapes.items()}
    shapes["model.norm.weight"] = (spec.hidden_size,)
    if not spec.tied_embeddings:
        shapes[HEAD] = shapes[EMBEDDING]
    return shapes


def _layer_shapes(spec: ModelSpec) -> dict[str, Shape]:
    hidden = spec.hidden_size
    shapes: dict[str, Shape] = {f"{n}_layernorm.weight": (hidden,) for n in _NORMS[spec.norms]}
    shapes |= {f"self_attn.{name}": shape for name, shape in _attention_shapes(spec)}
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


def _attention_shapes(spec: ModelSpec) -> Iterator[tuple[str, Shape]]:
    queries = spec.num_heads * spec.head_dim
    keys = spec.num_kv_heads * spec.head_dim
    outputs = {"q": queries, "k": keys, "v": keys}
    for name, rows in ({"qkv": queries + 2 * keys} if spec.fused_projections else outputs).items():
        yield f"{name}_proj.weight", (rows, spec.hidden_size)
        if spec.qkv_bias:
            yield f"{name}_proj.bias", (rows,)
    yield "o_proj.weight", (spec.hidden_size, queries)
    if spec.qk_norm or spec.joint_qk_norm:
        for name in "qk":
            yield f"{name}_norm.weight", (outputs[name] if spec.joint_qk_norm else spec.head_dim,)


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
    names = (name for name in _layer_shapes(spec) if not (spec.mixture and name.startswith("mlp.")))
    known = {name.split(".")[-2] for name in names} & set(GROUPS["all"])
    if missing := sorted(set(modules) - known):
        raise ValueError(
            f"student.lora.targets: {missing} cannot be adapted in {spec.family} models. "
            f"Choose from {sorted(known)}."
        )
