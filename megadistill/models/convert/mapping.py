"""The mapping between Megatron parameters and Hugging Face tensors.

Each entry names a Megatron parameter, the Hugging Face tensors it consists of, and a layout that
merges, splits and shards them. All conversions are bitwise exact and keep the dtype.
`layer_entries.py` has those of the layers, and `entry.py` the shape legend.
"""

from collections.abc import Callable, Iterator

import torch

from megadistill.models.architectures.mixtures import renumbered
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert.entry import Entry
from megadistill.models.convert.layer_entries import layer_entries
from megadistill.models.convert.layouts import Replicated, VocabularySharded

Read = Callable[[str], torch.Tensor]
"""A function that returns a Hugging Face tensor by name."""


_EMBEDDING = Entry(
    megatron="embedding.word_embeddings.weight",
    hf=("model.embed_tokens.weight",),
    layout=VocabularySharded(),
    dims="VH",
)
_FINAL_NORM = Entry(
    megatron="decoder.final_layernorm.weight",
    hf=("model.norm.weight",),
    layout=Replicated(),
    dims="H",
)
_OUTPUT = Entry(
    megatron="output_layer.weight", hf=("lm_head.weight",), layout=VocabularySharded(), dims="VH"
)


_LAYER_INPUTS = tuple(
    Entry(megatron=f"layer_inputs.{megatron}", hf=(f"model.{hf}.weight",), layout=layout, dims=dims)
    for dims, layout, megatron, hf in (
        ("VL", VocabularySharded(), "embedding.weight", "embed_tokens_per_layer"),
        ("LH", Replicated(), "projection", "per_layer_model_projection"),
        ("P", Replicated(), "norm", "per_layer_projection_norm"),
    )
)


def outer_entries(spec: ModelSpec) -> tuple[Entry, ...]:
    """Return the entries outside the layers. Tied embeddings have no separate output layer."""
    output = () if spec.tied_embeddings else (_OUTPUT,)
    return (_EMBEDDING, _FINAL_NORM, *output, *(_LAYER_INPUTS if spec.layer_input_size else ()))


def entries(spec: ModelSpec) -> Iterator[Entry]:
    """Yield all entries of the model, with global layer numbers, in forward order."""
    yield _EMBEDDING
    for layer in range(spec.num_layers):
        for entry in layer_entries(spec.of_layer(layer)):
            yield entry.at(layer)
    yield from outer_entries(spec)[1:]


def load_shard(  # noqa: PLR0913 - six values define a rank's position
    spec: ModelSpec,
    read: Read,
    *,
    tp: int,
    tp_rank: int,
    layers: range,
    first: bool,
    last: bool,
    experts: range = range(0),
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield one rank's parameters, one at a time, as (local Megatron name, tensor) pairs.

    `layers` holds the global numbers of this pipeline stage's layers, and `experts` those of the
    experts that this rank holds in each MoE layer. Local names count both from 0. `first` and
    `last` say whether the stage holds the embedding and the output layer. With tied embeddings, a
    last stage that is not also the first loads its output layer from the embedding. Raises
    `ValueError` if a tensor has the wrong shape.
    """
    for entry, name in _stage_entries(spec, layers, first=first, last=last):
        if entry.expert is None:
            yield name, entry.layout.shard(merged(spec, entry, read), tp, tp_rank)
        elif entry.expert in experts:
            yield renumbered(name, entry.expert - experts.start), merged(spec, entry, read)


def merged(spec: ModelSpec, entry: Entry, read: Read) -> torch.Tensor:
    """Build an entry's full Megatron tensor. Raises `ValueError` if its shape is wrong."""
    full = entry.merge(spec, [read(name) for name in entry.hf])
    if full.shape != entry.shape(spec):
        raise ValueError(
            f"{', '.join(entry.hf)}: found the merged shape {tuple(full.shape)}, "
            f"expected {entry.shape(spec)} from config.json"
        )
    return full


def find_entry(spec: ModelSpec, megatron_name: str) -> Entry:
    """Look up the entry of a Megatron parameter, named with its global layer number.

    Raises `ValueError` if the model has no such parameter.
    """
    if not megatron_name.startswith("decoder.layers."):
        for entry in outer_entries(spec):
            if entry.megatron == megatron_name:
                return entry
    elif (layer := int(megatron_name.split(".")[2])) < spec.num_layers:
        pattern = megatron_name.replace(f".{layer}.", ".{i}.", 1)
        for entry in layer_entries(spec.of_layer(layer)):
            if entry.megatron == pattern:
                return entry.at(layer)
    raise ValueError(
        f"{megatron_name}: no such parameter in a {spec.family} model of {spec.num_layers} layers"
    )


def _stage_entries(
    spec: ModelSpec, layers: range, *, first: bool, last: bool
) -> Iterator[tuple[Entry, str]]:
    """Yield the entries of one pipeline stage, each with its local Megatron name."""
    if first:
        for entry in (_EMBEDDING, *(_LAYER_INPUTS if spec.layer_input_size else ())):
            yield entry, entry.megatron
    for local, layer in enumerate(layers):
        for entry in layer_entries(spec.of_layer(layer)):
            yield entry.at(layer), entry.megatron.format(i=local)
    if last:
        yield _FINAL_NORM, _FINAL_NORM.megatron
    if last and not (spec.tied_embeddings and first):
        yield _EMBEDDING if spec.tied_embeddings else _OUTPUT, _OUTPUT.megatron
