"""A wrapper of vLLM's synchronous engine, configured to be deterministic for a given batch."""

import logging
import os
import time
from pathlib import Path
from typing import Any, get_args

from torch.distributed import distributed_c10d
from vllm import SamplingParams
from vllm.config import WeightTransferConfig
from vllm.config.lora import MaxLoRARanks
from vllm.lora.request import LoRARequest
from vllm.outputs import RequestOutput
from vllm.platforms import current_platform
from vllm.sampling_params import RepetitionDetectionParams, RequestOutputKind

from megadistill.common.utils.gloo import GlooOfOneDevice
from megadistill.common.utils.model_files import ADAPTER_WEIGHTS
from megadistill.config import RunConfig
from megadistill.inference.backend.gpu_cache import engine_share
from megadistill.inference.backend.long_tail import loop_detection, with_long_tail
from megadistill.inference.backend.model_files import student_stop_ids
from megadistill.inference.backend.vllm_arguments import (
    IN_PROCESS,
    EngineSettings,
    multi_turn_arguments,
    vllm_arguments,
)
from megadistill.inference.backend.vllm_images import EngineInputs, image_arguments
from megadistill.inference.backend.vllm_start import start_vllm
from megadistill.inference.backend.vllm_worker import BACKEND, WorkerExtension
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.protocol import FIRST_TEACHER_VERSION
from megadistill.inference.rollout.server.batches import Batches, Decode, Decoded
from megadistill.inference.rollout.server.episodes import Environments
from megadistill.inference.rollout.wire import RequestError
from megadistill.inference.weight_sync.checksum import file_checksum
from megadistill.models.architectures.families import read_spec
from megadistill.models.embedding_rows import num_shared_ids
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.dequantize import dequantized
from megadistill.models.weights.weight_files import weight_paths
from megadistill.types import Int32Array

log = logging.getLogger(__name__)

FINISH_REASONS: dict[str, wire.FinishReason] = {
    "stop": "stop",
    "length": "length",
    "repetition": "loop",
}
"""Our name for each of vLLM's reasons to finish a sequence."""
ADAPTER_ID = 1
"""vLLM's ID of every adapter version. A running request looks its adapter up by ID at each step."""
BANNED_LOGIT_BIAS = -100.0
"""The logit bias that bans a token; the lowest value that vLLM accepts."""


