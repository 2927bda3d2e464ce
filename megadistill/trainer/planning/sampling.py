"""The time that rollout engines need for responses of unequal length.

Shape legend: Q equally likely response lengths.
"""

import math
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import NormalDist

import numpy as np
import numpy.typing as npt

from megadistill.trainer.planning.lengths import Lengths


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineModel:
    """The costs and limits of one engine."""

    fixed_s: float
    """Seconds of every decoding step: overheads, and one read of the weights besides experts."""
    experts_s: float
    """Seconds to read all experts of an MoE model."""
    routed: float
    """The fraction of the experts that one token is routed to."""
    sequence_s: float
    """Seconds of matmuls and all-reduces per decoded token."""
    cached_token_s: float
    """Seconds to read the keys and values of one token."""
    prompt_token_s: float
    """Seconds of matmuls and all-reduces per token of a prefill."""
    attention_s: float
    """Seconds of attention in a prefill, per square of its length."""
    cache_tokens: float
    max_sequences: int

    def decode_s(self, count: float, cached: float) -> float:
        """Return the seconds of a decoding step for `count` sequences of `cached` tokens in all."""
        weights_s = self.fixed_s + self.experts_s * min(1, count * self.routed)
        return weights_s + count * self.sequence_s + cached * self.cached_token_s

    def prefill_s(self, tokens: float) -> float:
        """Return the seconds to compute the KV cache of one sequence."""
        return tokens * self.prompt_token_s + tokens**2 * self.attention_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The responses that each of the engines samples per step."""

    engine: EngineModel
    engines: int
    count: int
    """Responses per engine."""
    lengths: Lengths


@dataclass(frozen=True, slots=True, kw_only=True)
class Carry:
    """When a step stops waiting for responses; see `rollout.carry`."""

    after: float
    max_carries: int


@lru_cache(maxsize=256)
def batch_s(work: Workload, carry: Carry | None = None) -> float:
    """Estimate the seconds in which the engines sample a batch that they receive all at once.

    Every token costs its matmuls and one read of its context, however it is batched. The weights
    are read once per decoding step, and the last response to finish decides the number of those.
    """
    engine = work.engine
    lengths = work.lengths
    lengths_Q = lengths.quantiles
    last = lengths.longest_of(work.count * work.engines)
    tokens_s = _tokens_s(work)
    if carry is None:
        tokens_s *= _imbalance(work)
    else:
        last = min(last, _carried_after(lengths, carry))
        for reached in np.arange(last, lengths.longest, last):  # Carried responses are read again.
            carried = work.count * float(np.mean(lengths_Q > reached))
            tokens_s += carried * engine.prefill_s(lengths.prompt + float(reached))
    steps = _queued_steps(work, work.count) + last
    weights_s = _weights_s(work, work.count * lengths.response / max(steps, 1))
    return float(tokens_s + steps * weights_s)


@lru_cache(maxsize=4096)
def blockwise_s(work: Workload, ahead: int, trainer_s: float, after_s: float) -> float:
    """Estimate the mean step time if the engines sample blocks of `ahead` steps together.

    The trainers need `trainer_s` per step, of which `after_s` follow its last response. The next
    block starts when they have taken all steps of this block but the last.
    """
    block = replace(work, count=ahead * work.count)
    block_s = batch_s(block)
    last = work.lengths.longest_of(work.count * work.engines)
    ends_s = [block_s]
    for taken in range(1, ahead):
        steps = _queued_steps(work, taken * work.count) + last
        sampled_s = block_s * steps / (_queued_steps(work, block.count) + last)
        ends_s.append(sampled_s + after_s + (ahead - taken - 1) * trainer_s)
    return max(ends_s) / ahead


@lru_cache(maxsize=4096)
def continuous_s(work: Workload, carry: Carry, ahead: int, after_s: float) -> float:
    """Estimate the shortest step that engines sustain if they sample `ahead` steps in advance.

    `after_s` is the part of a step that follows its last response. If a step takes P seconds, of
    which W go to its tokens, then a decoding step takes F P / (P - W), where F is its fixed cost. A
    response of L tokens that is due k steps after it starts requires L F P / (P - W) <= k P -
    `after_s`.
    """
    lengths = work.lengths
    tokens_s = _tokens_s(work)
    concurrency = _concurrency(work)
    weights_s = _weights_s(work, min(work.count, concurrency))

    def period_s(length: float, steps: int) -> float:
        half = (tokens_s + (after_s + length * weights_s) / steps) / 2
        return half + math.sqrt(half**2 - after_s * tokens_s / steps)

    return max(
        period_s(float(np.quantile(lengths.quantiles, carry.after)), ahead + 1),
        period_s(lengths.longest_of(work.count * work.engines), ahead + 1 + carry.max_carries),
        tokens_s + work.count * lengths.response / concurrency * weights_s,
    )


def tail_s(work: Workload) -> float:
    """Estimate the fixed costs of decoding a step's longest response."""
    return work.lengths.longest_of(work.count * work.engines) * _weights_s(work, 1)


