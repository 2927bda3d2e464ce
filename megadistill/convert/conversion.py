"""Converts a model between a Hugging Face directory and a Megatron distributed checkpoint."""

import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from pydantic import TypeAdapter
from rich.progress import DownloadColumn, Progress

from megadistill.convert.checkpoint import CheckpointReader, write_checkpoint
from megadistill.convert.families import ModelSpec, read_spec
from megadistill.convert.hf_files import SafetensorsReader, copy_auxiliary_files, writing_model
from megadistill.convert.mapping import Entry, entries
from megadistill.convert.model_card import CARD_FILE, Origin, model_card, shown
from megadistill.convert.tensor_names import Naming
from megadistill.convert.text_model import TextModelReader, write_text_model
from megadistill.convert.weight_checks import check_model_weights
from megadistill.convert.weight_files import INDEX_FILE, SINGLE_FILE
from megadistill.resolve import resolve
from megadistill.rundir import check_checkpoint
from megadistill.support.atomic import atomic_directory, remove_incomplete
from megadistill.support.json_files import read_as
from megadistill.support.model_files import read_settings
from megadistill.support.text_config import is_wrapper

HF_DIR = "hf"
"""Subdirectory of a converted checkpoint with `config.json`, the tokenizer and a model card."""
NAMING_FILE = "tensor_names.json"
UNTRAINED_DIR = "untrained"
"""The entries of `HF_DIR` for the source's `Naming` and for the tensors that Megatron lacks."""
TO_MEGATRON = "The config and tokenizer of a model that was converted to a Megatron checkpoint."
TO_HF = "Converted from a Megatron checkpoint. Its training data is not recorded here."


def hf_to_megatron(src: str | Path, dst: str | Path, *, max_file_bytes: float = 5e9) -> Path:
    """Convert the model directory or Hub name `src` to a Megatron checkpoint directory `dst`.

    Megatron-Core can load `dst` with any parallel sizes. It is written atomically, with only a few
    tensors in memory at a time. Raises `ValueError` if the model is unsupported or `dst` exists.
    """
    reader = TextModelReader(src)
    check_model_weights(reader.directory)
    spec = read_spec(reader.directory)
    dst = Path(dst).absolute()
    remove_incomplete(dst.parent, dst.name)
    with atomic_directory(dst) as staging:
        (staging / HF_DIR).mkdir()
        shutil.copyfile(reader.directory / "config.json", staging / HF_DIR / "config.json")
        copy_auxiliary_files(reader.directory, staging / HF_DIR)
        _save_naming(reader, staging / HF_DIR)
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
    naming, untrained = _load_naming(source)

    def tensors(advance: Callable[[int], None]) -> Iterator[tuple[str, torch.Tensor]]:
        for entry in entries(spec):
            full = reader.read(entry.megatron)
            _check_shape(spec, entry, full)
            for name, tensor in entry.split(spec, full).items():
                yield name, tensor
                advance(tensor.nbytes)

    with (
        writing_model(dst, max_shard_bytes) as writer,
        _progress_bar(f"{spec.family} to Hugging Face", total) as advance,
    ):
        write_text_model(writer, tensors(advance), naming, untrained)
        writer.copy_metadata(source)
        bases = {"configuration and tokenizer": str(model or source)}
        writer.write_card(Origin(name=Path(dst).name, method=TO_HF, bases=bases))
    return Path(dst).absolute()


def _save_naming(reader: TextModelReader, directory: Path) -> None:
    if reader.naming != Naming():
        (directory / NAMING_FILE).write_bytes(TypeAdapter(Naming).dump_json(reader.naming))
    if reader.naming.untrained:
        with writing_model(directory / UNTRAINED_DIR) as writer:
            for name, tensor in reader.untrained():
                writer.write(name, tensor)


def _load_naming(source: Path) -> tuple[Naming, Iterable[tuple[str, torch.Tensor]]]:
    """Return the naming and the untrained tensors of a model, or of a checkpoint's `HF_DIR`."""
    if any((source / name).exists() for name in (SINGLE_FILE, INDEX_FILE)):
        model = TextModelReader(source)
        return model.naming, model.untrained()
    naming = read_as(Naming, source / NAMING_FILE)
    if naming is None and is_wrapper(read_settings(source / "config.json")):
        raise ValueError(
            f"{source}: found no weights, but the encoders of a multimodal model must be copied "
            "from there. Pass the complete model with --model."
        )
    if naming is None or not naming.untrained:
        return naming or Naming(), ()
    files = SafetensorsReader(source / UNTRAINED_DIR)
    return naming, ((name, files.read(name)) for name in naming.untrained)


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