class VllmEngine:
    """A vLLM engine with the student's weights. Call all methods from the same thread."""

    def __init__(self, config: RunConfig, *, gpu: bool) -> None:
        assert config.rollout is not None, "an engine needs config.rollout"
        self.version = 0
        self.checksum: str | None = None
        self._adapter: LoRARequest | None = None
        self._num_syncs = 0
        """Salts the prefix cache. Unlike the version, it never returns to an earlier value."""
        self._can_sleep = gpu and config.rollout.placement == "colocated"
        self._weights: wire.SleepingWeights = "keep"
        """The current location of the weights. `keep` means that they are on the GPU."""
        settings = engine_settings(config, gpu=gpu)
        self._stop_ids = student_stop_ids(config)
        # Their workers import the user's code while vLLM starts.
        environments = Environments.of(config, self._stop_ids)
        self.batches = Batches(self, environments)
        loops = loop_detection(config.rollout)
        self._loops = RepetitionDetectionParams(**loops) if loops else None
        arguments = engine_arguments(config, settings)
        # The patch is never undone, because this process runs nothing but the engine.
        distributed_c10d.ProcessGroupGloo = GlooOfOneDevice  # type: ignore[misc]
        self._engine = start_vllm(arguments)
        self._takes_adapters = bool(arguments.get("enable_lora"))
        if self._can_sleep:
            self._engine.collective_rpc("preserve_unsynced_weights")
        self._inputs = EngineInputs(self._engine, settings)
        self._reads_images = settings.max_image_tokens is not None
        self._student = settings.model
        self._has_other_tower = False
        # Otherwise the death of a worker would go unnoticed until the next request.
        self._engine.model_executor.register_failure_callback(lambda: os._exit(1))
        self._max_model_len: int = self._engine.model_config.max_model_len
        self._vocab_size: int = self._engine.model_config.get_vocab_size()
        unshared = range(num_shared_ids(config), self._vocab_size)
        self._logit_bias: dict[int, float] | None = (
            dict.fromkeys(unshared, BANNED_LOGIT_BIAS) or None
        )
        """A logit bias that bans token IDs missing from a teacher, which could not score them."""
        if environments is not None:
            environments.wait_until_ready()

    def check(self, request_id: int, token_ids_N: Int32Array) -> None:
        """Raise `RequestError` if these tokens cannot be continued."""
        if self._engine.is_sleeping():
            raise RequestError(f"request {request_id}: the engine is asleep. Call /wake first.")
        length = len(token_ids_N)
        if not length:
            raise RequestError(f"request {request_id}: the prompt is empty")
        if length >= self._max_model_len:
            raise RequestError(
                f"request {request_id}: a prompt of {length} tokens leaves no room in the context "
                f"of {self._max_model_len} tokens. Increase rollout.max_model_len."
            )
        for token in (token_ids_N.min(), token_ids_N.max()):
            if token >= self._vocab_size or (token < 0 and not self._reads_images):
                raise RequestError(
                    f"request {request_id}: found token id {token}, "
                    f"expected 0 to {self._vocab_size - 1}"
                )

    def add(self, request: Decode) -> None:
        """Queue a request in vLLM."""
        prompt = {
            **self._inputs.of(request.token_ids_N),
            # vLLM cannot reset its prefix cache while requests run, but a cached block only matches
            # requests with the same salt.
            "cache_salt": f"sync {self._num_syncs} scope {request.cache_scope}",
        }
        params = self._sampling_params(request)
        self._engine.add_request(request.name, prompt, params, lora_request=self._adapter)

    def abort(self, names: list[str]) -> None:
        self._engine.abort_request(names)

    def step(self) -> list[Decoded]:
        """Run one vLLM step and return the new tokens. With drafts, a request may gain several."""
        return [_decoded(output) for output in self._engine.step()]

    def settle(self) -> list[Decoded]:
        """Complete the steps that asynchronous scheduling has in flight.

        vLLM labels tokens with the weights version at the time that it returns them, which would be
        wrong for a step that was launched before a weight sync.
        """
        in_flight = self._engine.engine_core.engine_core.batch_queue
        if not in_flight or self._engine.is_sleeping():
            return []
        # This is what `AsyncLLM.pause_generation(mode="keep", clear_cache=False)` does.
        self._engine.sleep(level=0, mode="keep")
        decoded = []
        while in_flight:
            decoded += self.step()
        self._engine.wake_up(["scheduling"])
        return decoded

    def meet(self, body: wire.Meeting) -> None:
        """Make the workers join the group through which the trainer streams weights."""
        info = {"meeting": body.model_dump()}
        self._engine.collective_rpc("init_weight_transfer_engine", kwargs={"init_info": info})

    def load_weights(self, body: wire.Weights | wire.Stream) -> wire.Loaded:
        """Replace the running model's weights, or its LoRA adapter if the file holds one.

        Unfinished sequences keep their KV cache, unless the engine switches between having an
        adapter and having none: vLLM fixes that for each request, so they are prefilled again.
        A sleeping engine wakes only its weights, which leaves the sync the KV cache's memory.

        Raises `RequestError` if a file is missing.
        """
        start = time.monotonic()
        files = body.files if isinstance(body, wire.Weights) else []
        if missing := [file for file in files if not Path(file).is_file()]:
            raise RequestError(f"version {body.version}: no such file: {', '.join(missing)}")
        self.batches.before_new_weights()
        if self._weights != "keep":
            self._engine.wake_up(["weights"])
            self._weights = "keep"
        had_adapter = self._adapter is not None
        self._drop_adapter()
        if files and Path(files[0]).name == ADAPTER_WEIGHTS:
            received = {self._load_adapter(body.version, Path(files[0]))}
        else:
            received = self._load_model(files)
        # Only a teacher's own files have a tower. The student's is frozen, and so never synced.
        is_teacher = body.version >= FIRST_TEACHER_VERSION
        if is_teacher or self._has_other_tower:
            self._inputs.load_tower(files if is_teacher else weight_paths(self._student))
        self._has_other_tower = is_teacher
        expected = {body.checksum} if isinstance(body, wire.Weights) else received
        if received != expected or len(received) > 1:
            raise RuntimeError(
                f"version {body.version}: workers read checksums {sorted(received)}, "
                f"expected {' '.join(expected)}"
            )
        self._engine.set_weight_version(str(body.version))
        self._num_syncs += 1
        if not self.batches.num_unfinished:
            self._engine.reset_prefix_cache()
        (checksum,) = received
        self.version = body.version
        self.checksum = checksum
        self.batches.after_new_weights(keep_cache=had_adapter == (self._adapter is not None))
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
        self._adapter = LoRARequest(f"version {version}", ADAPTER_ID, str(file.parent))
        self._engine.add_lora(self._adapter)
        return file_checksum([file])

    def _drop_adapter(self) -> None:
        if self._adapter is not None:
            self._engine.remove_lora(self._adapter.lora_int_id)
            self._adapter = None

    def sleep(self, weights: wire.SleepingWeights = "offload") -> None:
        """Free a colocated engine's KV cache, and perhaps its weights. Does nothing on a CPU."""
        if not self._can_sleep:
            return
        core = self._engine.engine_core.engine_core
        # Asynchronous scheduling is a step ahead, and finished requests leave in the next step.
        while core.batch_queue or core.scheduler.has_requests():
            self._engine.step()
        if weights == "discard" and self._takes_adapters:
            weights = "offload"  # The next sync brings only an adapter.
        if weights == "keep":
            self._engine.sleep(level=0)
            self._engine.release_kv_cache_memory()
        else:
            self._engine.sleep(level=2 if weights == "discard" else 1)
        self._weights = weights

    def wake(self) -> None:
        """Reclaim the GPU memory. Raises `RequestError` if the weights have been discarded."""
        if self._weights == "discard":
            raise RequestError("the engine has discarded its weights. Sync new ones before /wake.")
        if self._can_sleep:
            self._engine.wake_up()
            self._weights = "keep"

    def close(self) -> None:
        """Stop vLLM's workers."""
        self._engine.engine_core.shutdown()

    def _sampling_params(self, request: Decode) -> SamplingParams:
        sampling = request.sampling
        kind = RequestOutputKind.DELTA if request.incremental else RequestOutputKind.FINAL_ONLY
        return SamplingParams(
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
            seed=request.seed,
            max_tokens=min(request.max_tokens, self._max_model_len - len(request.token_ids_N)),
            stop_token_ids=sorted({*self._stop_ids, *request.stop_ids}),
            logit_bias=self._logit_bias,
            repetition_detection=self._loops,
            logprobs=0,
            detokenize=False,
            output_kind=kind,
        )


