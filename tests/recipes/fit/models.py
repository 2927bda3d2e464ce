"""Tiny teachers for the fit: a random model, changed copies of it, and rows for each."""

import random
import shutil
from dataclasses import replace
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

from megadistill.commands.verify.hugging_face import read_model
from megadistill.models.convert.model_card import Origin
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import Teacher, TokenRow
from megadistill.recipes.fit.solver import solve_model
from tests.models.megatron.oracle import CASES, write_model

PREFIX = (5, 6, 7, 8)
DOMAIN_IDS = range(10, 16)
GENERAL_IDS = range(20, 26)
ORIGIN = Origin(name="fit", method="A test.", bases={}, relation="merge")


def small_model(name, directory, dtype=torch.float32, **changes):
    """Write one of the `CASES`, with two blocks unless its config lists their types."""
    (case,) = (case for case in CASES if case.name == name)
    settings = case.settings | changes
    settings["num_hidden_layers"] = len(settings.get("layer_types", range(2)))
    return write_model(replace(case, settings=settings), directory, dtype)


def fine_tuned(base, target, seed=1, size=0.15):
    """Copy a model, and add noise to every tensor."""
    shutil.copytree(base, target)
    generator = torch.Generator().manual_seed(seed)
    tensors = load_file(base / "model.safetensors")
    for tensor in tensors.values():
        if tensor.numel() > 1:
            noise = torch.randn(tensor.shape, generator=generator)
            tensor += (size * tensor.float().std() * noise).to(tensor.dtype)
    save_file(tensors, target / "model.safetensors", {"format": "pt"})
    return target


def random_rows(token_ids, count, seed=0, longest=26):
    """Return rows with a common prefix, of which some are longer than the models' windows."""
    generator = random.Random(seed)
    rows = []
    for _ in range(count):
        tokens = generator.choices(token_ids, k=generator.randint(4, longest))
        rows.append(TokenRow((*PREFIX, *tokens), len(PREFIX) + generator.randint(3, len(tokens))))
    return tuple(rows)


def two_teachers(specialist, base, count=40, general_weight=1.0):
    return [
        Teacher(path=str(specialist), rows=random_rows(DOMAIN_IDS, count), weight=1.0),
        Teacher(path=str(base), rows=random_rows(GENERAL_IDS, count), weight=general_weight),
    ]


def fit(teachers, target, ranks=None):
    """Fit a model, and return its fallbacks."""
    return solve_model(teachers, target, ORIGIN, ranks or Ranks(), target.parent / "work")


@torch.no_grad()
def logprobs(directory, rows):
    """Compute the log-probs after the common prefix with transformers' whole model."""
    model = read_model(Path(directory))
    longest = max(len(row.token_ids) for row in rows)
    ids = torch.tensor([[*row.token_ids, *[9] * (longest - len(row.token_ids))] for row in rows])
    logits = model(input_ids=ids).logits
    parts = [one[len(PREFIX) : len(row.token_ids)] for one, row in zip(logits, rows, strict=True)]
    return torch.cat(parts).log_softmax(-1)


def kl(teacher, student):
    return float((teacher.exp() * (teacher - student)).sum(-1).mean())
