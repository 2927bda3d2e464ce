"""The classes that describe a model family."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from megadistill.models.architectures.model_spec import Activation, ModelSpec, Norms
from megadistill.models.architectures.positions import Json, Positions

WHOLE = Positions()
WINDOWS = Positions(windows=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Family:
    """A family's hardcoded architecture choices, and its defaults for `config.json`."""

    name: str
    """`model_type` in `config.json`."""
    qkv_bias: bool = False
    qk_norm: bool = False
    fused_projections: bool = False
    norms: Norms = "before"
    joint_qk_norm: bool = False
    zero_centred_norms: bool = False
    activation: Activation = "silu"
    scaled_embeddings: bool = False
    """Whether embeddings are multiplied by the square root of the hidden size."""
    positions: Positions = WHOLE
    mixture: bool = False
    """Whether the MLPs are mixture-of-experts (MoE) layers."""
    shared_expert: bool = False
    """Whether MoE layers also have a gated shared expert that processes every token."""
    defaults: Json = field(default_factory=dict)
    """Family-specific defaults for keys that `config.json` may omit."""
    multipliers: bool = False
    """Whether `config.json` has Granite's multipliers for embeddings, residuals and logits."""
    shared_mlp: bool = False
    allowed: Mapping[str, tuple[Any, ...] | None] = field(default_factory=dict)
    """Settings whose supported values differ from those of other families. None allows any."""
    layers: Callable[[ModelSpec, Json], ModelSpec] | None = None
    """A function that adds what the other fields cannot express, such as each layer's shape."""
    derived: Callable[[Json], Json] | None = None
    """A function that returns the common settings that this family expresses in other ways."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Wrapper:
    """A multimodal model. Only the text model inside it is trained."""

    family: str
    """The text model's family, unless `text_config` names another."""
    defaults: Json = field(default_factory=dict)
    """The defaults of `text_config`, where they differ from the family's."""
