"""Gives related models embeddings of the same size, so that each can read the others' token IDs."""

from collections.abc import Sequence
from pathlib import Path

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import text_config
from megadistill.config.schema import RunConfig, TeacherConfig
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.models.architectures.families import is_supported, read_spec
from megadistill.models.architectures.quantization import FLOATS
from megadistill.models.architectures.shapes import EMBEDDING, PER_TOKEN
from megadistill.models.resolve import resolve_model, teacher_directory
from megadistill.models.weights.adjusted import Adjustment, adjusted_model
from megadistill.models.weights.weight_files import stored_tensors


def common_rows(vocabularies: Sequence[Vocabulary], rows: Sequence[int]) -> int:
    """Return the first model's number of rows, or more if another model's tokens need them."""
    return max(rows[0], *map(_needed_rows, vocabularies, rows, strict=True))


def with_common_rows(names: Sequence[str], parent: Path | None = None) -> list[str]:
    """Replace each model whose embedding does not have the `common_rows` by a resized copy.

    The copy keeps its tokenizer, and gives almost no probability to the IDs that it gains.
    """
    directories = [resolve_model(name) for name in names]
    sizes = [read_spec(directory).vocab_size for directory in directories]
    if len(set(sizes)) == 1:
        return list(names)
    rows = common_rows([Vocabulary.read(directory) for directory in directories], sizes)
    return [
        str(adjusted_model(directory, Adjustment(rows=rows), name=name, parent=parent))
        if size != rows
        else name
        for name, directory, size in zip(names, directories, sizes, strict=True)
    ]


def num_shared_ids(config: RunConfig) -> int:
    """Return the smallest vocabulary size of the student and the teachers with its tokenizer."""
    teachers = [teacher for teacher in config.teachers.values() if teacher.tokenizer != "own"]
    student = read_spec(resolve_model(config.student.path)).vocab_size
    return min([student, *(resized_rows(config, t) or vocabulary_size(t) for t in teachers)])


def resized_rows(config: RunConfig, teacher: TeacherConfig) -> int | None:
    """Return the student's vocabulary size if a teacher must grow to it, and otherwise None.

    It must if it has no rows for tokens that were added to the student, which could otherwise
    neither read nor write them. The model of an endpoint cannot be changed.
    """
    if teacher.tokenizer == "own" or teacher.endpoint is not None:
        return None
    student = resolve_model(config.student.path)
    rows = read_spec(student).vocab_size
    size = vocabulary_size(teacher)
    lacks_rows = size < rows and size < Vocabulary.read(student).used_rows
    return rows if lacks_rows and _is_resizable(teacher_directory(teacher)) else None


def vocabulary_size(teacher: TeacherConfig) -> int:
    """Return the number of rows of a teacher's embedding. A served one may be of any family."""
    directory = teacher_directory(teacher)
    if not teacher.is_served:
        return read_spec(directory).vocab_size
    size = text_config(read_settings(directory / "config.json")).get("vocab_size")
    return int(size or read_spec(directory).vocab_size)


def scoring_teacher(config: RunConfig, teacher: TeacherConfig) -> Path:
    """Return a teacher's directory, or that of a copy with rows for the student's added tokens."""
    adjustment = Adjustment(rows=resized_rows(config, teacher))
    return adjusted_model(teacher_directory(teacher), adjustment)


def sampling_teacher(config: RunConfig, teacher: TeacherConfig) -> Path:
    """Return a teacher with the student's embedding and LM head, which its engines can load."""
    student = read_spec(resolve_model(config.student.path))
    directory = teacher_directory(teacher)
    adjustment = Adjustment(
        rows=None if vocabulary_size(teacher) == student.vocab_size else student.vocab_size,
        untie=read_spec(directory).tied_embeddings and not student.tied_embeddings,
    )
    return adjusted_model(directory, adjustment)


def _needed_rows(vocabulary: Vocabulary, rows: int) -> int:
    """Count the rows that are not known to be padding."""
    return min(rows, 1 + max(vocabulary.ids.values(), default=rows))


def _is_resizable(directory: Path) -> bool:
    """Return whether the embedding and the LM head are unquantized and have known names."""
    if is_supported(directory):
        return True
    stored = stored_tensors(directory)
    names = [name for name in stored if name.startswith(("lm_head.", "model.embed_tokens"))]
    are_plain = all(name in PER_TOKEN and stored[name][0].dtype in FLOATS for name in names)
    return EMBEDDING in stored and are_plain
