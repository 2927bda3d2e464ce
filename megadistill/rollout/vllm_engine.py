"""vLLM's synchronous engine, set up so that the same batch gives the same bits."""

import base64
import logging
import os
import queue
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt
from torch.distributed import distributed_c10d
from vllm import SamplingParams
from vllm.config import WeightTransferConfig
from vllm.config.lora import MaxLoRARanks
from vllm.engine.arg_utils import EngineArgs
from vllm.lora.request import LoRARequest
from vllm.outputs import RequestOutput
from vllm.sampling_params import RequestOutputKind
from vllm.v1.engine.llm_engine import LLMEngine

from megadistill.config import RunConfig
from megadistill.convert.families import num_shared_ids
from megadistill.resolve import ADAPTER_WEIGHTS, resolve
from megadistill.rollout import wire
from megadistill.rollout.model_files import eos_token_ids
from megadistill.rollout.serve import More, RequestError
from megadistill.rollout.vllm_arguments import IN_PROCESS, EngineSettings, vllm_arguments
from megadistill.rollout.vllm_worker import BACKEND, WorkerExtension
from megadistill.support.gloo import GlooOfOneDevice
from megadistill.weight_sync.checksum import file_checksum

log = logging.getLogger(__name__)

Reason = Literal["stop", "length", "cut"]

NEVER = -100.0
"""Added to a logit; vLLM allows no less."""
POLL_S = 0.05
"""How long an engine that has finished all it was given waits before it looks who left."""


