"""The context lengths and top-K sizes of teachers, including served ones of any architecture."""

from megadistill.config import RunConfig
from megadistill.config.algorithm import DistillationConfig, RaftConfig
from megadistill.config.distillation import AcceptedTokens, TopKLoss
from megadistill.inference.backend.model_files import read_model_config
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import teacher_directory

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
    branches = config.algorithm.all_branches().values()
    has_own_prompt = any(b.teacher == name and b.teacher_context for b in branches)
    wanted = config.context * (2 if teacher.has_own_template or has_own_prompt else 1)
    if config.algorithm.answers_in_context:  # The teacher also reads reference answers.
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


def top_k_size(config: RunConfig, name: str) -> int:
    """Return the largest number of top log-probs per token that a run asks of a served teacher."""
    algorithm = config.algorithm
    if isinstance(algorithm, RaftConfig):
        return algorithm.top_k if algorithm.teacher == name else 0
    fixed = algorithm.fixed_losses().items()
    parts: list[object] = [loss for key, loss in fixed if algorithm.fixed_teachers.get(key) == name]
    scoring = {branch.teacher for branch in algorithm.all_branches().values() if branch.samples}
    if isinstance(algorithm, DistillationConfig) and name in scoring:
        parts += [algorithm.loss, algorithm.tokens]
    sizes = [part.size for part in parts if isinstance(part, TopKLoss | AcceptedTokens)]
    return max(sizes, default=0)
