"""A wrapper of vLLM's synchronous engine, configured to be deterministic for a given batch."""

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
from vllm.sampling_params import RepetitionDetectionParams, RequestOutputKind
from vllm.v1.engine.llm_engine import LLMEngine

from megadistill.config import RunConfig
from megadistill.convert.families import num_shared_ids
from megadistill.resolve import ADAPTER_WEIGHTS, resolve
from megadistill.rollout import wire
from megadistill.rollout.long_tail import loop_detection, with_long_tail
from megadistill.rollout.model_files import eos_token_ids
from megadistill.rollout.serve import More, RequestError
from megadistill.rollout.vllm_arguments import IN_PROCESS, EngineSettings, vllm_arguments
from megadistill.rollout.vllm_worker import BACKEND, WorkerExtension
from megadistill.support.gloo import GlooOfOneDevice
from megadistill.weight_sync.checksum import file_checksum

log = logging.getLogger(__name__)

Reason = Literal["stop", "length", "cut"]

BANNED_LOGIT_BIAS = -100.0
"""The logit bias that bans a token; the lowest value that vLLM accepts."""
POLL_S = 0.05
"""How long an engine waits for more requests before it checks whether the client disconnected."""


class VllmEngine:
    """A vLLM engine with the student's weights. Call all methods from the same thread."""

    def __init__(self, config: RunConfig, *, gpu: bool) -> None:
        assert config.rollout is not None, "an engine needs config.rollout"
        self.version = 0
        self.checksum: str | None = None
        self._adapter: LoRARequest | None = None
        self._unfinished: dict[str, PartialOutput] = {}
        """Unfinished sequences, by vLLM request ID."""
        self._gpu = gpu
        self._colocated = config.rollout.placement == "colocated"
        settings = engine_settings(config, gpu=gpu)
        self._stop_ids = eos_token_ids(settings.model)
        loops = loop_detection(config.rollout)
        self._loops = RepetitionDetectionParams(**loops) if loops else None
        arguments = engine_arguments(config, settings)
        # The patch is never undone, because this process runs nothing but the engine.
        distributed_c10d.ProcessGroupGloo = GlooOfOneDevice  # type: ignore[misc]
        self._engine = LLMEngine.from_engine_args(EngineArgs(**arguments))
        # Otherwise the death of a worker would go unnoticed until the next request.
        self._engine.model_executor.register_failure_callback(lambda: os._exit(1))
        self._max_model_len: int = self._engine.model_config.max_model_len
        self._vocab_size: int = self._engine.model_config.get_vocab_size()
        unshared = range(num_shared_ids(config), self._vocab_size)
        self._logit_bias: dict[int, float] | None = (
            dict.fromkeys(unshared, BANNED_LOGIT_BIAS) or None
        )
        """A logit bias that bans token IDs missing from a teacher, which could not score them."""

    def generate(
        self, body: wire.Generate, cancelled: Callable[[], bool], more: More
    ) -> Iterator[wire.Sequence | wire.Alive | wire.End]:
        """Sample the requests as one batch, together with any that arrive through `more`.

        Raises `RequestError` for an invalid request, which drops the whole batch. The initial
        requests are validated before any work starts.
        """
        start = last_heartbeat = time.monotonic()
        # Queue everything before the first step. Starting on the first arrivals would batch
        # differently each time, and bf16 results depend on the batch.
        self._add_requests(body.requests, body)
        last = body.last
        cut = False
        count = len(body.requests)
        num_tokens = 0
        try:
            while self._unfinished or not last:
                if cancelled():
                    log.warning("the client disconnected; dropping a batch of %d requests", count)
                    return
                for addition in _drain(more, wait=not self._unfinished):
                    self._add_requests(addition.requests, body)
                    count += len(addition.requests)
                    last = last or addition.last
                    cut = cut or addition.cut
                for sequence in self._abort_all() if cut else self._step():
                    num_tokens += len(sequence.token_ids)
                    yield sequence
                if time.monotonic() - last_heartbeat > wire.HEARTBEAT_S:
                    last_heartbeat = time.monotonic()
                    yield wire.Alive()
        finally:
            list(self._abort_all())
        seconds = time.monotonic() - start
        log.info(
            "version %d: %d sequences, %d tokens in %.2f s (%.0f tokens/s)",
            self.version,
            count,
            num_tokens,
            seconds,
            num_tokens / seconds,
        )
        yield wire.End(count=count)

    def _step(self) -> Iterator[wire.Sequence]:
        """Run one vLLM step and yield the sequences that it finishes."""
        for output in self._engine.step():
            assert isinstance(output, RequestOutput)
            completion = output.outputs[0]
            assert completion.logprobs is not None
            partial = self._unfinished[output.request_id]
            for token, entries in zip(completion.token_ids, completion.logprobs, strict=True):
                partial.token_ids.append(token)
                partial.logprobs.append(entries[token].logprob)
            if output.finished:
                del self._unfinished[output.request_id]
                reason = completion.finish_reason
                assert reason in ("stop", "length"), f"vLLM finished a sequence with {reason!r}"
                routing = routing_of(completion.routed_experts)
                yield self._sequence(output.request_id, partial, reason, routing)

    def _abort_all(self) -> Iterator[wire.Sequence]:
        """Abort all unfinished sequences and yield them with the tokens that they have so far."""
        if self._unfinished:
            self._engine.abort_request(list(self._unfinished))
        while self._unfinished:
            yield self._sequence(*self._unfinished.popitem(), "cut")

    def meet(self, body: wire.Meeting) -> None:
        """Make the workers join the group through which the trainer streams weights."""
        info = {"meeting": body.model_dump()}
        self._engine.collective_rpc("init_weight_transfer_engine", kwargs={"init_info": info})

    def load_weights(self, body: wire.Weights | wire.Stream) -> wire.Loaded:
        """Replace the running model's weights, or its LoRA adapter if the file holds one.

        Raises `RequestError` if a file is missing.
        """
        start = time.monotonic()
        files = body.files if isinstance(body, wire.Weights) else []
        if missing := [file for file in files if not Path(file).is_file()]:
            raise RequestError(f"version {body.version}: no such file: {', '.join(missing)}")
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
        self.version = body.version
        self.checksum = checksum
        log.info("version %d: weights loaded in %.2f s", body.version, time.monotonic() - start)
        return wire.Loaded(version=self.version, checksum=checksum)

    def _load_model(self, files: list[str]) -> set[str]:
        """Load weights from `files`, or else from the trainer; return the workers' checksums."""
        call = self._engine.collective_rpc
        call("start_weight_update")
        call("update_weights", kwargs={"update_info": {"files": files}})
        call("finish_weight_update")
        return set(call("received_checksum"))

    def _load_adapter(self, version: int, file: Path) -> str:
        """Apply a LoRA adapter on top of the current weights and return its checksum."""
        self._adapter = LoRARequest(f"version {version}", version + 1, str(file.parent))
        self._engine.add_lora(self._adapter)
        return file_checksum([file])

    def _drop_adapter(self) -> None:
        if self._adapter is not None:
            self._engine.remove_lora(self._adapter.lora_int_id)
            self._adapter = None

    def sleep(self) -> None:
        """Offload a colocated engine's weights and free its KV cache. Does nothing on a CPU."""
        if self._gpu and self._colocated:
            self._engine.sleep(level=1)

    def wake(self) -> None:
        if self._gpu and self._colocated:
            self._engine.wake_up()

    def close(self) -> None:
        """Stop vLLM's workers."""
        self._engine.engine_core.shutdown()

    def _add_requests(self, requests: Sequence[wire.Request], body: wire.Generate) -> None:
        """Queue requests in vLLM, but only if all of them are valid."""
        for request in requests:
            self._check_request(request)
        for request in requests:
            prompt = {"type": "token", "prompt_token_ids": request.token_ids}
            name = str(request.id)
            params = self._sampling_params(request, body)
            self._engine.add_request(name, prompt, params, lora_request=self._adapter)
            self._unfinished[name] = PartialOutput()

    def _check_request(self, request: wire.Request) -> None:
        length = len(request.token_ids)
        if length >= self._max_model_len:
            raise RequestError(
                f"request {request.id}: a prompt of {length} tokens leaves no room in the context "
                f"of {self._max_model_len} tokens. Increase rollout.max_model_len."
            )
        worst = max(request.token_ids, key=lambda token: (token < 0, token))
        if not 0 <= worst < self._vocab_size:
            raise RequestError(
                f"request {request.id}: found token id {worst}, "
                f"expected 0 to {self._vocab_size - 1}"
            )

    def _sampling_params(self, request: wire.Request, body: wire.Generate) -> SamplingParams:
        sampling = body.sampling
        return SamplingParams(
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
            seed=request.seed,
            max_tokens=min(request.max_tokens, self._max_model_len - len(request.token_ids)),
            stop_token_ids=self._stop_ids,
            logit_bias=self._logit_bias,
            repetition_detection=self._loops,
            logprobs=0,
            detokenize=False,
            output_kind=RequestOutputKind.DELTA if body.cuttable else RequestOutputKind.FINAL_ONLY,
        )

    def _sequence(
        self,
        name: str,
        partial: "PartialOutput",
        reason: Reason,
        routing: wire.Routing | None = None,
    ) -> wire.Sequence:
        return wire.Sequence(
            id=int(name),
            token_ids=partial.token_ids,
            logprobs=partial.logprobs,
            finish_reason=reason,
            version=int(self.version),
            routing=routing,
        )


