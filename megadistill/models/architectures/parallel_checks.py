"""The parallel layouts and precisions that an architecture does not support."""

from collections.abc import Iterator

from megadistill.config.schema import ParallelConfig, Precision
from megadistill.models.architectures.mixtures import layout_problems
from megadistill.models.architectures.model_spec import ModelSpec

FP8_MULTIPLE = 16
"""Transformer Engine's FP8 matmuls need sizes that are a multiple of this."""


def parallel_problems(spec: ModelSpec, parallel: ParallelConfig, *, gpu: bool) -> Iterator[str]:
    """Yield an error message for each parallel size that the model does not support."""
    shapes = spec.layers or (spec,)
    counts = [
        (spec.num_heads, "attention heads"),
        *((shape.num_kv_heads, "key/value heads") for shape in shapes),
        *((shape.ffn_size, "feed-forward units") for shape in shapes),
    ]
    if spec.recurrent:
        counts.append((spec.recurrent.num_groups, recurrent_groups(spec)))
    for count, unit in dict.fromkeys(counts):
        if count % parallel.tp:
            yield f"parallel.tp: found {parallel.tp}, expected a divisor of the {count} {unit}"
    if parallel.pp > spec.num_layers:
        yield f"parallel.pp: found {parallel.pp}, expected at most the {spec.num_layers} layers"
    if spec.mixture:
        yield from layout_problems(spec.mixture, parallel)
    if spec.shares_keys or spec.layer_input_size:
        yield from _shared_state_problems(spec, parallel)
    elif parallel.cp > 1 and spec.recurrent:
        yield (
            f"parallel.cp: found {parallel.cp}, expected 1, because context parallelism is not "
            f"implemented for the {spec.recurrent.name} layers of {spec.family} models"
        )
    elif gpu and parallel.cp > 1 and (feature := _unsplittable_attention(spec)):
        yield (
            f"parallel.cp: found {parallel.cp}, expected 1 on GPUs, because Transformer Engine "
            f"does not support context parallelism for the {feature} of "
            f"{spec.family} models"
        )


def recurrent_groups(spec: ModelSpec) -> str:
    """Name the parts of the model's recurrent layers that tensor parallelism distributes."""
    return "Mamba-2 groups" if spec.mamba else "Gated DeltaNet key heads"


def _unsplittable_attention(spec: ModelSpec) -> str | None:
    if any(layer.window for layer in spec.attention):
        return "sliding-window attention"
    return "attention sinks" if spec.attention_sinks else None


def precision_problems(spec: ModelSpec, precision: Precision, tp: int) -> Iterator[str]:
    """Yield an error message if Transformer Engine cannot run a layer in this precision."""
    if precision not in ("fp8_current", "fp8_blockwise") or spec.recurrent is None:
        return
    sizes = {sum(spec.recurrent.input_sizes): f"{spec.recurrent.name} input projection"}
    sizes |= {layer.ffn_size: "MLP" for layer in spec.layers}
    for rows, name in sizes.items():
        if rows % (FP8_MULTIPLE * tp):
            yield (
                f"precision: {precision!r} needs a multiple of {FP8_MULTIPLE} outputs per rank, "
                f"but parallel.tp = {tp} divides the {rows} of the {name}. Use 'bf16', or a lower "
                "parallel.tp."
            )
            return


def _shared_state_problems(spec: ModelSpec, parallel: ParallelConfig) -> Iterator[str]:
    """Megatron passes only hidden states between stages and into recomputed layers."""
    feature = "shared keys and values" if spec.shares_keys else "per-layer embeddings"
    reason = f"for a {spec.family} model with {feature}"
    for key in ("pp", "cp"):
        if (size := getattr(parallel, key)) > 1:
            yield f"parallel.{key}: found {size}, expected 1 {reason}"
    if parallel.recompute == "full":
        yield f"parallel.recompute: found full, expected none or selective {reason}"
