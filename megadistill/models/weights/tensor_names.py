"""Translates between the tensor names in a model's files and those of a plain text model.

Everything else in megadistill uses *plain* names, such as `model.layers.0.mlp.up_proj.weight`, with
one tensor per expert. The files may put a wrapper's prefix before them, stack the experts, and hold
tensors that are never trained. This module does not import torch.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import is_wrapper
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import HEAD, projections
from megadistill.models.weights.weight_files import StoredTensor

PLAIN = "model."
WRAPPED = "model.language_model."
"""The prefix of the text model's modules in transformers' multimodal classes."""
SMOLVLM = "model.text_model."
_NESTED = "language_model.model."
_PREFIXES = (WRAPPED, SMOLVLM, _NESTED, PLAIN, "backbone.")
_RENAMED = {"model.embed_tokens.weight": "embeddings.weight", "model.norm.weight": "norm_f.weight"}
"""What Nemotron-H calls these tensors, after its prefix."""
_RESTORED = {PLAIN + own: plain for plain, own in _RENAMED.items()}
_WRAPPED_HEAD = f"language_model.{HEAD.removesuffix('weight')}"
_UNTRAINED = re.compile(
    r"(model\.)?(visual|vision_tower|vision_embedder|embed_vision|multi_modal_projector"
    r"|vision_adapter|vision_projection|vision_model|connector|audio_tower|embed_audio|mtp)\."
)
_LAYER = re.compile(r"model\.layers\.(\d+)\.(.*)")
_KEYS = re.compile(r"self_attn\.[kv]_(proj|norm)\.weight")
_STACKED = re.compile(r"(.*\.experts)\.((?:gate_up|up|down)_proj)(_bias)?")
EXPERT = re.compile(r"(.*\.experts)\.(\d+)\.((?:gate_up|gate|up|down)_proj)\.(weight|bias)")
_GATE_UP = ("gate_proj", "up_proj")


@dataclass(frozen=True, slots=True)
class Place:
    """The place of one expert's tensor in a stack, which is named as a plain model would."""

    stack: str
    expert: int
    part: int = 0
    num_parts: int = 1
    """The tensors that share the expert's rows in this stack."""

    def index(self, num_rows: int) -> tuple[int, slice]:
        """Return the index into the stack, given the number of rows of the expert's tensor."""
        return self.expert, slice(self.part * num_rows, (self.part + 1) * num_rows)


@dataclass(frozen=True, slots=True, kw_only=True)
class Naming:
    """The way in which a model's files name its tensors."""

    prefix: str = PLAIN
    """The replacement for `model.` in plain names."""
    stacked_experts: int = 0
    """The number of experts in each stacked tensor, or 0 if they are stored one by one."""
    untrained: tuple[str, ...] = ()
    """The stored names of the tensors that the text model does not use."""
    splits_gate_up: bool = True
    """Whether an expert's rows in the stack `gate_up_proj` are two plain tensors."""
    renamed: bool = False
    """Whether the embedding and the final norm have the names that Nemotron-H gives them."""

    def stored(self, name: str) -> str:
        """Return the stored name for a plain one. Stacking experts is up to the caller."""
        if self.renamed and name in _RENAMED:
            return self.prefix + _RENAMED[name]
        if name.startswith(PLAIN):
            return self.prefix + name.removeprefix(PLAIN)
        return f"language_model.{name}" if self.prefix == _NESTED else name

    def place(self, name: str) -> Place | None:
        """Return where a plain tensor is stored, or None if it is not part of a stack."""
        if not self.stacked_experts or (match := EXPERT.fullmatch(name)) is None:
            return None
        stem, expert, module, kind = match.groups()
        if self.splits_gate_up and module in _GATE_UP:
            return Place(f"{stem}.gate_up_proj", int(expert), _GATE_UP.index(module), len(_GATE_UP))
        return Place(f"{stem}.{module}{'_bias' if kind == 'bias' else ''}", int(expert))

    def parts(self, stack: str, num_experts: int) -> list[str]:
        """Name the equal parts of a stack in order. Other tensors have none."""
        if (match := _STACKED.fullmatch(stack)) is None:
            return []
        stem, module, is_bias = match.groups()
        modules = _GATE_UP if self.splits_gate_up and module == "gate_up_proj" else (module,)
        kind = "bias" if is_bias else "weight"
        return [f"{stem}.{n}.{module}.{kind}" for n in range(num_experts) for module in modules]


