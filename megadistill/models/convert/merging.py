"""Merges the weights of several models with the same architecture, without training.

`linear` takes the weighted mean of the weights. `ties` is TIES (arXiv:2306.01708): it trims each
model's delta from a base model to the entries of largest magnitude, elects the sign with the larger
total magnitude at each entry, and adds the scaled mean of the agreeing deltas to the base.

Tensors are read, merged and written one at a time, so only a few are in memory. Only the text
models must match. The result has the first model's wrapper, and its encoders are merged with those
of the others if all of them have encoders. `model_set` reconciles their embeddings and LM heads.

Shape legend: M models, P tensor entries.
"""

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import combinations
from pathlib import Path

import torch
from torch import Tensor

from megadistill.common.utils.tokenizer_location import TOKENIZER
from megadistill.data.tokens.vocabularies import Vocabulary, describe_tokens
from megadistill.models.computation import computation_problem
from megadistill.models.convert.hf_files import writing_model
from megadistill.models.convert.model_card import Origin
from megadistill.models.convert.model_set import ModelSet
from megadistill.models.convert.text_model import TextModelReader, write_text_model
from megadistill.models.weight_checks import check_weights
from megadistill.models.weights.lineage import check_related

log = logging.getLogger(__name__)

BLOCK = 1 << 24
"""Number of entries merged at a time, which bounds the memory used by upcasting."""
CPU_BLOCK = 1 << 17
"""The smaller limit on a CPU, where the intermediate results then stay in its cache."""
HALF_BITS = 16
"""Bits examined per pass of the radix selection. Non-negative floats sort like their bits."""
CPU = torch.device("cpu")

Combine = Callable[[Tensor], Tensor]
"""A function from the `[M, P]` entries of all models to the `[P]` merged ones."""


def merge_linear(
    sources: Sequence[str | Path],
    target: str | Path,
    weights: Sequence[float] | None = None,
    *,
    force: bool = False,
) -> Path:
    """Write the weighted mean of `sources` to the new directory `target`.

    `weights` are normalized to sum to one. The config and dtypes come from the first model. So does
    the tokenizer, unless another has added tokens. Raises `ValueError` if the weights are invalid,
    or if the models differ in tensor names, shapes, computation or token IDs. Without `force`, they
    must also descend from the same weights.
    """
    models = open_compatible(sources)
    weights = [1.0] * len(sources) if not weights else list(weights)
    if len(weights) != len(sources):
        raise ValueError(
            f"weight: found {len(weights)} weights for {len(sources)} models, expected one per "
            "model"
        )
    if not all(weight > 0 for weight in weights) or not math.isfinite(sum(weights)):
        raise ValueError(f"weight: found {weights}, expected positive numbers with a finite sum")
    if not force:
        check_related([reader.directory for reader in models.readers])
    roles = [f"merged {number}, weight {weight:g}" for number, weight in enumerate(weights, 1)]
    origin = Origin(
        name=Path(target).name,
        method="A linear merge: the weighted mean of several models' weights.",
        bases=dict(zip(roles, map(str, sources), strict=True)),
        relation="merge",
    )
    tokenizer = _choose_tokenizer(models)
    return write_merged(models, target, origin, weighted_mean(weights), tokenizer=tokenizer)


def weighted_mean(weights: Sequence[float]) -> Combine:
    """Return the function that averages the models with these relative weights."""
    fractions_M = torch.tensor(weights, dtype=torch.float64) / math.fsum(weights)
    return lambda parts_MP: (fractions_M.to(parts_MP.device)[:, None] * parts_MP.double()).sum(0)


def merge_ties(
    sources: Sequence[str | Path],
    base: str | Path,
    target: str | Path,
    *,
    keep: float = 0.2,
    scale: float = 1.0,
    force: bool = False,
) -> Path:
    """Write the TIES merge of `sources`, relative to `base`, to the new directory `target`.

    `keep` is the fraction of each model's delta that is kept, counted over all of its tensors, and
    `scale` is the paper's lambda. The config and dtypes come from `base`, and so does the tokenizer
    unless another has added tokens. Each model is read three times. Raises `ValueError` like
    `merge_linear`.
    """
    if not 0 < keep <= 1:
        raise ValueError(f"keep: found {keep}, expected a fraction above 0 and at most 1")
    if not 0 < scale < math.inf:
        raise ValueError(f"scale: found {scale}, expected a positive number")
    models = open_compatible([base, *sources])
    if not force:
        check_related([reader.directory for reader in models.readers])

    @cache  # Lazy, so that an existing target is reported before all models are read twice.
    def thresholds() -> Tensor:
        return torch.tensor([_threshold(models, 1 + n, keep) for n in range(len(sources))])

    def merged(parts_MP: Tensor) -> Tensor:
        deltas_MP = parts_MP[1:] - parts_MP[0]
        deltas_MP.masked_fill_(deltas_MP.abs() < thresholds()[:, None], 0.0)
        return parts_MP[0] + scale * elected_mean(deltas_MP)

    bases = {f"merged {number}": str(source) for number, source in enumerate(sources, 1)}
    origin = Origin(
        name=Path(target).name,
        method=f"A TIES merge (arXiv:2306.01708) with keep {keep:g} and scale {scale:g}.",
        bases={"base": str(base), **bases},
        relation="merge",
    )
    return write_merged(models, target, origin, merged, tokenizer=_choose_tokenizer(models))


