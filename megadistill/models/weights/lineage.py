"""Looks for signs that a model is not the instruction-tuned one that another was fine-tuned from.

Unrelated weights must not be mixed, and the other signs only get warnings. It needs no torch.

Shape legend: P sampled entries of a tensor.
"""

import math
import re
import statistics
from collections.abc import Iterator, Mapping, Sequence
from os.path import commonprefix
from pathlib import Path

import numpy as np

from megadistill.data.tokens.sample_chats import CHATS
from megadistill.data.tokens.tokenizer_files import (
    MissingTemplateError,
    chat_templates,
    sample_chats,
    unlisted_turn_end,
)
from megadistill.models.architectures.quantization import FLOATS
from megadistill.models.architectures.shapes import PER_TOKEN
from megadistill.models.weights.tensor_names import read_naming, text_tensors
from megadistill.models.weights.weight_files import StoredTensor, stored_tensors

NUM_MATRICES = 9
SLICE_ENTRIES = 1 << 16
MIN_ENTRIES = 256
"""The size below which two independent matrices may correlate by chance."""
MIN_CORRELATION = 0.2
"""Fine-tuning leaves the correlation near 1, and that of independent weights is near 0."""
EXCERPT_CHARS = 40
_PRETRAINED_NAME = re.compile(r"\d[BbMm]-(Base|pt)(-\d+)?$")
"""How Qwen, Mistral and Gemma name pretrained models. A user's `8b-base` may be any base model."""
_TUNED_NAME = re.compile(r"\d[bm]-(it|instruct|chat)$", re.IGNORECASE)
"""The name of an instruction-tuned release, which may omit its end of turn from its EOS tokens."""


def base_warnings(base: Path, specialists: Mapping[str, Path]) -> Iterator[str]:
    """Yield the doubts about a base model. `specialists` has the name of each in a sentence."""
    for name, specialist in specialists.items():
        if evidence := _unrelated(base, specialist):
            yield (
                f"The base model looks unrelated to {name}: {evidence}. Check that --base names "
                "the model that was fine-tuned."
            )
    if warning := pretrained_warning("The base model", base):
        yield warning


def check_related(
    models: Sequence[Path], advice: str = "To mix them anyway, pass --force."
) -> None:
    """Raise `ValueError` if a model is unrelated to the first, since a mix of them is noise."""
    first, *others = models
    for other in others:
        if evidence := _unrelated(first, other):
            raise ValueError(
                f"{other} is unrelated to {first}: {evidence}. Only models that come from the same "
                f"base model can be mixed. {advice}"
            )


def pretrained_warning(subject: str, directory: Path) -> str | None:
    """Say why a model does not look instruction-tuned, or return None."""
    start = f"{subject} looks pretrained, because"
    advice = "Use the instruction-tuned model."
    folder = directory.parent.parent if directory.parent.name == "snapshots" else directory
    if not _TUNED_NAME.search(folder.name) and (end := unlisted_turn_end(directory)):
        return (
            f"{start} it does not stop at {end.text!r}, its chat template's end of turn. {advice} "
            f"If this is that model, add {end.token_id} to eos_token_id in its "
            "generation_config.json."
        )
    if not chat_templates(directory):
        return f"{start} it has no chat template. {advice}"
    if _PRETRAINED_NAME.search(folder.name):
        return f"{start} it is named {folder.name.rpartition('--')[2]}. {advice}"
    return None


def template_advice(error: MissingTemplateError, *, is_base: bool) -> str:
    """Explain a missing chat template, for a command that has --prompt-format."""
    if is_base:
        return f"{error.problem}. Use the instruction-tuned model, not the pretrained one."
    return (
        f"{error.problem}. Give the format that it was trained on with --prompt-format, as a name "
        "such as alpaca or as a template file, or save it there as chat_template.jinja."
    )


def chat_notes(name: str, specialist: Path, base: Path) -> Iterator[str]:
    """Say where a specialist's chat template disagrees with its EOS tokens or its base's."""
    if end := unlisted_turn_end(specialist):
        yield (
            f"The eos_token_id of {name} lacks {end.text!r}, its chat template's end of turn. "
            "megadistill stops there anyway, and so do the models that it makes from this one. For "
            f"other tools, add {end.token_id} to eos_token_id in its generation_config.json."
        )
    if difference := _template_difference(specialist, base):
        yield (
            f"The chat template of {name} differs from the base model's: {difference}. Check that "
            "it was trained with this template."
        )


def _template_difference(specialist: Path, base: Path) -> str | None:
    """Compare what the templates write, since tools often rewrite one without changing that."""
    ours = sample_chats(specialist)
    theirs = sample_chats(base)
    name = next((name for name in CHATS if ours.get(name) != theirs.get(name)), None)
    if name is None or not (ours and theirs):
        return None
    if name not in ours.keys() & theirs.keys():
        return f"only one of them accepts {name}"
    shared = commonprefix([ours[name], theirs[name]])  # noqa: RUF071 - these are not paths
    start = max(0, len(shared) - EXCERPT_CHARS // 4)
    excerpt = slice(start, start + EXCERPT_CHARS)
    return f"for {name}, it writes {ours[name][excerpt]!r} instead of {theirs[name][excerpt]!r}"


def weight_correlation(first: Path, second: Path) -> float | None:
    """Return the median correlation of slices of a few matrices, or None if none is comparable."""
    pairs = [(a, b) for a, b in _matrix_pairs(first, second) if a.shape == b.shape]
    correlations = []
    for index in np.linspace(0, len(pairs) - 1, min(NUM_MATRICES, len(pairs)), dtype=int):
        first_P, second_P = (tensor.first_values(SLICE_ENTRIES) for tensor in pairs[index])
        with np.errstate(all="ignore"):  # Constant or infinite values give NaN.
            correlations.append(float(np.corrcoef(first_P, second_P)[0, 1]))
    finite = list(filter(math.isfinite, correlations))
    return statistics.median(finite) if finite else None


def _unrelated(first: Path, second: Path) -> str | None:
    """Describe the evidence that two models do not descend from the same weights."""
    correlation = weight_correlation(first, second)
    if correlation is None:
        differing = [a.shape != b.shape for a, b in _matrix_pairs(first, second)]
        return "their weights have different shapes" if differing and all(differing) else None
    if correlation >= MIN_CORRELATION:
        return None
    return f"the correlation of their weights is {correlation:z.2f}, and a fine-tune's is near 1"


def _matrix_pairs(first: Path, second: Path) -> list[tuple[StoredTensor, StoredTensor]]:
    ours = _matrices(first)
    theirs = _matrices(second)
    return [(ours[name], theirs[name]) for name in sorted(ours.keys() & theirs.keys())]


def _matrices(directory: Path) -> dict[str, StoredTensor]:
    """List the unquantized matrices of the layers. Norms are alike even in unrelated models."""
    stored = {name: copies[0] for name, copies in stored_tensors(directory).items()}
    return {
        name: tensor
        for name, tensor in text_tensors(stored, read_naming(directory, stored)).items()
        if name.endswith(".weight")
        and name not in PER_TOKEN
        and tensor.dtype in FLOATS
        and len(tensor.shape) == 2
        and min(tensor.shape) > 1  # bitsandbytes may pack 4-bit values into a column of floats.
        and math.prod(tensor.shape) >= MIN_ENTRIES
    }