class VllmEngine:
    """One engine with the student's weights; every method belongs to one thread."""

    def __init__(self, config: RunConfig, *, gpu: bool) -> None:
        assert config.rollout is not None, "an engine needs config.rollout"
        self.version = 0
        self.checksum: str | None = None
        self._adapter: LoRARequest | None = None
        self._open: dict[str, Begun] = {}
        """Sequences in work, by vLLM's name for them."""
        self._gpu = gpu
        self._colocated = config.rollout.placement == "colocated"
        settings = engine_settings(config, gpu=gpu)
        self._stop_ids = eos_token_ids(settings.model)
        arguments = engine_arguments(config, settings)
        # For good: the process is the engine's.
        distributed_c10d.ProcessGroupGloo = GlooOfOneDevice  # type: ignore[misc]
        self._engine = LLMEngine.from_engine_args(EngineArgs(**arguments))
        # One of several workers that dies would else be missed when the next request comes.
        self._engine.model_executor.register_failure_callback(lambda: os._exit(1))
        self._max_model_len: int = self._engine.model_config.max_model_len
        self._vocabulary: int = self._engine.model_config.get_vocab_size()
        unshared = range(num_shared_ids(config), self._vocabulary)
        self._never: dict[int, float] | None = dict.fromkeys(unshared, NEVER) or None
        """Ids that a teacher lacks, for which it has no probability to compare."""

    def generate(
        self, body: wire.Generate, cancelled: Callable[[], bool], more: More
    ) -> Iterator[wire.Sequence | wire.Alive | wire.End]:
        """Sample all requests together, with those that come as `more`.

        Raises `RequestError` for one that cannot be, which drops the batch; for one of the first before
        any work is begun.
        """
        begun = beat = time.monotonic()
        # Everything is queued before the first step: an engine that started on the first
        # arrivals would batch differently each time, and bf16 sums depend on the batch.
        self._add(body.requests, body)
        last, cut, count, num_tokens = body.last, False, len(body.requests), 0
        try:
            while self._open or not last:
                if cancelled():
                    log.warning("the client left: batch of %d dropped", count)
                    return
                for further in _arrived(more, wait=not self._open):
                    self._add(further.requests, body)
                    count += len(further.requests)
                    last, cut = last or further.last, cut or further.cut
                for sequence in self._cut() if cut else self._step():
                    num_tokens += len(sequence.token_ids)
                    yield sequence
                if time.monotonic() - beat > wire.HEARTBEAT_S:
                    beat = time.monotonic()
                    yield wire.Alive()
        finally:
            list(self._cut())
        seconds = time.monotonic() - begun
        log.info(
            "version %d: %d sequences, %d tokens in %.2f s (%.0f tokens/s)",
            *(self.version, count, num_tokens, seconds, num_tokens / seconds),
        )
        yield wire.End(count=count)

    def _step(self) -> Iterator[wire.Sequence]:
        """Let vLLM make tokens; what is finished by them."""
        for output in self._engine.step():
            assert isinstance(output, RequestOutput)
            completion = output.outputs[0]
            assert completion.logprobs is not None
            begun = self._open[output.request_id]
            for token, entries in zip(completion.token_ids, completion.logprobs, strict=True):
                begun.token_ids.append(token)
                begun.logprobs.append(entries[token].logprob)
            if output.finished:
                del self._open[output.request_id]
                reason = completion.finish_reason
                assert reason in ("stop", "length"), f"vLLM finished a sequence with {reason!r}"
                routing = routing_of(completion.routed_experts)
                yield self._sequence(output.request_id, begun, reason, routing)

    def _cut(self) -> Iterator[wire.Sequence]:
        """End all that is in work; each as far as it has come."""
        if self._open:
            self._engine.abort_request(list(self._open))
        while self._open:
            yield self._sequence(*self._open.popitem(), "cut")

    def meet(self, body: wire.Meeting) -> None:
        """Have the workers join the trainer's group, by which it streams weights."""
        info = {"meeting": body.model_dump()}
        self._engine.collective_rpc("init_weight_transfer_engine", kwargs={"init_info": info})

    def load_weights(self, body: wire.Weights | wire.Stream) -> wire.Loaded:
        """Replace the running model's weights, or its adapter, if that is what the file holds.

        Raises `RequestError` if a file is missing.
        """
        begun = time.monotonic()
        files = body.files if isinstance(body, wire.Weights) else []
        if absent := [file for file in files if not Path(file).is_file()]:
            raise RequestError(f"version {body.version}: no such file: {', '.join(absent)}")
        self._drop_adapter()
        if files and Path(files[0]).name == ADAPTER_WEIGHTS:
            received = {self._load_adapter(body.version, Path(files[0]))}
        else:
            received = self._load_model(files)
        expected = {body.checksum} if isinstance(body, wire.Weights) else received
        if received != expected or len(received) > 1:
            raise RuntimeError(
                f"version {body.version}: workers read checksums {sorted(received)}, "
                f"expected {' '.join(expected)}"
            )
        self._engine.set_weight_version(str(body.version))
        self._engine.reset_prefix_cache()
        (checksum,) = received
        self.version, self.checksum = body.version, checksum
        log.info("version %d: weights loaded in %.2f s", body.version, time.monotonic() - begun)
        return wire.Loaded(version=self.version, checksum=checksum)

    def _load_model(self, files: list[str]) -> set[str]:
        """Checksums of what the workers received, from the trainer where there are no files."""
        call = self._engine.collective_rpc
        call("start_weight_update")
        call("update_weights", kwargs={"update_info": {"files": files}})
        call("finish_weight_update")
        return set(call("received_checksum"))

    def _load_adapter(self, version: int, file: Path) -> str:
        """Sample with the adapter beside the weights that are there; its checksum."""
        self._adapter = LoRARequest(f"version {version}", version + 1, str(file.parent))
        self._engine.add_lora(self._adapter)
        return file_checksum([file])

    def _drop_adapter(self) -> None:
        if self._adapter is not None:
            self._engine.remove_lora(self._adapter.lora_int_id)
            self._adapter = None

    def sleep(self) -> None:
        """Move the weights to host memory and drop the cache; a CPU has nothing to free."""
        if self._gpu and self._colocated:
            self._engine.sleep(level=1)

    def wake(self) -> None:
        if self._gpu and self._colocated:
            self._engine.wake_up()

    def close(self) -> None:
        """Stop vLLM's workers."""
        self._engine.engine_core.shutdown()

    def _add(self, requests: Sequence[wire.Request], body: wire.Generate) -> None:
        """Queue requests in vLLM, all or none."""
        for request in requests:
            self._check(request)
        for request in requests:
            prompt = {"type": "token", "prompt_token_ids": request.token_ids}
            name, params = str(request.id), self._params(request, body)
            self._engine.add_request(name, prompt, params, lora_request=self._adapter)
            self._open[name] = Begun()

    def _check(self, request: wire.Request) -> None:
        length = len(request.token_ids)
        if length >= self._max_model_len:
            raise RequestError(
                f"request {request.id}: found a prompt of {length} tokens, expected fewer than "
                f"the context of {self._max_model_len}; change rollout.max_model_len"
            )
        worst = max(request.token_ids, key=lambda token: (token < 0, token))
        if not 0 <= worst < self._vocabulary:
            raise RequestError(
                f"request {request.id}: found token id {worst}, "
                f"expected 0 to {self._vocabulary - 1}"
            )

    def _params(self, request: wire.Request, body: wire.Generate) -> SamplingParams:
        sampling, kinds = body.sampling, RequestOutputKind
        return SamplingParams(
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
            seed=request.seed,
            max_tokens=min(request.max_tokens, self._max_model_len - len(request.token_ids)),
            stop_token_ids=self._stop_ids,
            logit_bias=self._never,
            logprobs=0,
            detokenize=False,
            output_kind=kinds.DELTA if body.cuttable else kinds.FINAL_ONLY,
        )

    def _sequence(
        self, name: str, begun: "Begun", reason: Reason, routing: wire.Routing | None = None
    ) -> wire.Sequence:
        return wire.Sequence(
            id=int(name),
            token_ids=begun.token_ids,
            logprobs=begun.logprobs,
            finish_reason=reason,
            version=int(self.version),
            routing=routing,
        )