def elected_mean(changes_MP: Tensor) -> Tensor:
    """Average the deltas whose sign has the larger total magnitude. A tie gives 0."""
    changes_MP = changes_MP.double()
    sign_P = changes_MP.sum(0).sign_()
    agreeing_MP = changes_MP.sign().mul_(sign_P).clamp_(min=0)  # Boolean masks are slower.
    total_P = (changes_MP * agreeing_MP).sum(0)
    return total_P.div_(agreeing_MP.sum(0).clamp_(min=1)).float()


def open_compatible(sources: Sequence[str | Path]) -> ModelSet:
    """Open the models, checking that their tensor names, shapes, settings and token IDs agree."""
    if len(sources) < 2:
        raise ValueError(f"merge: found {len(sources)} model, expected at least two")
    models = ModelSet(sources)
    first, *others = readers = models.readers
    for reader in readers:
        check_weights(reader.directory)
    for earlier, later in combinations(models.vocabularies, 2):
        _check_tokens(later, earlier)
    for index, other in enumerate(others, 1):
        if problem := computation_problem(first.directory, other.directory):
            raise ValueError(problem)
        for name in dict.fromkeys((*models.names, *models.stored_names(index))):
            shapes = [models.shape(0, name), models.shape(index, name)]
            if shapes[0] != shapes[1]:
                in_first, in_other = ("absent" if shape is None else shape for shape in shapes)
                raise ValueError(
                    f"{name}: is {in_other} in {other.directory}, but {in_first} in "
                    f"{first.directory}. Only models with the same tensors and shapes can be "
                    "merged."
                )
    return models


def _check_tokens(found: Vocabulary, expected: Vocabulary) -> None:
    """Raise `ValueError` if the two tokenizers give the same ID different meanings."""
    if differing := found.conflicts(expected):
        token_id = differing[0]
        raise ValueError(
            f"{found.directory}/{TOKENIZER}: {len(differing)} ids map to different tokens than in "
            f"{expected.directory}. For example, {token_id} is {found.tokens[token_id]!r}, "
            f"expected {expected.tokens[token_id]!r}. Embeddings with different vocabularies "
            "cannot be merged."
        )


def _choose_tokenizer(models: ModelSet) -> int:
    """Return the index of the model with the most tokens, and say so unless it is the first."""
    index = models.fullest_tokenizer()
    chosen = models.vocabularies[index]
    for vocabulary in models.vocabularies:
        if lost := vocabulary.new_tokens(chosen):
            raise ValueError(
                f"{vocabulary.directory}: has tokens that {chosen.directory} lacks "
                f"({describe_tokens(lost)}), so no tokenizer suits the result. Add them to that "
                "model's tokenizer at the same IDs."
            )
    if index:
        log.warning(
            "The result gets the tokenizer and chat template of %s, since %s lacks its tokens.",
            models.readers[index].directory,
            models.readers[0].directory,
        )
    return index


def merge_tensor(
    models: ModelSet, name: str, merged: Combine, device: torch.device = CPU
) -> Tensor:
    """Merge one tensor of the text models on `device`.

    The result is in host memory, and has the first model's dtype.
    """
    parts = [models.read(index, name) for index in range(len(models.readers))]
    return _merge_parts(models.readers, name, parts, merged, models.readers[0].dtype(name), device)


