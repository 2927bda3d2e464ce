"""Training algorithms. They choose prompts and compute token weights; the trainer does the rest."""

import importlib
from collections.abc import Mapping
from typing import Any

from transformers import PreTrainedTokenizerBase

from megadistill.algorithms.mopd import Mopd
from megadistill.algorithms.protocol import OnPolicy, Selection, Supervised
from megadistill.algorithms.sft import Sft
from megadistill.config.schema import RunConfig

__all__ = ["Mopd", "OnPolicy", "Selection", "Sft", "Supervised", "make_algorithm"]


def make_algorithm(
    config: RunConfig, tokenizer: PreTrainedTokenizerBase, state: Mapping[str, Any]
) -> OnPolicy | Supervised:
    """Construct the algorithm of `config.algorithm` and restore its checkpointed `state`."""
    module = importlib.import_module(f"{__name__}.{config.algorithm.decisions}")
    algorithm: OnPolicy | Supervised = module.make(config, tokenizer, state)
    return algorithm
