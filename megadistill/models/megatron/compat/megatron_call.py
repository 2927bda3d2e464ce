"""A decorator for calls into Megatron that emulates CUDA on CPUs and hides harmless warnings."""

import functools
import logging
import re
import warnings
from collections.abc import Callable

from megadistill.models.megatron.compat.cpu import emulated_cuda

_IGNORED_WARNINGS = (
    # With fp32 parameters the optimizer's shards are views, and it clears their gradients itself.
    "The .grad attribute of a Tensor that is not a leaf Tensor is being accessed",
    # Megatron calls collectives by the names that they had before PyTorch 2.13.
    "`torch.distributed.",
    # Megatron frees and restores the gradient buffers through PyTorch's old storage API.
    "TypedStorage is deprecated",
    # One of Megatron's own config defaults is deprecated.
    "full scope is deprecated",
    # The optimizer imports multimodal models, which we do not use.
    "MimoModelConfig is experimental",
)
_IGNORED_LOG_MESSAGES = {
    "megatron.core.transformer.transformer_layer": "Rewrapping ModuleSpec|Unknown MLP type",
    "megatron.core.distributed.distributed_data_parallel": "full_param_layout not provided",
    # The directory is new. What Megatron finds there are the pending rollouts.
    "megatron.core.dist_checkpointing.serialization": "Overwriting old incomplete",
}
"""Patterns of the warnings that users cannot act on, by logger name."""


def _is_for_users(record: logging.LogRecord) -> bool:
    return not re.search(_IGNORED_LOG_MESSAGES[record.name], record.getMessage())


for _name in _IGNORED_LOG_MESSAGES:
    logging.getLogger(_name).addFilter(_is_for_users)


def calls_megatron[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function that calls Megatron."""

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        with warnings.catch_warnings(), emulated_cuda():
            for message in _IGNORED_WARNINGS:
                warnings.filterwarnings("ignore", message)
            return function(*args, **kwargs)

    return wrapper
