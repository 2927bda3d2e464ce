"""Convert between Hugging Face models and Megatron checkpoints. Torch is imported on first use."""

import os
from pathlib import Path


def megatron_to_hf(
    src: str | os.PathLike[str],
    dst: str | os.PathLike[str],
    *,
    model: str | Path | None = None,
    max_shard_bytes: float = 5e9,
    force: bool = False,
) -> Path:
    """Convert a run or a Megatron checkpoint to a Hugging Face model, as `convert hf` does.

    It prints which step it converted. The result is written atomically, one tensor at a time.

    Args:
        src: A run, its `checkpoints` folder, one of its checkpoints or exports, or any other
            checkpoint in Megatron's `torch_dist` format, of any parallel sizes. A finished run
            gives its result, and an unfinished one its latest complete checkpoint.
        dst: The directory to write. It must not exist yet.
        model: The directory or Hub name of the model that training started from. It is needed only
            if that model has moved, or if another trainer wrote the checkpoint.
        max_shard_bytes: The maximum size of each weight file.
        force: Convert even if `model` has other settings or frozen weights than were trained with.

    Returns:
        The absolute path of `dst`.

    Raises:
        ValueError: `src` is none of these, is damaged or does not match the model, or `dst` exists.
    """
    from megadistill.models.convert import conversion  # noqa: PLC0415 - it imports torch

    return conversion.megatron_to_hf(
        os.fspath(src), os.fspath(dst), model=model, max_shard_bytes=max_shard_bytes, force=force
    )


def hf_to_megatron(
    src: str | os.PathLike[str], dst: str | os.PathLike[str], *, max_file_bytes: float = 5e9
) -> Path:
    """Convert a Hugging Face model to a Megatron checkpoint, as `convert megatron` does.

    Args:
        src: A model's directory or Hub name.
        dst: The directory to write. It must not exist yet.
        max_file_bytes: The maximum size of each checkpoint file.

    Returns:
        The absolute path of `dst`, which Megatron-Core can load with any parallel sizes.

    Raises:
        ValueError: The model is not supported, or `dst` exists.
    """
    from megadistill.models.convert import conversion  # noqa: PLC0415 - it imports torch

    return conversion.hf_to_megatron(os.fspath(src), os.fspath(dst), max_file_bytes=max_file_bytes)