@dataclass(frozen=True, slots=True)
class Begun:
    """What vLLM has given out of a sequence."""

    token_ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)


def _arrived(more: More, *, wait: bool) -> Iterator[wire.More]:
    """What has come since the last engine step; with `wait` there is nothing else to do for a moment."""
    with suppress(queue.Empty):
        while True:
            yield more.get(timeout=POLL_S) if wait else more.get_nowait()
            wait = False


def routing_of(experts_NLE: npt.NDArray[np.integer] | None) -> wire.Routing | None:
    """What vLLM says of a sequence's experts, where it was asked to."""
    if experts_NLE is None:
        return None
    numbers = experts_NLE.astype("<u2").tobytes()
    return wire.Routing(shape=experts_NLE.shape, experts=base64.b64encode(numbers))


def engine_settings(config: RunConfig, *, gpu: bool) -> EngineSettings:
    """The student's engine as a run configures it."""
    rollout = config.rollout
    assert rollout is not None, "an engine needs config.rollout"
    precision = config.student.precision or config.precision
    return EngineSettings(
        model=resolve("model", config.student.path),
        precision="fp32" if precision == "fp32" else "bf16",
        max_model_len=config.context,
        gpu=gpu,
        limits=rollout,
    )


def engine_arguments(config: RunConfig, settings: EngineSettings) -> dict[str, Any]:
    """vLLM's arguments for rollouts (a dict because that is what `EngineArgs` takes)."""
    assert config.rollout is not None
    sleeps = settings.gpu and config.rollout.placement == "colocated"
    lora = config.student.lora
    adapters: dict[str, Any] = {}
    if lora is not None and lora.publish == "adapter":
        most = next((rank for rank in get_args(MaxLoRARanks) if rank >= lora.rank), lora.rank)
        adapters = {"enable_lora": True, "max_lora_rank": most, "max_loras": 1}
    replay: dict[str, Any] = {}
    if config.rollout.replay_routing:
        # vLLM keeps what it tells of experts with the prefixes, and loses it where a step is scheduled ahead.
        replay = {
            "enable_return_routed_experts": True,
            "enable_prefix_caching": True,
            "async_scheduling": False,
        }
    return {
        **vllm_arguments(settings),
        **adapters,
        **IN_PROCESS,
        "model": str(settings.model),
        "seed": config.seed,
        # Log-probabilities of the distribution that was really sampled from.
        "logprobs_mode": "processed_logprobs",
        # A cached prefix changes how a prompt is cut into batches, and so its bits.
        "enable_prefix_caching": False,
        "enable_sleep_mode": sleeps,
        "weight_transfer_config": WeightTransferConfig(backend=BACKEND),
        "worker_extension_cls": f"{WorkerExtension.__module__}.{WorkerExtension.__qualname__}",
        **replay,
    }
