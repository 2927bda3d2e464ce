"""Runs inside each vLLM worker: receives published weights through vLLM's own control plane.

vLLM imports this module in every worker because `WorkerExtension` is the engine's
`worker_extension_cls`; that registers the transfer backend.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from vllm.distributed.weight_transfer.base import (
    WeightTransferEngine,
    WeightTransferInitInfo,
    WeightTransferUpdateInfo,
)
from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory
from vllm.model_executor.model_loader.reload.layerwise import (
    finalize_layerwise_reload,
    initialize_layerwise_reload,
)

from megadistill.rollout.wire import Meeting
from megadistill.weight_sync.broadcast import Link, receive
from megadistill.weight_sync.checksum import Checksum, read_tensors

BACKEND = "megadistill"


# vLLM is not type-checked, so its classes have type Any: hence the ignores below.
@dataclass
class PublishedInit(WeightTransferInitInfo):  # type: ignore[misc]
    """Only weights that come from the trainer's memory need it."""

    meeting: dict[str, Any] = field(default_factory=dict)
    """Fields of a `Meeting`."""


@dataclass
class PublishedUpdate(WeightTransferUpdateInfo):  # type: ignore[misc]
    """What one update loads."""

    files: list[str] = field(default_factory=list)
    """Safetensors files in Hugging Face's names, together the whole model; none where the trainer
    sends its tensors."""


class PublishedTransfer(WeightTransferEngine[PublishedInit, PublishedUpdate]):  # type: ignore[misc]
    """Streams tensors into the running model, layer by layer, and sums what came."""

    init_info_cls = PublishedInit
    update_info_cls = PublishedUpdate

    def __init__(self, *args: Any, **kwargs: Any) -> None:  # vLLM's arguments, passed through
        super().__init__(*args, **kwargs)
        self._sum = Checksum()
        self._expected: set[str] = set()
        self._loaded: set[str] = set()
        self._link: Link | None = None

    @property
    def checksum(self) -> str:
        return self._sum.hexdigest()

    def init_transfer_engine(self, init_info: PublishedInit) -> None:
        """Join the trainer and the other engines' workers; returns when all are there."""
        meeting = Meeting(**init_info.meeting)
        own = meeting.first_worker + self.parallel_config.rank
        self._link = Link(meeting, own + 1, torch.device(self.device))

    def start_weight_update(self) -> None:
        self._sum, self._loaded = Checksum(), set()
        # Now, since a tied head is listed once only while it shares its embedding's tensor.
        # Layers that may have adapters hold theirs in a layer of their own.
        names = (name for name, _ in self.model.named_parameters())
        self._expected = {name.replace(".base_layer.", ".") for name in names}
        initialize_layerwise_reload(self.model)

    def receive_weights(self, update_info: PublishedUpdate) -> None:
        self._loaded |= self.model.load_weights(self._tensors(update_info))

    def finish_weight_update(self) -> None:
        if missing := self._expected - self._loaded:
            raise ValueError(
                f"published weights lack {len(missing)} parameters, e.g. {sorted(missing)[:3]}"
            )
        finalize_layerwise_reload(self.model, self.model_config)
        if self.model_config.hf_text_config.tie_word_embeddings:
            # vLLM reprocesses only layers that received tensors. A tied head receives none, and
            # on a CPU it would go on multiplying with a packed copy of the old embedding.
            head = self.model.get_submodule("lm_head")
            head.quant_method.process_weights_after_loading(head)

    def shutdown(self) -> None:
        pass

    def _tensors(self, update: PublishedUpdate) -> Iterator[tuple[str, torch.Tensor]]:
        if update.files:
            found = read_tensors(update.files)
        else:
            assert self._link is not None, "the trainer sends weights before it has met anybody"
            found = receive(self._link)
        for name, tensor in found:
            self._sum.add(name, tensor)
            yield name, tensor


WeightTransferEngineFactory.register_engine(BACKEND, PublishedTransfer)


class WorkerExtension:
    """Methods that the engine may call on every worker."""

    weight_transfer_engine: PublishedTransfer

    def received_checksum(self) -> str:
        """Checksum of the last published weights, over the tensors this worker read."""
        return self.weight_transfer_engine.checksum
