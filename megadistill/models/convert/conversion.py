"""Converts a model between a Hugging Face directory and a Megatron checkpoint or a run."""

import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from pydantic import TypeAdapter
from rich.progress import DownloadColumn, Progress

from megadistill.common.utils.atomic import atomic_directory, remove_incomplete
from megadistill.common.utils.escaping import terminal_text
from megadistill.common.utils.json_files import read_as
from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import is_wrapper
from megadistill.launch.rundir import is_whole
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.checkpoint import write_checkpoint
from megadistill.models.convert.fsdp_checkpoints import fsdp_to_hf, is_fsdp_checkpoint
from megadistill.models.convert.hf_files import (
    SafetensorsReader,
    copy_auxiliary_files,
    writing_model,
)
from megadistill.models.convert.mapping import entries
from megadistill.models.convert.model_card import CARD_FILE, Origin, model_card, shown
from megadistill.models.convert.source_tensors import num_bytes
from megadistill.models.convert.sources import Source, check_intact, find_source, is_model
from megadistill.models.convert.text_model import TextModelReader, write_text_model
from megadistill.models.convert.to_hf_plan import HF_DIR, Plan, plan_conversion
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import check_model_weights
from megadistill.models.weights.tensor_names import Naming
from megadistill.models.weights.weight_files import INDEX_FILE, SINGLE_FILE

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
        total = sum(num_bytes(spec, entry, reader.dtype(entry.hf[0])) for entry in entries(spec))
        with _progress_bar(f"{spec.family} to Megatron", total) as advance:
            write_checkpoint(staging, spec, reader, max_file_bytes=max_file_bytes, advance=advance)
    return dst


def megatron_to_hf(
    src: str | Path,
    dst: str | Path,
    *,
    model: str | Path | None = None,
    max_shard_bytes: float = 5e9,
    force: bool = False,
) -> Path:
    """Convert a run or a Megatron checkpoint `src` to a model directory `dst`, and say which step.

    See `megadistill.megatron_to_hf` for the arguments.
    """
    source = find_source(src)
    model = str(model) if model else None
    if source.run is None and source.checkpoint and is_fsdp_checkpoint(source.checkpoint):
        fsdp_to_hf(source.checkpoint, Path(dst), model, max_shard_bytes, force=force)
        sys.stdout.write(terminal_text(f"{_describe(source)}\n"))
        return Path(dst).absolute()
    while True:
        try:
            plan = _convert(source, Path(dst), model, max_shard_bytes, force=force)
            break
        except OSError, ValueError:
            if source.checkpoint is None or is_whole(source.checkpoint):
                raise
            # A run that is still training deletes its old checkpoints. This then finds a newer
            # one, or raises an error that lists those that are left.
            newer = find_source(src)
            if newer.checkpoint == source.checkpoint:
                raise
            source = newer
    sys.stdout.write(terminal_text(f"{_describe(plan.source)}\n"))
    return Path(dst).absolute()


def _convert(
    source: Source, dst: Path, model: str | None, max_shard_bytes: float, *, force: bool
) -> Plan:
    plan = plan_conversion(source, model, force=force)
    metadata = resolve_model(plan.model)
    naming, untrained = _load_naming(metadata)

    def tensors(advance: Callable[[int], None]) -> Iterator[tuple[str, torch.Tensor]]:
        for name, tensor in plan.tensors.items:
            yield name, tensor
            advance(tensor.nbytes)

    with writing_model(dst, max_shard_bytes) as writer:
        if plan.source.checkpoint is not None:
            check_intact(plan.source.checkpoint, plan.source.run)
        title = f"{read_spec(metadata).family} to Hugging Face"
        with _progress_bar(title, plan.tensors.num_bytes) as advance:
            write_text_model(writer, tensors(advance), naming, untrained)
        writer.copy_metadata(metadata)
        if plan.student is not None:
            writer.stop_like(plan.imitated)
            writer.limit_images(metadata, plan.student.max_image_tokens)
        export = plan.source.export
        if model is None and export and is_model(export) and (export / CARD_FILE).is_file():
            writer.copy_card(export)
        else:
            writer.write_card(_origin(plan, dst.absolute().name))
    return plan


def _origin(plan: Plan, name: str) -> Origin:
    bases = {"configuration and tokenizer": plan.model}
    if plan.student is None or plan.source.step is None:
        return Origin(name=name, method=TO_HF, bases=bases)
    method = f"Step {plan.source.step} of a training run. Its training data is not recorded here."
    teachers = {f"teacher {key}": path for key, path in plan.student.teachers.items()}
    return Origin(name=name, method=method, bases=bases, teachers=teachers)


def _describe(source: Source) -> str:
    """Say which step was converted, why it was chosen, and where its weights came from."""
    directory = source.checkpoint or source.export
    if source.step is None:
        return f"Converted {directory}."
    choice = f" ({source.choice})" if source.choice else ""
    return f"Converted step {source.step}{choice} from {directory}."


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


@contextmanager
def _progress_bar(title: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar over `total` bytes, and yield the function that advances it."""
    columns = (*Progress.get_default_columns(), DownloadColumn())
    with Progress(*columns) as bar:
        task = bar.add_task(title, total=total)
        yield lambda amount: bar.advance(task, amount)