def _decoded(output: RequestOutput) -> Decoded:
    completion = output.outputs[0]
    pairs = zip(completion.token_ids, completion.logprobs, strict=True)
    routing_NLE = completion.routed_experts
    return Decoded(
        name=output.request_id,
        token_ids=list(completion.token_ids),
        logprobs=[entries[token].logprob for token, entries in pairs],
        finish_reason=FINISH_REASONS[completion.finish_reason] if output.finished else None,
        routing_NLE=None if routing_NLE is None else routing_NLE.astype("<u2"),
        num_cached_tokens=output.num_cached_tokens or 0,
    )


def _memory_arguments(config: RunConfig, settings: EngineSettings) -> dict[str, Any]:
    """Return the arguments that size a colocated engine."""
    spec = read_spec(settings.model)
    stored = sum(Path(file).stat().st_size for file in weight_paths(settings.model))
    weights = max(stored, spec.num_parameters * (4 if settings.precision == "fp32" else 2))
    # This asks NVML. vLLM could not fork its workers once CUDA had started.
    share = engine_share(spec, config, weights, current_platform.get_device_total_memory())
    return {"gpu_memory_utilization": share.fraction, "kv_cache_memory_bytes": share.cache_bytes}


def engine_settings(config: RunConfig, *, gpu: bool) -> EngineSettings:
    """Build the settings of the student's engine from a run's config."""
    rollout = config.rollout
    assert rollout is not None, "an engine needs config.rollout"
    precision = config.student.precision or config.precision
    return EngineSettings(
        model=dequantized(resolve_model(config.student.path)),
        precision="fp32" if precision == "fp32" else "bf16",
        max_model_len=config.context,
        gpu=gpu,
        limits=rollout,
        max_image_tokens=config.data.max_image_tokens,
    )


def engine_arguments(config: RunConfig, settings: EngineSettings) -> dict[str, Any]:
    """Build the keyword arguments for vLLM's `EngineArgs` for a rollout engine."""
    assert config.rollout is not None
    sleeps = settings.gpu and config.rollout.placement == "colocated"
    lora = config.student.lora
    adapters: dict[str, Any] = {}
    if lora is not None and lora.weight_sync == "adapter":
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
        **(_memory_arguments(config, settings) if sleeps else {}),
        **adapters,
        **IN_PROCESS,
        **image_arguments(settings),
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
        **(multi_turn_arguments(settings) if config.algorithm.environments else {}),
    }
    return with_long_tail(arguments, config)