def plain_name(name: str) -> str:
    """Remove a wrapper's prefix from the name of a text model's tensor or module."""
    if name.startswith(_WRAPPED_HEAD):
        return name.removeprefix("language_model.")
    prefix = next((prefix for prefix in _PREFIXES if name.startswith(prefix)), None)
    name = name if prefix is None else PLAIN + name.removeprefix(prefix)
    return _RESTORED.get(name, name)


def is_encoder(name: str) -> bool:
    """Return whether a tensor belongs to a vision or audio encoder, or multi-token prediction."""
    return _UNTRAINED.match(name) is not None


def encoder_key(name: str) -> str:
    """Normalize an encoder's name, since versions of transformers nest its modules differently."""
    return name.removeprefix(PLAIN).replace(".vision_model.", ".")


def nested_tower_name(name: str) -> str:
    """Give a tensor of Gemma 3's tower its published name, which transformers 5 saves shortened."""
    return re.sub(r"vision_tower\.(?!vision_model\.)", "vision_tower.vision_model.", name)


def text_prefix(names: Collection[str]) -> str:
    """Return the prefix of the text model in these names."""
    return next((p for p in _PREFIXES if any(name.startswith(p) for name in names)), PLAIN)


def read_naming(directory: Path, names: Collection[str]) -> Naming:
    """Find out how a model names its tensors. Those of an unsupported model count as plain.

    Raises `ValueError` if a wrapper's prefix is repeated or differs between tensors.
    """
    try:
        spec = read_spec(directory)
    except ValueError:
        return Naming()
    naming = Naming()
    if spec.mixture and any(map(_STACKED.fullmatch, names)):
        naming = Naming(
            stacked_experts=spec.mixture.num_experts,
            splits_gate_up=spec.gated_mlp and not spec.mixture.interleaved,
        )
    # The text-only models of these families keep the wrapper's names and tensors, or may do so.
    if not spec.layers and not is_wrapper(read_settings(directory / "config.json")):
        return naming
    untrained = {n: None for n in names if is_encoder(n) or _is_unused(plain_name(n), spec)}
    text = [name for name in names if name not in untrained]
    renamed = any(name.endswith(".norm_f.weight") for name in text)
    naming = replace(naming, prefix=text_prefix(text), untrained=tuple(untrained), renamed=renamed)
    for name in text:
        if "language_model." in plain_name(name):
            raise ValueError(
                f"{directory}: {name} has an unknown or repeated `language_model` prefix, which "
                f"some training scripts write by mistake. Rename the tensors to {WRAPPED}*."
            )
        if plain_name(name).startswith((PLAIN, HEAD)) and naming.stored(plain_name(name)) != name:
            raise ValueError(
                f"{directory}: found {name}, but other tensors start with {naming.prefix}. Save "
                "the model again, into an empty directory."
            )
    return naming


def text_tensors(tensors: Mapping[str, StoredTensor], naming: Naming) -> dict[str, StoredTensor]:
    """Return the text model's tensors by plain name. An expert is a range of a stacked tensor."""
    untrained = set(naming.untrained)
    found: dict[str, StoredTensor] = {}
    for stored, tensor in tensors.items():
        if stored in untrained:
            continue
        name = stored if naming.prefix == PLAIN and not naming.renamed else plain_name(stored)
        is_stack = naming.stacked_experts and len(tensor.shape) > 1 and not tensor.is_empty
        parts = naming.parts(name, tensor.shape[0]) if is_stack else []
        found |= _unstacked(parts, tensor) if parts else {name: tensor}
    return found


def _unstacked(parts: list[str], stack: StoredTensor) -> dict[str, StoredTensor]:
    count, rows, *columns = stack.shape
    num_bytes = stack.num_bytes // len(parts)
    part = replace(stack, shape=(count * rows // len(parts), *columns), num_bytes=num_bytes)
    return {name: replace(part, start=stack.start + n * num_bytes) for n, name in enumerate(parts)}


def _is_unused(name: str, spec: ModelSpec) -> bool:
    """Recognize layers for multi-token prediction, and the keys of layers that use another's."""
    if (match := _LAYER.fullmatch(name)) is None:
        return False
    if (layer := int(match[1])) >= spec.num_layers:
        return layer < spec.num_layers + spec.prediction_layers
    return bool(_KEYS.fullmatch(match[2])) and projections(spec.of_layer(layer)) == "q"
