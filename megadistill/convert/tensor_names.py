"""Translates between the tensor names in a model's files and those of a plain text model.

Everything else in megadistill uses *plain* names, such as `model.layers.0.mlp.up_proj.weight`, with
one tensor per expert. The files may put a wrapper's prefix before them, stack the experts, and hold
tensors that are never trained. This module does not import torch.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.convert.families import read_spec
from megadistill.convert.model_spec import ModelSpec
from megadistill.convert.shapes import HEAD, projections
from megadistill.convert.weight_files import StoredTensor
from megadistill.support.model_files import read_settings
from megadistill.support.text_config import is_wrapper

PLAIN = "model."
WRAPPED = "model.language_model."
"""The prefix of the text model's modules in transformers' multimodal classes."""
_PREFIXES = (WRAPPED, "language_model.model.", PLAIN)
_WRAPPED_HEAD = f"language_model.{HEAD.removesuffix('weight')}"
_UNTRAINED = re.compile(
    r"(model\.)?(visual|vision_tower|vision_embedder|embed_vision|multi_modal_projector"
    r"|audio_tower|embed_audio|mtp)\."
)
_UNUSED_KEYS = re.compile(r"model\.layers\.(\d+)\.self_attn\.([kv])_(proj|norm)\.weight")
_STACKED = re.compile(r"(.*\.mlp\.experts)\.(gate_up|down)_proj")
EXPERT = re.compile(r"(.*\.mlp\.experts)\.(\d+)\.(gate|up|down)_proj\.weight")


@dataclass(frozen=True, slots=True, kw_only=True)
class Naming:
    """The way in which a model's files name its tensors."""

    prefix: str = PLAIN
    """The replacement for `model.` in plain names."""
    stacked_experts: int = 0
    """The number of experts in each stacked tensor, or 0 if they are stored one by one."""
    untrained: tuple[str, ...] = ()
    """The stored names of the tensors that the text model does not use."""

    def stored(self, name: str) -> str:
        """Return the stored name for a plain one. Stacking experts is up to the caller."""
        if name.startswith(PLAIN):
            return self.prefix + name.removeprefix(PLAIN)
        return name if self.prefix.startswith(PLAIN) else f"language_model.{name}"


def plain_name(name: str) -> str:
    """Remove a wrapper's prefix from the name of a text model's tensor or module."""
    if name.startswith(_WRAPPED_HEAD):
        return name.removeprefix("language_model.")
    prefix = next((prefix for prefix in _PREFIXES if name.startswith(prefix)), None)
    return name if prefix is None else PLAIN + name.removeprefix(prefix)


def is_encoder(name: str) -> bool:
    """Return whether a tensor belongs to a vision or audio encoder, or multi-token prediction."""
    return _UNTRAINED.match(name) is not None


def encoder_key(name: str) -> str:
    """Normalize an encoder's name, since versions of transformers nest its modules differently."""
    return name.removeprefix(PLAIN).replace(".vision_model.", ".")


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
    stacked = (
        spec.mixture.num_experts if spec.mixture and any(map(_STACKED.fullmatch, names)) else 0
    )
    # The text-only models of these families keep the wrapper's names and tensors, or may do so.
    if not spec.layers and not is_wrapper(read_settings(directory / "config.json")):
        return Naming(stacked_experts=stacked)
    untrained = {n: None for n in names if is_encoder(n) or _is_unused(plain_name(n), spec)}
    text = [name for name in names if name not in untrained]
    naming = Naming(prefix=text_prefix(text), stacked_experts=stacked, untrained=tuple(untrained))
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
        name = stored if naming.prefix == PLAIN else plain_name(stored)
        match = _STACKED.fullmatch(name) if naming.stacked_experts else None
        if match and len(tensor.shape) == 3 and not tensor.is_empty:
            found |= _unstacked(match[1], match[2].split("_"), tensor)
        else:
            found[name] = tensor
    return found


def _unstacked(
    stem: str, kinds: list[str], stack: StoredTensor
) -> Iterator[tuple[str, StoredTensor]]:
    count, rows, columns = stack.shape
    num_bytes = stack.num_bytes // (count * len(kinds))
    part = replace(stack, shape=(rows // len(kinds), columns), num_bytes=num_bytes)
    for index in range(count * len(kinds)):
        expert, kind = divmod(index, len(kinds))
        start = stack.start + index * num_bytes
        yield f"{stem}.{expert}.{kinds[kind]}_proj.weight", replace(part, start=start)


def _is_unused(name: str, spec: ModelSpec) -> bool:
    """Recognize the key and value weights that Gemma 4 stores for layers that share keys."""
    match = _UNUSED_KEYS.fullmatch(name)
    if match is None or int(match[1]) >= spec.num_layers:
        return False
    return projections(spec.of_layer(int(match[1]))) == "q"
