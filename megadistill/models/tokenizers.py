"""Loads the tokenizers of the models that a config names."""

from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.config import ConfigError, RunConfig
from megadistill.config.schema import TeacherConfig
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.tokenizer import read_tokenizer
from megadistill.models.resolve import resolve_model, teacher_directory

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def load_tokenizer(model: str | Path) -> PreTrainedTokenizerBase:
    """Load the tokenizer of a model that is named as in a config. See `read_tokenizer`."""
    return read_tokenizer(resolve_model(str(model)))


def teacher_tokenizer(teacher: TeacherConfig) -> PreTrainedTokenizerBase:
    """Load a teacher's tokenizer. Raises as `load_tokenizer` does."""
    return read_tokenizer(teacher_directory(teacher))


def load_teacher_views(
    config: RunConfig, student: PreTrainedTokenizerBase | None = None
) -> TeacherViews:
    """Load the views of a run's teachers. Raises `ConfigError` if a template is missing."""
    tokenizers = {}
    for name, teacher in config.teachers.items():
        key = "tokenizer" if teacher.tokenizer == "own" else "chat_template"
        is_student = teacher.path == config.student.path and teacher.tokenizer != "own"
        if not teacher.has_own_template or is_student:
            continue
        tokenizers[name] = teacher_tokenizer(teacher)
        if not tokenizers[name].chat_template:
            raise ConfigError(
                f"teachers.{name}.{key}: found own, but {teacher.path} has no chat "
                "template. Add one to its tokenizer, or use the value student."
            )
    branches = tuple(config.algorithm.all_branches().values())
    has_channels = any(template_of(tokenizer).channels for tokenizer in tokenizers.values())
    if student is None and (has_channels or any(b.teacher_context for b in branches)):
        student = load_tokenizer(config.student.path)
    return TeacherViews(tokenizers, student, branches)
