"""Records the model that a run's checkpoint was trained from, and finds that model again."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from pydantic import TypeAdapter

from megadistill.common.locate import BASE_SEPARATOR, split_adapter_name
from megadistill.common.utils.json_files import read_as
from megadistill.config import RunConfig
from megadistill.config.lora import LoraConfig
from megadistill.config.schema import TeacherConfig
from megadistill.launch.rundir import RunDir
from megadistill.models.convert.base_record import BaseRecord
from megadistill.models.resolve import resolve_model, with_tokenizer

RECORD_FILE = "student.json"
"""The file in a checkpoint that holds its `StudentRecord`. A checkpoint may lack it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StudentRecord:
    """The model paths and LoRA settings for converting a checkpoint, as in the run's config."""

    path: str
    """The initial student."""
    lora: LoraConfig | None
    teachers: dict[str, str]
    imitated: tuple[str, ...]
    """The teachers whose stop tokens the student may have learned."""
    working_directory: Path
    """The directory that relative paths start from."""
    max_image_tokens: int | None = None

    @classmethod
    def of(cls, config: RunConfig, working_directory: Path) -> Self:
        return cls(
            path=config.student.path,
            lora=config.student.lora,
            teachers={name: teacher.path for name, teacher in config.teachers.items()},
            imitated=tuple(teacher.path for teacher in imitated_teachers(config)),
            working_directory=working_directory,
            max_image_tokens=config.data.max_image_tokens,
        )

    def write(self, checkpoint: Path) -> None:
        """Write this record, and that of the model which it names."""
        (checkpoint / RECORD_FILE).write_bytes(TypeAdapter(StudentRecord).dump_json(self, indent=1))
        with suppress(ValueError, OSError):  # A model that has gone must not cost the checkpoint.
            model = resolve_model(self.path, download=False)
            BaseRecord.of(model, with_weights=self.lora is not None).write(checkpoint)


def imitated_teachers(config: RunConfig) -> list[TeacherConfig]:
    """Return the other models whose token IDs the student learns to write."""
    teachers = (teacher for teacher in config.teachers.values() if teacher.tokenizer != "own")
    return [teacher for teacher in teachers if teacher.path != config.student.path]


def read_record(checkpoint: Path | None, run: RunDir | None) -> StudentRecord | None:
    """Return the checkpoint's own record, or else the one that follows from its run's config."""
    if checkpoint and (record := read_as(StudentRecord, checkpoint / RECORD_FILE)):
        return record
    if run is None:
        return None
    config = run.look_at_config()
    return StudentRecord.of(config, run.working_directory(config))


def find_model(
    name: str, folders: Iterable[Path], accepts: Callable[[Path], bool] = Path.exists
) -> str | None:
    """Return a name under which a run's model can be loaded now, or None if there is none.

    A relative path may start from any of `folders`. The model's directory must pass `accepts`.
    """
    for candidate in _candidates(name, folders):
        try:
            directory = resolve_model(candidate)
        except ValueError:
            continue
        if accepts(directory):
            return candidate
    return None


def find_tokenizer(name: str, folders: Iterable[Path]) -> Path | None:
    """Return a directory with the config and tokenizer of a run's model, if there is one."""
    for candidate in _candidates(name, folders):
        with suppress(ValueError):
            return with_tokenizer(candidate, key=None)
    return None


def _candidates(name: str, folders: Iterable[Path]) -> Iterator[str]:
    """Yield the local directories that `name` may mean, and then the name itself."""
    parts = [part for part in split_adapter_name(name) if part]
    for folder in dict.fromkeys(folders):
        anchored = [str(folder / part) if (folder / part).is_dir() else part for part in parts]
        if anchored != parts:
            yield BASE_SEPARATOR.join(anchored)
    yield name
