"""Training algorithms. They choose prompts and compute token weights; the trainer does the rest."""

import importlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from megadistill.algorithms.mopd import Mopd
from megadistill.algorithms.protocol import OnPolicy, Selection, Supervised
from megadistill.algorithms.raft import Raft
from megadistill.algorithms.sft import Sft
from megadistill.config.schema import RunConfig
from megadistill.data.tokens.teacher_view import TeacherViews

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

__all__ = ["Mopd", "OnPolicy", "Selection", "Sft", "Supervised", "make_algorithm"]


def make_algorithm(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    state: Mapping[str, Any],
    views: TeacherViews | None = None,
) -> OnPolicy | Supervised:
    """Construct the algorithm of `config.algorithm` and restore its checkpointed `state`.

    RAFT needs the run's `views` if its teacher reads its own chat template.
    """
    module = importlib.import_module(f"{__name__}.{config.algorithm.decisions}")
    algorithm: OnPolicy | Supervised = module.make(config, tokenizer, state)
    if isinstance(algorithm, Raft):
        teacher = algorithm.config.teacher
        if views is not None:
            algorithm.teacher_tokenizer = views.tokenizers.get(teacher)
        elif config.teachers[teacher].has_own_template:
            raise ValueError(
                f"teachers.{teacher}: reads its own chat template, so pass `views`, which "
                "`megadistill.models.tokenizers.load_teacher_views(config)` returns."
            )
    return algorithm
