"""Gives a response that thinks more tokens than a limit that was chosen for an answer alone.

Whether a model thinks, and for how long, depends on its weights and on the prompt. So the longer
limit applies per response: one that reaches the usual limit gets it only if it has a thought.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

from megadistill.data.tokens.thoughts import may_think, response_text, split_thought
from megadistill.inference.backend.model_files import kv_cache_bytes, read_model_config
from megadistill.inference.backend.vllm_arguments import BYTES, CPU_BLOCK, EngineSettings
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from megadistill.inference.engine import BatchEngine

log = logging.getLogger(__name__)

THINKING_MAX_TOKENS = 16384
"""Default length limit of a response that thinks. It is IF-Eval's limit in the CaMOPD paper."""
THINKING_CONTEXT = 8192
"""Default context length of an engine that we size for a model that may think."""


def thinking_limit(max_tokens: int, default: int, setting: int | None) -> int:
    """Return the length limit of a response that thinks, where others get `max_tokens`.

    `setting` is a config's `thinking_max_tokens`. Without it, a limit that the user has changed
    from its `default` holds for all responses.
    """
    if setting is None:
        setting = THINKING_MAX_TOKENS if max_tokens == default else 0
    return max(max_tokens, setting)


def are_most(num_cut: int, count: int) -> bool:
    """Return whether so many responses end inside their thought that results are meaningless."""
    return 2 * num_cut > count


def with_thinking_context(
    settings: EngineSettings,
    tokenizer: PreTrainedTokenizerBase,
    *,
    enable_thinking: bool | None,
    context: int | None = None,
) -> EngineSettings:
    """Lengthen an engine's context to `context`, or to a default if its model may think.

    The result stays within the model's positions and, on a CPU, within the KV cache.
    """
    if context is None:
        context = THINKING_CONTEXT if may_think(tokenizer, enable_thinking) else 0
    if context <= settings.max_model_len:
        return settings
    context = min(
        context, read_model_config(settings.model).get("max_position_embeddings", context)
    )
    while context > settings.max_model_len and not (
        settings.gpu or _cpu_has_memory(settings, context)
    ):
        context = context * 7 // 8
    return replace(settings, max_model_len=max(context, settings.max_model_len))


def _cpu_has_memory(settings: EngineSettings, context: int) -> bool:
    # The context is rounded up to whole blocks, and vLLM leaves one block empty.
    needed = kv_cache_bytes(settings.model, context + 2 * CPU_BLOCK, BYTES["float32"])
    return needed <= settings.limits.kv_cache_gib << 30


def generate_with_thoughts(
    engine: BatchEngine,
    tokenizer: PreTrainedTokenizerBase,
    requests: Iterable[BatchRequest],
    sampling: SamplingParams,
    thinking_max_tokens: int,
) -> Iterator[tuple[Sequence[int], BatchResponse]]:
    """Yield each response with its prompt, allowing `thinking_max_tokens` to those that think.

    Generation starts with the usual limit. Once a thought needs more, the unfinished and the
    remaining requests get the longer limit, and responses without a thought are cut afterwards.
    A request with its own `sampling` has that as its usual limit.
    """
    waiting = iter(requests)
    running: dict[int, BatchRequest] = {}
    postponed: list[BatchRequest] = []

    def started(queue: Iterable[BatchRequest], *, until_postponed: bool) -> Iterator[BatchRequest]:
        for request in queue:
            running[request.key] = request
            yield request
            if until_postponed and postponed:
                return

    def thinks(request: BatchRequest, response: BatchResponse, limit: int) -> bool:
        text = response_text(tokenizer, request.token_ids, response.token_ids[:limit])
        return split_thought(text).is_thinking

    for response in engine.generate(started(waiting, until_postponed=True), sampling):
        request = running.pop(response.key)
        limit = (request.sampling or sampling).max_tokens
        is_at_limit = response.finish_reason == "length" and len(response.token_ids) >= limit
        if is_at_limit and thinking_max_tokens > limit and thinks(request, response, limit):
            postponed.append(request)
        else:
            yield request.token_ids, response
    if not postponed:
        return
    log.info("responses that think get up to %d tokens", thinking_max_tokens)
    remaining = (
        _lengthened(request, thinking_max_tokens)
        for request in started(chain(postponed, waiting), until_postponed=False)
    )
    for response in engine.generate(remaining, replace(sampling, max_tokens=thinking_max_tokens)):
        request = running.pop(response.key)
        limit = (request.sampling or sampling).max_tokens
        is_too_long = len(response.token_ids) > limit and not thinks(request, response, limit)
        yield request.token_ids, _cut(response, limit) if is_too_long else response


def _lengthened(request: BatchRequest, max_tokens: int) -> BatchRequest:
    if request.sampling is None or request.sampling.max_tokens >= max_tokens:
        return request
    return replace(request, sampling=replace(request.sampling, max_tokens=max_tokens))


def _cut(response: BatchResponse, limit: int) -> BatchResponse:
    return replace(
        response,
        token_ids=response.token_ids[:limit],
        logprobs=response.logprobs[:limit],
        finish_reason="length",
    )
