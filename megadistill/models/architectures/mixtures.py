"""Parses and validates the mixture-of-experts (MoE) settings of a `config.json`."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from string import digits
from typing import Any, Literal

from megadistill.config.schema import ParallelConfig

Json = Mapping[str, Any]  # A decoded `config.json`, validated as it is read.

GROUP_SCORES = 2
"""A group of experts is ranked by the sum of this many of its best scores."""
_SHARED = "shared_expert_intermediate_size"
_FIXED: Json = {"decoder_sparse_step": 1, "mlp_only_layers": []}
"""Settings with only one supported value, because every layer must be an MoE layer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixtureSpec:
    """The MoE layer that replaces an MLP. Its router selects `top_k` experts for each token."""

    num_experts: int
    top_k: int
    ffn_size: int
    """Intermediate size of one expert."""
    renormalized: bool
    """Whether the weights of the selected experts are renormalized to sum to one."""
    router: Literal["softmax", "sigmoid", "scaled"] = "softmax"
    """How the experts are weighted. DeepSeek's `sigmoid` adds a stored bias to the scores, but only
    to select. Gemma 4's `scaled` is a softmax with learned scales for its input and for each
    expert, and gives the routed and the shared experts their own norms.
    """
    scale: float = 1.0
    """Multiplier for the weights of the selected experts."""
    groups: tuple[int, int] | None = None
    """The number of groups of experts, and of the best groups to which a token is limited."""
    shared_gate: bool = True
    """Whether a sigmoid gate scales the output of the shared expert, if there is one."""
    interleaved: bool = False
    """Whether the Hugging Face model transposes the experts, and interleaves gate and up."""


def parse_mixture(config: Json) -> MixtureSpec:
    """Parse the MoE settings of a config that has no `mixture_problems`."""
    return MixtureSpec(
        num_experts=_num_experts(config),
        top_k=config["num_experts_per_tok"],
        ffn_size=config["moe_intermediate_size"],
        renormalized=bool(config.get("norm_topk_prob", False)),
    )


def read_sizes(config: Json, keys: Mapping[str, str]) -> dict[str, Any]:
    """Read positive integers, given their config keys by name. Raises `ValueError`."""
    invalid = [key for key in keys.values() if not isinstance(n := config.get(key), int) or n < 1]
    if invalid:
        raise ValueError(
            "; ".join(f"{k}: found {config.get(k)!r}, expected a positive integer" for k in invalid)
        )
    return {name: config[key] for name, key in keys.items()}


def read_mixture(config: Json, *, num_experts: str, top_k: str, ffn_size: str) -> MixtureSpec:
    """Read an MoE with renormalized weights from these config keys. Raises `ValueError`."""
    sizes = read_sizes(config, {"num_experts": num_experts, "top_k": top_k, "ffn_size": ffn_size})
    mixture = MixtureSpec(**sizes, renormalized=True, shared_gate=False)
    if not 2 <= mixture.top_k <= mixture.num_experts:
        raise ValueError(f"{top_k}: found {mixture.top_k}, expected 2 to {mixture.num_experts}")
    return mixture


def read_sigmoid_mixture(config: Json) -> MixtureSpec:
    """Read DeepSeek's MoE settings, which other families have adopted. Raises `ValueError`."""
    mixture = read_mixture(
        config,
        num_experts="n_routed_experts",
        top_k="num_experts_per_tok",
        ffn_size="moe_intermediate_size",
    )
    if not config.get("norm_topk_prob", True):
        raise ValueError("norm_topk_prob: found false, expected true for a sigmoid router")
    count, chosen = read_sizes(config, {"count": "n_group", "chosen": "topk_group"}).values()
    size, rest = divmod(mixture.num_experts, count)
    if rest or size < GROUP_SCORES:
        raise ValueError(
            f"n_group: found {count}, expected equal groups of at least {GROUP_SCORES} of the "
            f"{mixture.num_experts} experts"
        )
    if chosen > count or chosen * size < mixture.top_k:
        raise ValueError(
            f"topk_group: found {chosen}, expected at most {count} groups that together have at "
            f"least {mixture.top_k} experts"
        )
    return replace(
        mixture,
        router="sigmoid",
        scale=float(config["routed_scaling_factor"]),
        groups=(count, chosen) if chosen < count else None,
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


def renumbered(name: str, expert: int) -> str:
    """Replace the expert number at the end of a parameter name."""
    return f"{name.rstrip(digits)}{expert}"


def expert_number(name: str) -> int:
    """Return the expert number at the end of a parameter name."""
    return int(name.removeprefix(name.rstrip(digits)))


def _num_experts(config: Json) -> Any:
    """Read `num_experts` (files on the Hub) or `num_local_experts` (saved by transformers)."""
    return config.get("num_experts", config.get("num_local_experts"))
