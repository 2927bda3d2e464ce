"""Gives related models embeddings of the same size, so that each can read the others' token IDs."""

from collections.abc import Sequence
from pathlib import Path

from megadistill.config.schema import RunConfig, TeacherConfig
from megadistill.convert.adjusted import Adjustment, adjusted_model
from megadistill.convert.families import read_spec, resized_rows, vocabulary_size
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.resolve import resolve, teacher_directory


def common_rows(vocabularies: Sequence[Vocabulary], rows: Sequence[int]) -> int:
    """Return the first model's number of rows, or more if another model's tokens need them."""
    return max(rows[0], *map(_needed_rows, vocabularies, rows))


def with_common_rows(names: Sequence[str], parent: Path | None = None) -> list[str]:
    """Replace each model whose embedding does not have the `common_rows` by a resized copy.

    The copy keeps its tokenizer, and gives almost no probability to the IDs that it gains.
    """
    directories = [resolve("model", name) for name in names]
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


def scoring_teacher(config: RunConfig, teacher: TeacherConfig) -> Path:
    """Return a teacher's directory, or that of a copy with rows for the student's added tokens."""
    adjustment = Adjustment(rows=resized_rows(config, teacher))
    return adjusted_model(teacher_directory(teacher), adjustment)


def sampling_teacher(config: RunConfig, teacher: TeacherConfig) -> Path:
    """Return a teacher with the student's embedding and LM head, which its engines can load."""
    student = read_spec(resolve("model", config.student.path))
    directory = teacher_directory(teacher)
    adjustment = Adjustment(
        rows=None if vocabulary_size(teacher) == student.vocab_size else student.vocab_size,
        untie=read_spec(directory).tied_embeddings and not student.tied_embeddings,
    )
    return adjusted_model(directory, adjustment)


def _needed_rows(vocabulary: Vocabulary, rows: int) -> int:
    """Count the rows that are not known to be padding."""
    return min(rows, 1 + max(vocabulary.ids.values(), default=rows))
