"""Starts vLLM's offline engine in this process, for batch generation."""

import gc
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.backend.vllm_import import importing_vllm
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.models.weight_checks import check_before_serving


class BatchEngine(Protocol):
    """The interface of an offline engine."""

    def generate(
        self, requests: Iterable[BatchRequest], sampling: SamplingParams
    ) -> Iterator[BatchResponse]:
        """Yield responses as they finish, reading requests as the engine has room.

        An iterator that has run out is asked again before each step, until the engine is idle.
        """

    def mean_nll(self, sequences: Sequence[tuple[Sequence[int], int]]) -> list[float]:
        """Compute the mean NLL, in nats, of the last `n` tokens of each (tokens, n)."""

    def next_tokens(self, token_ids: Sequence[int]) -> dict[int, float]:
        """Return the log-probabilities of the likeliest next tokens, by token ID."""

    def load_weights(self, model: Path) -> None:
        """Replace the weights of an idle, reloadable engine with those of a model of its shape."""

    def close(self) -> None:
        """Stop vLLM's workers."""


def start_batch_engine(settings: EngineSettings, *, reloadable: bool = False) -> BatchEngine:
    """Prepare the environment for vLLM, then import and start it for an `OfflineModel`."""
    check_before_serving(settings.model)
    os.environ["HF_HUB_OFFLINE"] = "1"  # The model has already been resolved to a directory.
    with importing_vllm(settings.model, settings.limits.threads, gpu=settings.gpu):
        from megadistill.inference.vllm_batch import VllmBatch  # noqa: PLC0415

        gc.freeze()  # vLLM collects garbage twice while it loads a model.
        return VllmBatch(settings, reloadable=reloadable)
