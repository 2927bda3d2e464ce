"""Export of the student in Hugging Face format, during a run and at its end."""

import shutil
from collections.abc import Callable
from pathlib import Path

from megadistill.common.utils.atomic import atomic_directory, link_or_copy, remove_incomplete
from megadistill.config import resolve_path
from megadistill.evaluate.report.model_card import origin_of
from megadistill.inference.backend.model_files import imitated_models
from megadistill.models.convert.adapter_tokenizer import pin_tokenizer_class
from megadistill.models.convert.base_record import BaseRecord
from megadistill.models.convert.hf_files import (
    copy_auxiliary_files,
    limit_images,
    stop_like,
    writing_model,
)
from megadistill.models.convert.model_card import CARD_FILE, model_card
from megadistill.models.convert.peft_files import write_adapter
from megadistill.models.convert.text_model import TextModelReader, write_text_model
from megadistill.models.resolve import resolve_model
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.preflight import export_conflict_message
from megadistill.trainer.state import RunState


def export_step(parts: TrainerParts, state: RunState) -> None:
    """Export the student every `checkpoint.export_every` steps before the last.

    Must be called on all ranks.
    """
    every = parts.config.checkpoint.export_every
    if every and state.step and state.step % every == 0 and state.ending is None:
        export(parts, parts.run.step_export(state.step))


def export_final(parts: TrainerParts) -> None:
    """Export the best kept student or else the last, unless `checkpoint.export` is off.

    Must be called on all ranks.
    """
    checkpoint = parts.config.checkpoint
    if not checkpoint.export:
        return
    result = from_first_rank(parts.trainer, parts.run.read_result)
    best = parts.run.best_export(result.kept[0].step) if result and result.kept else None
    target = parts.run.export
    if checkpoint.export_dir:
        target = Path(resolve_path(checkpoint.export_dir))
        if parts.trainer.is_writer and target.exists():
            check_own_export(parts, target, best)
    if best is None:
        export(parts, target)
    elif parts.trainer.is_writer and not target.exists():
        remove_incomplete(target.parent, target.name)
        with atomic_directory(target) as directory:
            shutil.copytree(best, directory, copy_function=_link, dirs_exist_ok=True)
        parts.run.record_export(target)


def _link(source: str, target: str) -> None:
    """Share the weights with the kept model, and copy the small files that a user may edit."""
    place = link_or_copy if source.endswith(".safetensors") else shutil.copyfile
    place(Path(source), Path(target))


def check_own_export(parts: TrainerParts, target: Path, best: Path | None = None) -> None:
    """Raise `ValueError` unless this run wrote `target`, judging by its model card.

    A run finds its own export if it was killed after exporting but before it was marked as done.
    """
    card_file = target / CARD_FILE
    if best is None:
        expected = model_card(origin_of(parts.run, parts.config))
    else:
        expected = (best / CARD_FILE).read_text(encoding="utf-8")
    if not card_file.is_file() or card_file.read_text(encoding="utf-8") != expected:
        raise ValueError(export_conflict_message(str(target)))


def export(parts: TrainerParts, target: Path) -> None:
    """Write the student to `target` atomically, one tensor at a time.

    An existing `target` is taken to be this run's and is left as it is.

    Must be called on all ranks.
    """
    with parts.clock.pause("export"):
        if write_student(parts, target):
            parts.run.record_export(target)


def write_student(
    parts: TrainerParts, target: Path, keeps: Callable[[str], bool] = lambda _: True
) -> bool:
    """Write the tensors whose names pass `keeps`, and return whether this rank has written them.

    Must be called on all ranks.
    """
    student = parts.config.student
    adapter_only = student.lora is not None and student.lora.export == "adapter"
    tensors = parts.trainer.adapter_tensors() if adapter_only else parts.trainer.hf_tensors()
    if not parts.trainer.is_writer or target.exists():
        for _ in tensors:
            pass  # Every rank must take part in all the gathers.
        return False
    tensors = ((name, tensor) for name, tensor in tensors if keeps(name))
    if student.lora is not None and adapter_only:
        remove_incomplete(target.parent, target.name)
        with atomic_directory(target) as directory:
            write_adapter(directory, tensors, student.lora, student.path)
            base = resolve_model(student.path)
            BaseRecord.of(base, with_weights=True).write(directory)
            copy_auxiliary_files(base, directory)
            limit_images(directory, base, parts.config.data.max_image_tokens)
            pin_tokenizer_class(directory, base)
            stop_like(directory, imitated_models(parts.config), base)
            card = model_card(origin_of(parts.run, parts.config))
            (directory / CARD_FILE).write_text(card, encoding="utf-8")
    else:
        source = TextModelReader(student.path)
        with writing_model(target) as writer:
            write_text_model(writer, tensors, source.naming, source.untrained())
            writer.copy_metadata(source.directory)
            writer.limit_images(source.directory, parts.config.data.max_image_tokens)
            writer.stop_like(imitated_models(parts.config))
            writer.write_card(origin_of(parts.run, parts.config))
    return True
