"""The receiving side of weight sync, which runs in each vLLM worker on vLLM's transfer API.

vLLM imports this module in every worker because `WorkerExtension` is the engine's
`worker_extension_cls`. The import registers the transfer backend.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, islice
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
from vllm.model_executor.models.utils import AutoWeightsLoader
from vllm.utils.nccl import unpinned_nccl_env

from megadistill.inference.backend.cpu_image_attention import ImageAttention
from megadistill.inference.backend.vllm_experts import repack_experts_on_reload
from megadistill.inference.backend.vllm_loaders import LoaderInputs
from megadistill.inference.rollout.wire import Meeting
from megadistill.inference.weight_sync.broadcast import Link, receive
from megadistill.inference.weight_sync.checksum import Checksum, read_tensors
from megadistill.models.weights.tensor_names import is_encoder, plain_name

BACKEND = "megadistill"


# vLLM is not type-checked, so its classes have type Any: hence the ignores below.
@dataclass
class PublishedInit(WeightTransferInitInfo):  # type: ignore[misc]
    """The rendezvous information, needed only for weights streamed from the trainer's memory."""

    meeting: dict[str, Any] = field(default_factory=dict)
    """Fields of a `Meeting`."""


@dataclass
class PublishedUpdate(WeightTransferUpdateInfo):  # type: ignore[misc]
    """The source of one weight sync."""

    files: list[str] = field(default_factory=list)
    """Safetensors files that hold the whole model under Hugging Face names.

    Empty if the trainer streams its tensors.
    """


class PublishedTransfer(WeightTransferEngine[PublishedInit, PublishedUpdate]):  # type: ignore[misc]
    """A transfer backend that loads tensors into the running model and checksums them."""

    init_info_cls = PublishedInit
    update_info_cls = PublishedUpdate

    def __init__(self, *args: Any, **kwargs: Any) -> None:  # vLLM's arguments, passed through
        super().__init__(*args, **kwargs)
        self._checksum = Checksum()
        self._expected: set[str] = set()
        self._loaded: set[str] = set()
        self._link: Link | None = None
        self._inputs: LoaderInputs

    @property
    def checksum(self) -> str:
        return self._checksum.hexdigest()

    @cached_property
    def _text_model(self) -> Any:  # vLLM's models are not typed.
        """The model that receives the weights, which leaves out a wrapper's encoders."""
        if self.model_config.hf_config.model_type == "idefics3":  # Its wrapper holds the LM head.
            parts = {"model": self.model.model.text_model, "lm_head": self.model.lm_head}
            text: Any = torch.nn.ModuleDict(parts)
            text.load_weights = lambda weights: AutoWeightsLoader(text).load_weights(weights)
            return text
        return getattr(self.model, "language_model", self.model)

    def init_transfer_engine(self, init_info: PublishedInit) -> None:
        """Join the weight sync group, blocking until the trainer and all workers have joined."""
        meeting = Meeting(**init_info.meeting)
        worker_index = meeting.first_worker + self.parallel_config.rank
        self._link = Link(meeting, worker_index + 1, torch.device(self.device))

    def start_weight_update(self) -> None:
        self._checksum = Checksum()
        self._loaded = set()
        # List the parameters now, because a tied LM head is deduplicated only while it shares the
        # embedding's tensor. Layers that support LoRA keep their weights in `base_layer`.
        names = {name for name, _ in self._text_model.named_parameters()}
        if torch.device(self.device).type == "cpu":
            repack_experts_on_reload(self._text_model)
        self._inputs = LoaderInputs(self._text_model, self.model_config.hf_text_config.model_type)
        initialize_layerwise_reload(self._text_model)
        # That removes what vLLM derives after loading, such as the matrices of latent attention.
        names &= {name for name, _ in self._text_model.named_parameters(remove_duplicate=False)}
        self._expected = {name.replace(".base_layer.", ".") for name in names}

    def receive_weights(self, update_info: PublishedUpdate) -> None:
        self._loaded |= self._text_model.load_weights(self._tensors(update_info))

    def finish_weight_update(self) -> None:
        if missing := self._expected - self._loaded:
            raise ValueError(
                f"the synced weights lack {len(missing)} parameters, e.g. {sorted(missing)[:3]}"
            )
        finalize_layerwise_reload(self._text_model, self.model_config)
        if self.model_config.hf_text_config.tie_word_embeddings:
            # vLLM reprocesses only layers that received tensors. A tied LM head receives none, so
            # on a CPU it would keep using a packed copy of the old embedding.
            head = self._text_model.get_submodule("lm_head")
            head.quant_method.process_weights_after_loading(head)

    def load_tower(self, files: list[str]) -> None:
        """Load the vision tower in a model's files."""
        modules = self.model.named_modules()
        tower = torch.nn.ModuleList(module for name, module in modules if is_encoder(f"{name}."))
        initialize_layerwise_reload(tower)
        self.model.load_weights(pair for pair in read_tensors(files) if is_encoder(pair[0]))
        finalize_layerwise_reload(tower, self.model_config)

    def unsynced_names(self) -> list[str]:
        """List the parameters that no weight sync replaces, such as a vision tower's."""
        synced = set(self._text_model.parameters())
        return [name for name, weight in self.model.named_parameters() if weight not in synced]

    def shutdown(self) -> None:
        pass

    def _tensors(self, update: PublishedUpdate) -> Iterator[tuple[str, torch.Tensor]]:
        if update.files:
            tensors = read_tensors(update.files)
        else:
            assert self._link is not None, "weights were streamed before the group was created"
            received = receive(self._link)
            # NCCL connects in the first broadcast. That would hang with the settings that
            # VLLM_BATCH_INVARIANT pins in the workers, because the trainer lacks them.
            with unpinned_nccl_env():
                first = list(islice(received, 1))
            tensors = chain(first, received)
        for name, tensor in tensors:
            self._checksum.add(name, tensor)
            if not is_encoder(name):  # A teacher's own files have them.
                yield from self._inputs.of(plain_name(name), tensor)


WeightTransferEngineFactory.register_engine(BACKEND, PublishedTransfer)


class WorkerExtension:
    """Methods that the engine may call on every worker."""

    weight_transfer_engine: PublishedTransfer

    def received_checksum(self) -> str:
        """Return the checksum of the tensors that this worker read in the last weight sync."""
        return self.weight_transfer_engine.checksum

    def load_tower(self, files: list[str]) -> None:
        """Load the vision tower in a model's files."""
        self.weight_transfer_engine.load_tower(files)

    def preserve_unsynced_weights(self) -> None:
        """Keep those parameters, and any draft model's, when a sleep discards the others."""
        transfer = self.weight_transfer_engine
        names = transfer.unsynced_names()
        if self.get_draft_model() is not None:  # type: ignore[attr-defined]
            names.append("draft.*")
        transfer.model_config.sleep_preserve_parameter_names = names

    def attend_within_images(self) -> None:
        """Make a CPU engine attend in both directions within each image."""
        ImageAttention(self.get_model())  # type: ignore[attr-defined]
