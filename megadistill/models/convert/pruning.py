"""FAPM (arXiv:2509.08255): prunes the weight updates most likely to cause catastrophic forgetting.

In each weight matrix, the updates D = W_tuned - W_base are ranked by

    S = |D| - mean|W_base| * |D| / |W_base|

so an update scores lower when the weight that it changes is small. The highest-scoring updates are
kept and the others are reverted. The formula and the usual fraction to keep, 10%, come from
summaries of the paper, not from its text or code.
"""

from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor

from megadistill.models.convert.hf_files import writing_model
from megadistill.models.convert.model_card import Origin
from megadistill.models.convert.model_set import ModelSet
from megadistill.models.convert.text_model import write_text_model
from megadistill.models.weight_checks import check_weights
from megadistill.models.weights.lineage import check_related

TINY = 1e-12
"""Lower bound on |W_base|. It avoids division by zero and ranks updates to zero weights last."""


def prune_change(
    tuned: str | Path, base: str | Path, target: str | Path, keep: float, *, force: bool = False
) -> Path:
    """Write `tuned` to the new directory `target`, keeping the fraction `keep` of its updates.

    Vectors (norms and biases) and a multimodal model's encoders keep their tuned values. Raises
    `ValueError` if the models' tensors do not match or `keep` is not in (0, 1].
    """
    if not 0 < keep <= 1:
        raise ValueError(f"keep: found {keep}, expected a fraction above 0 and at most 1")
    models = ModelSet([tuned, base])
    tuned_reader = models.readers[0]
    for reader in models.readers:
        check_weights(reader.directory)
    names = sorted({*models.stored_names(0), *models.stored_names(1)})
    if differing := [n for n in names if None in (models.shape(0, n), models.shape(1, n))]:
        raise ValueError(
            f"{tuned} and {base}: {len(differing)} tensors exist in only one of the two models, "
            f"such as {differing[0]}"
        )
    if not force:
        check_related([reader.directory for reader in models.readers])

    def tensors() -> Iterator[tuple[str, Tensor]]:
        for name in models.names:
            weight = models.read(0, name).to(tuned_reader.dtype(name))
            original = models.read(1, name)
            if weight.shape != original.shape:
                raise ValueError(
                    f"{name}: has shape {tuple(weight.shape)} in {tuned}, but "
                    f"{tuple(original.shape)} in {base}"
                )
            for tensor, model in ((weight, tuned), (original, base)):
                if not tensor.float().isfinite().all():
                    raise ValueError(f"{name}: found NaN or infinity in {model}")
            yield name, pruned(weight, original, keep) if weight.dim() > 1 else weight

    with writing_model(target) as writer:
        write_text_model(writer, tensors(), tuned_reader.naming, tuned_reader.untrained())
        models.write_metadata(writer)
        method = (
            f"Pruned with FAPM (arXiv:2509.08255), keeping a fraction {keep:g} of the fine-tuned "
            "model's weight updates."
        )
        bases = {"tuned": str(tuned), "before tuning": str(base)}
        writer.write_card(Origin(name=Path(target).name, method=method, bases=bases))
    return Path(target).absolute()


def pruned(tuned: Tensor, base: Tensor, keep: float) -> Tensor:
    """Apply the highest-scoring fraction `keep` of the updates to `base`, in `tuned`'s dtype."""
    weights = base.float()
    update = (tuned.float() - weights).abs_()
    magnitude = weights.abs().clamp_min(TINY)
    scores = update - magnitude.mean() * update / magnitude
    count = max(1, round(keep * update.numel()))
    mask = torch.zeros(update.numel(), dtype=torch.bool)
    mask[scores.flatten().topk(count).indices] = True
    return torch.where(mask.view_as(tuned), tuned, base.to(tuned.dtype))
