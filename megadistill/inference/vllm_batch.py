"""Batch generation with vLLM's offline engine, from a stream of requests."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import torch
import vllm
from vllm.config import WeightTransferConfig
from vllm.outputs import RequestOutput
from vllm.sampling_params import RequestOutputKind

from megadistill.inference.backend.model_files import eos_token_ids, read_model_config
from megadistill.inference.backend.vllm_arguments import IN_PROCESS, EngineSettings, vllm_arguments
from megadistill.inference.backend.vllm_images import EngineInputs, image_arguments
from megadistill.inference.backend.vllm_start import start_vllm
from megadistill.inference.backend.vllm_worker import BACKEND, WorkerExtension
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.models.weight_checks import check_before_serving
from megadistill.models.weights.weight_files import weight_paths

QUEUED = 4
"""Number of unfinished requests to keep in the engine, in multiples of `max_num_seqs`.

This keeps the scheduler busy without loading all requests into memory.
"""
NEXT_TOKENS = 128
"""Number of tokens that `next_tokens` returns."""


class VllmBatch:
    """A vLLM engine in this process."""

    def __init__(self, settings: EngineSettings, *, reloadable: bool = False) -> None:
        self._max_queued = QUEUED * settings.limits.max_num_seqs
        self._stop_ids = eos_token_ids(settings.model)
        vocab_size = read_model_config(settings.model).get("vocab_size", NEXT_TOKENS)
        self._num_next = min(NEXT_TOKENS, vocab_size)
        arguments = vllm_arguments(settings) | IN_PROCESS | {"max_logprobs": self._num_next}
        arguments |= image_arguments(settings)
        if reloadable or settings.max_image_tokens:
            arguments |= {
                "weight_transfer_config": WeightTransferConfig(backend=BACKEND),
                "worker_extension_cls": f"{WorkerExtension.__module__}.{WorkerExtension.__name__}",
            }
        if not settings.gpu:
            # OMP_NUM_THREADS has no effect if torch was imported before it was set.
            torch.set_num_threads(settings.limits.threads)
        self._engine = start_vllm({"model": str(settings.model), **arguments})
        self._inputs = EngineInputs(self._engine, settings)

    def generate(
        self, requests: Iterable[BatchRequest], sampling: SamplingParams
    ) -> Iterator[BatchResponse]:
        """Yield responses as they finish."""
        for output in self._run(requests, partial(self._params, sampling=sampling)):
            completion = output.outputs[0]
            reason = completion.finish_reason
            assert reason in ("stop", "length"), f"vLLM finished a sequence with {reason!r}"
            entries = zip(completion.logprobs or (), completion.token_ids, strict=False)
            yield BatchResponse(
                key=int(output.request_id),
                token_ids=list(completion.token_ids),
                finish_reason=reason,
                logprobs=[entry[token].logprob for entry, token in entries],
            )

    def mean_nll(self, sequences: Sequence[tuple[Sequence[int], int]]) -> list[float]:
        """Compute the mean NLL, in nats, of the last `n` tokens of each `(tokens, n)` pair."""
        params = vllm.SamplingParams(
            max_tokens=1,
            prompt_logprobs=0,
            detokenize=False,
            output_kind=RequestOutputKind.FINAL_ONLY,
        )
        requests = (
            BatchRequest(key=key, token_ids=tokens, seed=0)
            for key, (tokens, _) in enumerate(sequences)
        )
        means = [float("nan")] * len(sequences)
        for output in self._run(requests, lambda _: params):
            key = int(output.request_id)
            tokens, num_scored = sequences[key]
            assert output.prompt_logprobs is not None
            scored = list(zip(output.prompt_logprobs, tokens, strict=True))[-num_scored:]
            means[key] = -sum(entry[token].logprob for entry, token in scored) / num_scored
        return means

    def next_tokens(self, token_ids: Sequence[int]) -> dict[int, float]:
        """Return the log-probabilities of the likeliest next tokens, by token ID."""
        params = vllm.SamplingParams(
            temperature=0.0,
            max_tokens=1,
            logprobs=self._num_next,
            detokenize=False,
            output_kind=RequestOutputKind.FINAL_ONLY,
        )
        (output,) = self._run([BatchRequest(key=0, token_ids=token_ids, seed=0)], lambda _: params)
        logprobs = output.outputs[0].logprobs
        assert logprobs is not None
        return {token: entry.logprob for token, entry in logprobs[0].items()}

    def load_weights(self, model: Path) -> None:
        """Replace the weights of an idle, reloadable engine with those of a model of its shape."""
        check_before_serving(model)
        files = weight_paths(model)
        call = self._engine.collective_rpc
        call("start_weight_update")
        call("update_weights", kwargs={"update_info": {"files": files}})
        call("finish_weight_update")
        self._inputs.load_tower(files)
        if not self._engine.reset_prefix_cache():
            raise RuntimeError(f"{model}: vLLM could not clear the previous model's prefix cache.")

    def close(self) -> None:
        """Stop vLLM's workers."""
        self._engine.engine_core.shutdown()

    def _run(
        self,
        requests: Iterable[BatchRequest],
        params_of: Callable[[BatchRequest], vllm.SamplingParams],
    ) -> Iterator[RequestOutput]:
        waiting = iter(requests)  # It may have more requests after it has run out.
        while True:
            free_slots = self._max_queued - self._engine.get_num_unfinished_requests()
            for request in islice(waiting, free_slots):
                prompt = self._inputs.of(request.token_ids)
                self._engine.add_request(str(request.key), prompt, params_of(request))
            if not self._engine.has_unfinished_requests():
                return
            for output in self._engine.step():
                assert isinstance(output, RequestOutput)
                yield output

    def _params(self, request: BatchRequest, sampling: SamplingParams) -> vllm.SamplingParams:
        sampling = request.sampling or sampling
        return vllm.SamplingParams(
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
            repetition_penalty=sampling.repetition_penalty,
            seed=request.seed,
            max_tokens=sampling.max_tokens,
            stop_token_ids=[*self._stop_ids, *request.stop_ids],
            logprobs=0 if request.logprobs else None,
            detokenize=False,
            output_kind=RequestOutputKind.FINAL_ONLY,
        )