def late_share(work: Workload) -> float:
    """Return the fraction of a batch's tokens whose responses end together, at the token limit.

    If an engine has no room for its whole share, only the last ones that it starts do.
    """
    lengths = work.lengths
    cut_tokens = lengths.cut_fraction * (lengths.prompt + lengths.longest)
    running = min(1.0, _concurrency(work) / work.count)
    return running * cut_tokens / (lengths.prompt + lengths.response)


def _tokens_s(work: Workload) -> float:
    """Return the seconds of an engine's work that do not depend on how responses are batched."""
    return work.count * float(_responses_s(work).mean())


def _responses_s(work: Workload) -> npt.NDArray[np.float64]:
    """Return those seconds for one response of each length in the distribution."""
    engine = work.engine
    prompt = work.lengths.prompt
    lengths_Q = work.lengths.quantiles
    token_s_Q = engine.sequence_s + (prompt + lengths_Q / 2) * engine.cached_token_s
    return engine.prefill_s(prompt) + lengths_Q * token_s_Q


def _weights_s(work: Workload, count: float) -> float:
    """Return the fixed seconds of a decoding step for `count` sequences."""
    return work.engine.decode_s(count, 0) - count * work.engine.sequence_s


def _concurrency(work: Workload) -> float:
    """Return how many responses an engine has room for."""
    lengths = work.lengths
    # Long responses run for longer, so they make up more than their share of a batch.
    context = lengths.prompt + (lengths.response + lengths.variance / max(lengths.response, 1)) / 2
    return max(1.0, min(work.engine.max_sequences, work.engine.cache_tokens / context))


def _queued_steps(work: Workload, count: int) -> float:
    """Return the decoding steps until an engine has had room to start `count` responses."""
    return max(0.0, count / _concurrency(work) - 1) * work.lengths.response


def _imbalance(work: Workload) -> float:
    """Return the expected work of the busiest engine, relative to the mean."""
    if work.engines == 1:
        return 1.0
    seconds_Q = _responses_s(work)
    # Blom's approximation of the expected maximum of standard normal variables.
    deviations = NormalDist().inv_cdf((work.engines - 0.375) / (work.engines + 0.25))
    return float(1 + deviations * seconds_Q.std() / seconds_Q.mean() / math.sqrt(work.count))


def _carried_after(lengths: Lengths, carry: Carry) -> float:
    """Return the decoding steps after which a batch is cut, once the carried share is steady."""
    lengths_Q = lengths.quantiles
    cuts_Q = lengths_Q.clip(min=lengths.longest / (carry.max_carries + 1))
    carries_Q = (np.ceil(lengths_Q / cuts_Q[:, None]) - 1).mean(axis=1)
    return float(cuts_Q[np.argmax(carries_Q <= 1 / carry.after - 1)])
