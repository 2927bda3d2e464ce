"""Wraps calls into Megatron: emulated CUDA on a CPU, and no warnings about its own oddities."""

import functools
import logging
import warnings
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from megadistill.megatron.compat.cpu import emulated_cuda

P = ParamSpec("P")
R = TypeVar("R")

_ODDITIES = (
    # Checkpoints hold torch's ShardedTensor, which warns of its end whenever it is touched.
    "Please use DTensor instead",
    # With fp32 parameters the optimizer's shards are views, whose gradients it clears itself.
    "The .grad attribute of a Tensor that is not a leaf Tensor is being accessed",
    # Collectives under the names that they had before torch 2.13.
    "`torch.distributed.",
    # A single process reads a checkpoint without collectives, as it should.
    "torch.distributed is disabled, unavailable or uninitialized",
    "The argument order of load has been changed",
    # It frees and finds the gradients' memory by torch's older name.
    "TypedStorage is deprecated",
    # A default of its own configuration.
    "full scope is deprecated",
)
_NOTICES = {
    "megatron.core.models.gpt.gpt_model": "GPTModel IS DEPRECATED",
    "megatron.core.distributed.distributed_data_parallel": "full_param_layout not provided",
    "megatron.core.dist_checkpointing.strategies.torch": "async save is deprecated",
}
"""Logger and text of the warnings that Megatron-Core 0.19 addresses to us, not to our users."""


def _is_for_users(record: logging.LogRecord) -> bool:
    return _NOTICES[record.name] not in record.getMessage()


for _name in _NOTICES:
    logging.getLogger(_name).addFilter(_is_for_users)


def calls_megatron(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function that calls Megatron."""

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        with warnings.catch_warnings(), emulated_cuda():
            for message in _ODDITIES:
                warnings.filterwarnings("ignore", message)
            return function(*args, **kwargs)

    return wrapper