@dataclass(frozen=True, slots=True)
class PartialOutput:
    """The tokens and log-probs that vLLM has produced so far for one sequence."""

    token_ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)


def _drain(more: More, *, wait: bool) -> Iterator[wire.More]:
    """Yield the queued additions. With `wait`, block up to `POLL_S` for the first one."""
    with suppress(queue.Empty):
        while True:
            yield more.get(timeout=POLL_S) if wait else more.get_nowait()
            wait = False


def routing_of(experts_NLE: npt.NDArray[np.integer] | None) -> wire.Routing | None:
    """Encode the MoE routing that vLLM returned for a sequence, if it was requested."""
    if experts_NLE is None:
        return None
    numbers = experts_NLE.astype("<u2").tobytes()
    return wire.Routing(shape=experts_NLE.shape, experts=base64.b64encode(numbers))


def engine_settings(config: RunConfig, *, gpu: bool) -> EngineSettings:
    """Build the settings of the student's engine from a run's config."""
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
    """Build the keyword arguments for vLLM's `EngineArgs` for a rollout engine."""
    assert config.rollout is not None
    sleeps = settings.gpu and config.rollout.placement == "colocated"
    lora = config.student.lora
    adapters: dict[str, Any] = {}
    if lora is not None and lora.publish == "adapter":
        max_rank = next((rank for rank in get_args(MaxLoRARanks) if rank >= lora.rank), lora.rank)
        adapters = {"enable_lora": True, "max_lora_rank": max_rank, "max_loras": 1}
    replay: dict[str, Any] = {}
    if config.rollout.replay_routing:
        # vLLM stores the routed experts with the prefix cache, and loses them under asynchronous
        # scheduling.
        replay = {
            "enable_return_routed_experts": True,
            "enable_prefix_caching": True,
            "async_scheduling": False,
        }
    arguments = {
        **vllm_arguments(settings),
        **adapters,
        **IN_PROCESS,
        "model": str(settings.model),
        "seed": config.seed,
        # Return the log-probs of the distribution that was actually sampled from.
        "logprobs_mode": "processed_logprobs",
        # A cached prefix changes how a prompt is batched, which breaks bitwise determinism.
        "enable_prefix_caching": False,
        "enable_sleep_mode": sleeps,
        "weight_transfer_config": WeightTransferConfig(backend=BACKEND),
        "worker_extension_cls": f"{WorkerExtension.__module__}.{WorkerExtension.__qualname__}",
        **replay,
    }
    return with_long_tail(arguments, config)
