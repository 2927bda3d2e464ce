"""Puts a model that another tool saved into the form that vLLM and transformers read alike.

`resolve_model` calls this for every model, so the rest of megadistill sees only that form: the
config names a known class and says whether the LM head is tied, a tied model stores its embedding,
and the tokenizer is present.
"""

from functools import cache
from pathlib import Path

from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.common.utils.text_config import text_config
from megadistill.common.utils.tokenizer_location import has_tokenizer, tokenizer_home
from megadistill.data.tokens.tokenizer_files import (
    PROCESSOR_FILES,
    TEMPLATE_FILES,
    VOCABULARY_FILES,
    chat_templates,
)
from megadistill.models.architectures.families import declares_tied, is_supported
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from megadistill.models.architectures.standard_config import ARCHITECTURES, standard_config
from megadistill.models.weights.adjusted import Adjustment, adjusted_model
from megadistill.models.weights.state_dicts import has_lora, model_names
from megadistill.models.weights.tensor_names import nested_tower_name, read_naming, text_tensors
from megadistill.models.weights.weight_files import INDEX_FILE, StoredTensor, stored_tensors


def standard_form(directory: Path, base: Path | None = None) -> Path:
    """Return `directory` if it is in the standard form, and otherwise an adjusted copy.

    A model without a tokenizer gets that of its Trainer run, or else that of `base`. Raises
    `ValueError` if `base` is of no use, or if its tokenizer may lack some of the model's tokens.
    """
    if base is not None and (has_tokenizer(directory) or not has_tokenizer(base)):
        raise ValueError(
            f"{directory}: has no {ADAPTER_CONFIG}, and cannot take its tokenizer from {base}. "
            "Only an adapter takes a base model, or a model without a tokenizer if the base has "
            "one."
        )
    if not (directory / "config.json").is_file():
        return directory
    borrowed = _borrowed_files(directory, base)
    directory = adjusted_model(directory, Adjustment(unwrap=_has_wrappers(directory)))
    embedding, head = _tied_halves(directory)
    adjustment = Adjustment(
        untie=bool(embedding and head and _differ(embedding, head, head.file.stat().st_mtime_ns)),
        head_as_embedding=head is not None and embedding is None and is_supported(directory),
        nests_tower=_has_flat_tower(directory),
        borrowed=borrowed,
        corrects_config=_needs_correction(directory),
    )
    return adjusted_model(directory, adjustment)


def describe_borrowing(subject: str, directory: Path) -> str | None:
    """Say whose tokenizer the usable model in `directory` has, unless it is its own."""
    if has_tokenizer(directory) or (directory / ADAPTER_CONFIG).is_file():
        return None
    lender = "its training run" if tokenizer_home(directory) else "the base model"
    return (
        f"{subject} has no tokenizer, so it uses the tokenizer of {lender}. If it was trained with "
        "another chat template, save that tokenizer into its directory."
    )


def _needs_correction(directory: Path) -> bool:
    """Return whether a model that can be loaded has a config that `standard_config` changes."""
    try:
        config = read_settings(directory / "config.json")
    except ValueError:  # The checks report it.
        return False
    if standard_config(config) == config or not any(directory.glob("*.safetensors")):
        return False
    # Errors about an incomplete config should name the user's own file.
    return ARCHITECTURES in config or is_supported(directory)


def _has_wrappers(directory: Path) -> bool:
    """Return whether a state dict was saved under FSDP, DDP, `torch.compile` or the like."""
    try:
        listed = read_settings(directory / INDEX_FILE).get("weight_map")
        names = listed if isinstance(listed, dict) else stored_tensors(directory)
    except ValueError:  # Some callers need no weights. For the others, the checks report it.
        return False
    is_renamed = any(old != new for old, new in model_names(names).items())
    return is_renamed and not has_lora(names) and is_supported(directory)


def _has_flat_tower(directory: Path) -> bool:
    try:
        is_gemma3 = read_settings(directory / "config.json").get("model_type") == "gemma3"
        return is_gemma3 and any(nested_tower_name(n) != n for n in stored_tensors(directory))
    except ValueError:  # Some callers need no weights. For the others, the checks report it.
        return False


def _tied_halves(directory: Path) -> tuple[StoredTensor | None, StoredTensor | None]:
    """Return the embedding and the LM head that a model stores although its config ties them."""
    try:
        if not declares_tied(directory):
            return None, None
        stored = {name: copies[0] for name, copies in stored_tensors(directory).items()}
        tensors = text_tensors(stored, read_naming(directory, stored))
    except ValueError:  # Some callers need no weights. For the others, the checks report it.
        return None, None
    return tensors.get(EMBEDDING), tensors.get(HEAD)


@cache  # A model is resolved many times. The time is only part of the key.
def _differ(embedding: StoredTensor, head: StoredTensor, mtime_ns: int) -> bool:
    """Return whether the LM head has values of its own, in which case transformers unties it."""
    return embedding.shape == head.shape and not embedding.equals(head)


def _borrowed_files(directory: Path, base: Path | None) -> dict[str, Path]:
    """Find the tokenizer and processor files for a model that has no tokenizer."""
    if has_tokenizer(directory):
        return {}
    lender = tokenizer_home(directory)
    if lender is None and base is not None:
        _check_no_added_rows(directory, base)
        lender = base
    if lender is None:
        return {}
    patterns = [*VOCABULARY_FILES, *PROCESSOR_FILES]
    patterns += [] if chat_templates(directory) else TEMPLATE_FILES
    files = {str(f.relative_to(lender)): f for pattern in patterns for f in lender.glob(pattern)}
    return {name: file for name, file in files.items() if not (directory / name).exists()}


def _check_no_added_rows(directory: Path, base: Path) -> None:
    rows, base_rows = (
        text_config(read_settings(model / "config.json")).get("vocab_size")
        for model in (directory, base)
    )
    if rows and base_rows and rows > base_rows:
        raise ValueError(
            f"{directory}: found no tokenizer.json, and the base model's may lack tokens, because "
            f"the embedding has {rows} rows instead of {base_rows}. Save the tokenizer that it was "
            "trained with into this directory, with `tokenizer.save_pretrained`."
        )