def write_merged(
    models: ModelSet,
    target: str | Path,
    origin: Origin,
    merged: Combine,
    replacement: Callable[[str], Tensor | None] = lambda name: None,
    *,
    tokenizer: int = 0,
) -> Path:
    """Write a model like the first, applying `merged` to `[M, P]` blocks of all models' tensors.

    A tensor of the text model for which `replacement` returns a value gets that value instead.
    `tokenizer` is the index of the model whose tokenizer is copied.
    """
    readers = models.readers
    first = readers[0]

    def text() -> Iterator[tuple[str, Tensor]]:
        for name in models.names:
            tensor = replacement(name)
            yield name, merge_tensor(models, name, merged) if tensor is None else tensor

    def untrained() -> Iterator[tuple[str, Tensor]]:
        for name, own in first.untrained():
            others = (reader.counterpart(name) for reader in readers)
            parts = [part for part in others if part is not None and part.shape == own.shape]
            is_copied = len(parts) < len(readers) or all(torch.equal(own, part) for part in parts)
            yield name, own if is_copied else _merge_parts(readers, name, parts, merged, own.dtype)

    with writing_model(target) as writer:
        write_text_model(writer, text(), first.naming, untrained())
        models.write_metadata(writer, tokenizer)
        writer.write_card(origin)
    return Path(target).absolute()


def _merge_parts(
    readers: Sequence[TextModelReader],
    name: str,
    parts: Sequence[Tensor],
    merged: Combine,
    dtype: torch.dtype,
    device: torch.device = CPU,
) -> Tensor:
    result = torch.empty(parts[0].shape, dtype=dtype)
    blocks = torch.split(result.view(-1), _block_size(device))
    for block_P, parts_MP in zip(blocks, _blocks(readers, name, parts, device), strict=True):
        merged_P = merged(parts_MP).to(dtype)
        block_P.copy_(merged_P)
        if not _is_finite(merged_P.float()):
            raise ValueError(
                f"{name}: found NaN or infinity in the merged values, which do not fit "
                f"in {result.dtype}"
            )
    return result


def _blocks(
    readers: Sequence[TextModelReader],
    name: str,
    tensors: Sequence[Tensor],
    device: torch.device = CPU,
) -> Iterator[Tensor]:
    """Yield one tensor of all models as stacked fp32 `[M, P]` blocks on `device`."""
    parts = [torch.split(tensor.flatten(), _block_size(device)) for tensor in tensors]
    for block in zip(*parts, strict=True):
        parts_MP = torch.stack([part_P.to(device).float() for part_P in block])
        for reader, part_P in zip(readers, parts_MP, strict=True):
            if not _is_finite(part_P):
                raise ValueError(f"{name}: found NaN or infinity in {reader.directory}")
        yield parts_MP


def _block_size(device: torch.device) -> int:
    return min(BLOCK, CPU_BLOCK) if device.type == "cpu" else BLOCK


def _is_finite(values_P: Tensor) -> bool:
    """Return whether all values are finite. A finite sum proves it much faster than `isfinite`."""
    return math.isfinite(values_P.sum()) or bool(values_P.isfinite().all())


def _threshold(models: ModelSet, index: int, keep: float) -> float:
    """Find the exact smallest magnitude among the largest fraction `keep` of a model's deltas.

    Sorting all deltas would not fit in memory, so this is a two-pass radix selection. The first
    pass counts them by their upper 16 bits. The second counts those in the selected bin by their
    lower 16 bits.
    """
    upper = torch.zeros(1 << HALF_BITS, dtype=torch.int64)
    for bits_P in _magnitude_bits(models, index):
        upper += torch.bincount(bits_P >> HALF_BITS, minlength=len(upper))
    rank_in_bin, high_bits = _select_bin(upper, max(1, round(keep * int(upper.sum()))))
    lower = torch.zeros_like(upper)
    for bits_P in _magnitude_bits(models, index):
        inside_P = bits_P[bits_P >> HALF_BITS == high_bits]
        lower += torch.bincount(inside_P & ((1 << HALF_BITS) - 1), minlength=len(lower))
    _, low_bits = _select_bin(lower, rank_in_bin)
    return float(
        torch.tensor(high_bits << HALF_BITS | low_bits, dtype=torch.int32).view(torch.float32)
    )


def _select_bin(counts: Tensor, rank: int) -> tuple[int, int]:
    """Locate the `rank`-th largest entry (1-based). Return its rank in its bin, and the bin."""
    cumulative = counts.flip(0).cumsum(0)
    from_top = int((cumulative >= rank).nonzero()[0])
    bin_index = len(counts) - 1 - from_top
    return rank - int(cumulative[from_top] - counts[bin_index]), bin_index


def _magnitude_bits(models: ModelSet, index: int) -> Iterator[Tensor]:
    """Yield the magnitudes of a model's deltas from the first model, as integers."""
    readers = [models.readers[index], models.readers[0]]
    for name in models.names:
        parts = [models.read(index, name), models.read(0, name)]
        for tuned_P, base_P in _blocks(readers, name, parts):
            yield (tuned_P - base_P).abs_().view(torch.int32)
