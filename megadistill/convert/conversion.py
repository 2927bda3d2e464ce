"""Converts a model between a Hugging Face directory and a Megatron distributed checkpoint."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from rich.progress import DownloadColumn, Progress

from megadistill.convert.checkpoint import CheckpointReader, write_checkpoint
from megadistill.convert.families import ModelSpec, read_spec
from megadistill.convert.hf_files import SafetensorsReader, copy_auxiliary_files, writing_model
from megadistill.convert.mapping import Entry, entries
from megadistill.convert.model_card import CARD_FILE, Origin, model_card, shown
from megadistill.convert.weight_checks import check_model_weights
from megadistill.resolve import resolve
from megadistill.rundir import check_checkpoint
from megadistill.support.atomic import atomic_directory, remove_torn

HF_DIR = "hf"
"""Subdirectory of a converted checkpoint with `config.json`, the tokenizer and a model card."""
TO_MEGATRON = "The config and tokenizer of a model that was converted to a Megatron checkpoint."
TO_HF = "Converted from a Megatron checkpoint. Its training data is not recorded here."


def hf_to_megatron(src: str | Path, dst: str | Path, *, max_file_bytes: float = 5e9) -> Path:
    """Convert the model directory or Hub name `src` to a Megatron checkpoint directory `dst`.

    Megatron-Core can load `dst` with any parallel sizes. It is written atomically, with only a few
    tensors in memory at a time. Raises `ValueError` if the model is unsupported or `dst` exists.
    """
    reader = SafetensorsReader(src)
    check_model_weights(reader.directory)
    spec = read_spec(reader.directory)
    dst = Path(dst).absolute()
    remove_torn(dst.parent, dst.name)
    with atomic_directory(dst) as staging:
        (staging / HF_DIR).mkdir()
        shutil.copyfile(reader.directory / "config.json", staging / HF_DIR / "config.json")
        copy_auxiliary_files(reader.directory, staging / HF_DIR)
        origin = Origin(name=shown(str(src)), method=TO_MEGATRON, bases={"source": str(src)})
        (staging / HF_DIR / CARD_FILE).write_text(model_card(origin), encoding="utf-8")
        total = sum(_num_bytes(spec, entry, reader.dtype(entry.hf[0])) for entry in entries(spec))
        with _progress_bar(f"{spec.family} to Megatron", total) as advance:
            write_checkpoint(staging, spec, reader, max_file_bytes=max_file_bytes, advance=advance)
    return dst


def megatron_to_hf(
    src: str | Path,
    dst: str | Path,
    *,
    model: str | Path | None = None,
    max_shard_bytes: float = 5e9,
) -> Path:
    """Convert the Megatron checkpoint `src`, of any parallel sizes, to a model directory `dst`.

    The config and tokenizer come from `model`, a directory or Hub name. By default they are the
    copies that `hf_to_megatron` saved in `src`. `dst` is written atomically, one tensor at a time,
    in files of at most `max_shard_bytes`. Raises `ValueError` if the checkpoint does not match the
    config or `dst` exists.
    """
    check_checkpoint(Path(src))
    if model is None and not (Path(src) / HF_DIR).is_dir():
        raise ValueError(
            f"{src}: has no {HF_DIR}/ directory with a config.json. Specify the Hugging Face model "
            "that the checkpoint was trained from."
        )
    source = resolve("model", str(model or Path(src) / HF_DIR))
    spec = read_spec(source)
    reader = CheckpointReader(src)
    total = sum(_num_bytes(spec, entry, reader.dtype(entry.megatron)) for entry in entries(spec))
    reader.check_only(entry.megatron for entry in entries(spec))
    with (
        writing_model(dst, max_shard_bytes) as writer,
        _progress_bar(f"{spec.family} to Hugging Face", total) as advance,
    ):
        for entry in entries(spec):
            full = reader.read(entry.megatron)
            _check_shape(spec, entry, full)
            for name, tensor in zip(entry.hf, entry.layout.split(spec, full), strict=True):
                writer.write(name, tensor)
                advance(tensor.nbytes)
        writer.copy_metadata(source)
        bases = {"configuration and tokenizer": str(model or source)}
        writer.write_card(Origin(name=Path(dst).name, method=TO_HF, bases=bases))
    return Path(dst).absolute()


def _check_shape(spec: ModelSpec, entry: Entry, full: torch.Tensor) -> None:
    """Raise `ValueError` unless the shape matches the spec, ignoring vocabulary padding."""
    expected = entry.shape(spec)
    actual = tuple(full.shape)
    padded = entry.dims[0] == "V" and actual[0] >= expected[0] and actual[1:] == expected[1:]
    if actual != expected and not padded:
        raise ValueError(
            f"{entry.megatron}: found shape {actual}, expected {expected} from config.json"
        )


def _num_bytes(spec: ModelSpec, entry: Entry, dtype: torch.dtype) -> int:
    return torch.Size(entry.shape(spec)).numel() * dtype.itemsize


@contextmanager
def _progress_bar(title: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar over `total` bytes, and yield the function that advances it."""
    columns = (*Progress.get_default_columns(), DownloadColumn())
    with Progress(*columns) as bar:
        task = bar.add_task(title, total=total)
        yield lambda num_bytes: bar.advance(task, num_bytes)
