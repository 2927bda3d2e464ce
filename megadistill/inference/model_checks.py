"""Checks that a model's files can be served, without loading them or importing torch."""

from pathlib import Path

from megadistill.data.tokens.tokenizer_files import check_chat_template, read_vocabulary
from megadistill.inference.backend.model_files import eos_token_ids
from megadistill.models.weight_checks import check_served_weights


def check_model(directory: Path, *, is_asked: bool = True) -> dict[str, int]:
    """Check a served model's files, and return as much of its vocabulary as is readable.

    With `is_asked`, the model will be prompted, so its chat template and EOS tokens are checked
    too. Raises `ValueError`.
    """
    check_served_weights(directory)
    return check_tokenizer(directory, is_asked=is_asked)


def check_tokenizer(directory: Path, *, is_asked: bool) -> dict[str, int]:
    """Check a tokenizer's files as `check_model` does, and return its vocabulary."""
    vocabulary = read_vocabulary(directory)
    if is_asked:
        check_chat_template(directory)
        eos_token_ids(directory)
    return vocabulary
