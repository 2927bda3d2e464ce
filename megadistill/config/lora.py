"""The `student.lora` section: low-rank adapters and the form in which they are exported."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field

from megadistill.config.fields import Config, PositiveFloat, PositiveInt

Form = Literal["merged", "adapter"]
Target = Literal[
    "all",
    "attention",
    "mlp",
    "q_proj",
    "k_proj",
    "v_proj",
    "o_proj",
    "gate_proj",
    "up_proj",
    "down_proj",
    "in_proj_qkv",
    "in_proj_z",
    "in_proj_b",
    "in_proj_a",
    "out_proj",
]
ATTENTION = ("q_proj", "k_proj", "v_proj", "o_proj")
MLP = ("gate_proj", "up_proj", "down_proj")
DELTA_NET = ("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a", "out_proj")
"""The layers that `all` and `attention` also adapt in a model with Gated DeltaNet."""
GROUPS: Mapping[str, tuple[str, ...]] = {
    "all": (*ATTENTION, *MLP),
    "attention": ATTENTION,
    "mlp": MLP,
}


def _listed(value: object) -> object:
    return [value] if isinstance(value, str) else value


class LoraConfig(Config):
    """LoRA (arXiv:2106.09685), which replaces each adapted weight W with W + (alpha / rank) B A.

    W is frozen, so it has no gradient, optimizer state or fp32 copy.
    """

    rank: PositiveInt
    """Rank of the adapters."""
    alpha: PositiveFloat
    """The adapters' output is scaled by alpha / rank."""
    dropout: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Dropout probability on the adapters' input during training."""
    targets: Annotated[
        tuple[Target, ...], BeforeValidator(_listed, json_schema_input_type=Target | list[Target])
    ] = ("all",)
    """The linear layers to adapt: `all`, `attention`, `mlp`, or a list of these and of Hugging Face
    module names. `attention` includes the projections of Gated DeltaNet layers.
    """
    experts: bool = False
    """Adapt the experts of an MoE model. This is not implemented and must be false."""
    weight_sync: Form = "merged"
    """Weights to sync to the rollout engines: the full `merged` weights, or only the
    `adapter`, which the engines apply on top of the frozen weights.
    """
    export: Form = "merged"
    """Export a `merged` Hugging Face model, or an `adapter` directory that PEFT loads."""

    @property
    def modules(self) -> tuple[str, ...]:
        """The Hugging Face names of the adapted linear layers, without duplicates."""
        named = (module for name in self.targets for module in GROUPS.get(name, (name,)))
        return tuple(dict.fromkeys(named))

    def contradictions(self) -> Iterator[str]:
        if not self.targets:
            yield "targets: found none, expected at least one"
        if self.experts:
            yield "experts: found true, expected false: adapters on experts are not implemented"
