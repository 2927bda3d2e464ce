"""Parses and validates the mixture-of-experts (MoE) settings of a `config.json`."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from megadistill.config.schema import ParallelConfig

Json = Mapping[str, Any]  # A decoded `config.json`, validated as it is read.

_SHARED = "shared_expert_intermediate_size"
_FIXED: Json = {"decoder_sparse_step": 1, "mlp_only_layers": []}
"""Settings with only one supported value, because every layer must be an MoE layer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixtureSpec:
    """The MoE layer that replaces the MLP in every transformer layer.

    A softmax router selects and weights `top_k` experts for each token.
    """

    num_experts: int
    top_k: int
    ffn_size: int
    """Intermediate size of one expert."""
    renormalized: bool
    """Whether the weights of the selected experts are renormalized to sum to one."""


def parse_mixture(config: Json) -> MixtureSpec:
    """Parse the MoE settings of a config that has no `mixture_problems`."""
    return MixtureSpec(
        num_experts=_num_experts(config),
        top_k=config["num_experts_per_tok"],
        ffn_size=config["moe_intermediate_size"],
        renormalized=bool(config.get("norm_topk_prob", False)),
    )


def shared_ffn_size(config: Json) -> int:
    """Return the intermediate size of the shared expert, or 0 if there is none."""
    return int(config.get(_SHARED, 0))


def mixture_problems(config: Json, *, shared_expert: bool) -> Iterator[str]:
    """Yield an error message for each unsupported MoE setting."""
    sizes = {key: config.get(key) for key in ("num_experts_per_tok", "moe_intermediate_size")}
    sizes["num_experts"] = _num_experts(config)
    if shared_expert:
        sizes[_SHARED] = config.get(_SHARED)
    invalid = [key for key, size in sizes.items() if not isinstance(size, int) or size < 1]
    for key in invalid:
        yield f"{key}: found {sizes[key]!r}, expected a positive integer"
    if invalid:
        return
    top_k = int(config["num_experts_per_tok"])
    num_experts = int(_num_experts(config))
    # A single renormalized expert always has weight one, so the router would get no gradient.
    min_top_k = 2 if config.get("norm_topk_prob") else 1
    if not min_top_k <= top_k <= num_experts:
        yield f"num_experts_per_tok: found {top_k}, expected {min_top_k} to {num_experts}"
    for key, expected in _FIXED.items():
        if (config.get(key) or expected) != expected:
            yield f"{key}: found {config[key]!r}, expected {expected!r}"


def layout_problems(mixture: MixtureSpec, parallel: ParallelConfig) -> Iterator[str]:
    """Yield an error message for each parallel setting that the MoE layers do not support."""
    if mixture.num_experts % parallel.ep:
        yield (
            f"parallel.ep: found {parallel.ep}, expected a divisor of {mixture.num_experts} experts"
        )
    if parallel.tp > 1 and not parallel.sequence_parallel:
        yield (
            f"parallel.sequence_parallel: found false with tp = {parallel.tp}, expected true for "
            "an MoE model, whose experts would otherwise receive each token several times"
        )


def check_ep(parallel: ParallelConfig, num_trainers: int) -> None:
    """Raise `ValueError` unless a pipeline stage's ranks divide into expert-parallel groups."""
    stage = num_trainers // parallel.pp
    if stage % parallel.ep:
        raise ValueError(
            f"parallel.ep: found {parallel.ep}, expected a divisor of the {stage} trainers of a "
            "pipeline stage"
        )
    smaller, larger = sorted((parallel.ep, parallel.tp * parallel.cp))
    if larger % smaller:
        raise ValueError(
            f"parallel.ep: found {parallel.ep}, expected a divisor or a multiple of tp x cp = "
            f"{parallel.tp * parallel.cp}. Otherwise, the ranks of a tensor-parallel group would "
            "get different micro-batches."
        )


def renumbered(name: str, expert: int) -> str:
    """Replace the expert number at the end of a parameter name."""
    return f"{name.rstrip('0123456789')}{expert}"


def _num_experts(config: Json) -> Any:
    """Read `num_experts` (files on the Hub) or `num_local_experts` (saved by transformers)."""
    return config.get("num_experts", config.get("num_local_experts"))
