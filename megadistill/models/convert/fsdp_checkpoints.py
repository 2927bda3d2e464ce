"""Converts a `torch.distributed.checkpoint` of a transformers model, as FSDP trainers save it.

These include accelerate, transformers' Trainer, and NeMo RL with DTensor.
"""

import shutil
from pathlib import Path

import torch

from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from megadistill.common.utils.text_config import TIED
from megadistill.common.utils.tokenizer_location import tokenizer_home
from megadistill.models.architectures.families import declares_tied
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from megadistill.models.convert.base_record import check_same_model, saved_config_differences
from megadistill.models.convert.checkpoint import CheckpointReader
from megadistill.models.convert.hf_files import writing_model
from megadistill.models.convert.model_card import Origin
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import MismatchError, check_served_weights
from megadistill.models.weights.state_dicts import has_lora, model_names
from megadistill.models.weights.tensor_names import plain_name

METHOD = "Converted from an FSDP checkpoint. Its training data is not recorded here."
_TRAINING_STATE = ("optim", "scheduler", "lr_scheduler", "rng", "step", "epoch", "train_state")
"""Prefixes of the entries that scripts save next to the model's own."""


def is_fsdp_checkpoint(directory: Path) -> bool:
    """Return whether a distributed checkpoint has transformers' names instead of Megatron's."""
    return bool(model_names(CheckpointReader(directory).names))


def fsdp_to_hf(
    checkpoint: Path,
    target: Path,
    model: str | None,
    max_shard_bytes: float,
    *,
    force: bool = False,
) -> None:
    """Write a checkpoint's weights with the config of `model`, holding few tensors at a time.

    A tokenizer that was saved with the checkpoint replaces that of `model`. Raises `ValueError` if
    the weights do not fit the config.
    """
    reader = CheckpointReader(checkpoint)
    if has_lora(reader.names):
        raise ValueError(
            f"{checkpoint}: holds a LoRA adapter. Run `accelerate merge-weights "
            f"{shell_word(checkpoint)} adapter`, rename adapter/model.safetensors to "
            f"{ADAPTER_WEIGHTS}, add the {ADAPTER_CONFIG} that it was trained with, and use "
            "`adapter` as the model."
        )
    if model is None:
        raise ValueError(
            f"{checkpoint}: an FSDP checkpoint has no config.json. Pass the Hugging Face model "
            "that it was trained from with --model."
        )
    metadata = resolve_model(model)
    if not force:
        check_same_model(checkpoint, model, saved_config_differences(checkpoint, metadata))
    names = {
        key: name
        for key, name in model_names(reader.names).items()
        if not name.startswith(_TRAINING_STATE) and not name.endswith("_extra_state")
    }
    keys = {plain_name(name): key for key, name in names.items()}
    changed: dict[str, object] = {}
    if declares_tied(metadata) and keys.keys() >= {EMBEDDING, HEAD}:
        if torch.equal(reader.read(keys[EMBEDDING]), reader.read(keys[HEAD])):
            del names[keys[HEAD]]
        else:
            changed[TIED] = False
    tokenizer = tokenizer_home(checkpoint) or tokenizer_home(checkpoint.parent)
    with writing_model(target, max_shard_bytes) as writer:
        for key, name in names.items():
            writer.write(name, reader.read(key))
        writer.copy_metadata(metadata, tokenizer=tokenizer, changed=changed)
        bases = {"configuration": model}
        writer.write_card(Origin(name=target.absolute().name, method=METHOD, bases=bases))
    try:
        check_served_weights(target)
    except ValueError as error:
        shutil.rmtree(target)
        problem = _misfit(error, target)
        raise ValueError(f"{checkpoint}: does not fit --model {model}: {problem}") from None


def _misfit(error: ValueError, target: Path) -> str:
    """Describe a problem of the converted model without referring to `target`, which is gone."""
    if isinstance(error, MismatchError):
        return f"{error.problem}. Pass the model that the checkpoint was trained from."
    return str(error).removeprefix(f"{target}: ").removeprefix(f"{target}/")
