"""Finds the directory that holds a model's tokenizer."""

import re
from pathlib import Path

TOKENIZER = "tokenizer.json"
OLDER = ("tokenizer.model", "vocab.json", "vocab.txt")
"""Legacy vocabulary files, from which transformers can build a tokenizer."""


def has_tokenizer(directory: Path) -> bool:
    """Return whether a directory has a vocabulary, in any format."""
    return any((directory / name).exists() for name in (TOKENIZER, *OLDER))


def trainer_output(directory: Path) -> Path | None:
    """Return the output directory of transformers' Trainer, if this is one of its checkpoints."""
    real = directory.resolve()
    return real.parent if re.fullmatch(r"checkpoint-\d+", real.name) else None


def tokenizer_home(directory: Path) -> Path | None:
    """Return the directory with a model's tokenizer: its own, or that of its training run."""
    places = (directory, trainer_output(directory), *_saved_beside(directory.resolve()))
    return next((one for one in places if one and has_tokenizer(one)), None)


def _saved_beside(directory: Path) -> list[Path]:
    """List the places where verl and NeMo RL save the tokenizer for these weights."""
    if directory.name == "lora_adapter":
        return [directory.parent, directory.parent / "huggingface"]
    if directory.parts[-2:] == ("huggingface", "adapter"):
        return [directory.parent]
    folders = (directory, *directory.parents[:2])
    return [folder.with_name("tokenizer") for folder in folders if folder.name == "weights"]
