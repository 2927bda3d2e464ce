"""The context lengths of teachers, including served ones of any architecture."""

from megadistill.config import RunConfig
from megadistill.convert.families import read_spec
from megadistill.resolve import teacher_directory
from megadistill.rollout.backend.model_files import read_model_config

UNLIMITED = 1 << 30
"""The context of a model whose config states none."""


def teacher_context(config: RunConfig, name: str) -> int:
    """Return the length of the longest sequence that a teacher can score."""
    teacher = config.teachers[name]
    if not teacher.is_served:
        return model_context(config, name)
    # vLLM scores a prompt only as part of generating a token, which needs one more position.
    return (server_context(config, name) if teacher.serve else model_context(config, name)) - 1


def server_context(config: RunConfig, name: str) -> int:
    """Return the `max_model_len` of the servers that the job starts for a teacher."""
    teacher = config.teachers[name]
    assert teacher.serve is not None
    if teacher.serve.max_model_len is not None:
        return teacher.serve.max_model_len
    wanted = config.context * (2 if teacher.has_own_template else 1)
    if config.algorithm.answers_in_context:  # RAFT's teacher also reads reference answers.
        wanted += config.algorithm.answers_in_context * (config.algorithm.longest_answered or 0)
    return min(wanted + 1, model_context(config, name))


def model_context(config: RunConfig, name: str) -> int:
    """Return the context length that a teacher's config.json allows."""
    teacher = config.teachers[name]
    directory = teacher_directory(teacher)
    try:
        return read_spec(directory).for_context(config.context).max_positions
    except ValueError:
        if not teacher.is_served:
            raise
    settings = read_model_config(directory)
    return int(settings.get("max_position_embeddings") or settings.get("n_positions") or UNLIMITED)
