"""A vLLM engine that scores given tokens with a teacher.

Shape suffixes: R scored tokens, K top token IDs, C the scored token followed by the top K.
"""

import itertools
import os
from collections.abc import Iterator
from typing import Any

import numpy as np
from torch.distributed import distributed_c10d
from vllm import SamplingParams
from vllm.outputs import RequestOutput

from megadistill.common.utils.gloo import GlooOfOneDevice
from megadistill.config import RunConfig
from megadistill.inference.backend.vllm_arguments import IN_PROCESS, EngineSettings, vllm_arguments
from megadistill.inference.backend.vllm_start import start_vllm
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.teachers.limits import server_context
from megadistill.models.embedding_rows import scoring_teacher


class TeacherEngine:
    """A vLLM engine with a teacher's weights. Call all methods from the same thread."""

    def __init__(self, config: RunConfig, teacher: str) -> None:
        # The patch is never undone, because this process runs nothing but the engine.
        distributed_c10d.ProcessGroupGloo = GlooOfOneDevice  # type: ignore[misc]
        self._engine = start_vllm(teacher_arguments(config, teacher))
        # Otherwise the death of a worker would go unnoticed until the next request.
        self._engine.model_executor.register_failure_callback(lambda: os._exit(1))
        self._names = map(str, itertools.count())

    def score(self, body: wire.ScoreBatch) -> Iterator[wire.SequenceScores | wire.Alive]:
        """Score the sequences as one batch. Yield a heartbeat after each step of the engine."""
        for index, sequence in enumerate(body.sequences):
            self._check(index, sequence)
        params = SamplingParams(
            max_tokens=1,
            temperature=0,
            prompt_logprobs=body.top_k,
            flat_logprobs=True,
            detokenize=False,
        )
        unfinished: dict[str, int] = {}
        for index, sequence in enumerate(body.sequences):
            name = next(self._names)
            prompt = {"type": "token", "prompt_token_ids": sequence.token_ids_N.tolist()}
            self._engine.add_request(name, prompt, params)
            unfinished[name] = index
        while unfinished:
            for output in self._engine.step():
                if output.finished:
                    index = unfinished.pop(output.request_id)
                    yield _scores(output, index, body.sequences[index].num_scored, body.top_k)
            yield wire.Alive()

    def close(self) -> None:
        """Stop vLLM's workers."""
        self._engine.engine_core.shutdown()

    def _check(self, index: int, sequence: wire.ScoredSpan) -> None:
        model = self._engine.model_config
        token_ids_N = sequence.token_ids_N
        if len(token_ids_N) >= model.max_model_len:
            raise wire.RequestError(
                f"sequence {index}: found {len(token_ids_N)} tokens, expected fewer than "
                f"{model.max_model_len}. Increase this teacher's serve.max_model_len."
            )
        if token_ids_N.min() < 0 or token_ids_N.max() >= model.get_vocab_size():
            raise wire.RequestError(
                f"sequence {index}: found token ids from {token_ids_N.min()} to "
                f"{token_ids_N.max()}, expected 0 to {model.get_vocab_size() - 1}"
            )


def teacher_arguments(config: RunConfig, name: str) -> dict[str, Any]:
    """Build the keyword arguments for vLLM's `EngineArgs` for a served teacher."""
    teacher = config.teachers[name]
    assert teacher.serve is not None
    settings = EngineSettings(
        model=scoring_teacher(config, teacher),
        precision="fp32" if (teacher.precision or config.precision) == "fp32" else "bf16",
        max_model_len=server_context(config, name),
        gpu=config.on_gpu,
        limits=teacher.serve,
    )
    return {
        **vllm_arguments(settings),
        **IN_PROCESS,
        "model": str(settings.model),
        "max_logprobs": -1,
        # Scoring never reads the prefix cache.
        "enable_prefix_caching": False,
        **teacher.serve.vllm_options,
    }


def _scores(output: RequestOutput, index: int, num_scored: int, top_k: int) -> wire.SequenceScores:
    """Read the last positions of vLLM's flat lists, which have K + 1 entries per position."""
    flat = output.prompt_logprobs
    start = flat.start_indices[-num_scored]
    logprobs_RC = np.asarray(flat.logprobs[start:], np.float32).reshape(num_scored, top_k + 1)
    ids_RC = np.asarray(flat.token_ids[start:], np.int32).reshape(num_scored, top_k + 1)
    return wire.SequenceScores(
        id=index,
        logprobs_R=logprobs_RC[:, 0],
        top_ids=ids_RC[:, 1:].ravel(),
        top_logprobs=logprobs_RC[:, 1:].ravel(),
    )
