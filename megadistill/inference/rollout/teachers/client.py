"""A replica leader's client for a served teacher, which scores in the background."""

import itertools
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Protocol, Self

import numpy as np

from megadistill.config import RunConfig
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.addresses import find_teacher, log_hint
from megadistill.inference.rollout.pool.connection import (
    Connection,
    EngineError,
    EngineTimeoutError,
)
from megadistill.launch.rundir import RunDir
from megadistill.types import TokenScores, TokenSpan, TopK

POLL_S = 0.1
MAX_LOGPROB = 1e-3
"""The largest log-prob that rounding can explain."""


class Transport(Protocol):
    """A way to have sequences scored."""

    name: str
    """The teacher and its location, for error messages."""
    concurrency: int
    """Number of requests to keep in flight."""
    wait_s: float | None
    """Seconds that the trainer waits for a batch's scores, or None for no limit."""

    def request_tokens(self, total: int) -> int:
        """Return the size of each request, given the `total` number of tokens to score."""

    def score(self, spans: Sequence[TokenSpan], top_k: int) -> list[TokenScores]:
        """Score spans in one request. This is called from several threads."""


class ServedTeacher:
    """Splits sequences into requests, and validates the scores."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._threads = ThreadPoolExecutor(transport.concurrency, thread_name_prefix="teacher")

    def submit(self, spans: Sequence[TokenSpan], top_k: int = 0) -> Callable[[], list[TokenScores]]:
        """Start scoring. The result waits for the scores, or raises `EngineError`."""
        limit = self.transport.request_tokens(sum(len(span.token_ids_N) for span in spans))
        requests: list[list[TokenSpan]] = []
        room = 0
        for span in spans:
            if room <= 0:
                requests.append([])
                room = limit
            requests[-1].append(span)
            room -= len(span.token_ids_N)
        futures = [self._threads.submit(self._score, request, top_k) for request in requests]
        return lambda: self._wait(futures)

    def close(self) -> None:
        """Drop the requests that have not been sent."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _wait(self, futures: Sequence[Future[list[TokenScores]]]) -> list[TokenScores]:
        """Collect the scores in time, because other ranks are waiting in a collective."""
        limit_s = self.transport.wait_s
        start = time.monotonic()
        scores: list[TokenScores] = []
        try:
            for future in futures:
                left_s = None if limit_s is None else start + limit_s - time.monotonic()
                scores += future.result(left_s)
        except TimeoutError:
            raise EngineTimeoutError(
                f"{self.transport.name}: answered {sum(future.done() for future in futures)} of "
                f"{len(futures)} requests within rollout.timeout_s ({limit_s:g} s). Give the "
                "teacher more servers, or raise that limit."
            ) from None
        finally:
            for future in futures:
                future.cancel()
        return scores

    def _score(self, spans: Sequence[TokenSpan], top_k: int) -> list[TokenScores]:
        results = self.transport.score(spans, top_k)
        for span, scores in zip(spans, results, strict=True):
            logprobs_R = scores.logprobs_R
            is_valid_R = np.isfinite(logprobs_R) & (logprobs_R <= MAX_LOGPROB)
            if len(logprobs_R) != span.num_scored or not is_valid_R.all():
                raise EngineError(
                    f"{self.transport.name}: expected {span.num_scored} finite log-probs of at "
                    f"most 0, found {len(logprobs_R)}, including {logprobs_R[~is_valid_R][:3]}. "
                    "Check the model's precision, and that the server returns no raw logits."
                )
        return results


class TeacherServers:
    """The `Transport` to the servers that the job runs for one teacher."""

    MAX_REQUEST_TOKENS = 1 << 16

    def __init__(
        self,
        name: str,
        servers: Sequence[Connection],
        timeout_s: float,
        first: int = 0,
        *,
        wait_s: float | None = None,
    ) -> None:
        """Use the `servers` in turn, starting with number `first`."""
        self.name = f"teachers.{name}"
        self.concurrency = 2 * len(servers)  # Each server has its next request while it scores.
        self.wait_s = wait_s
        self._servers = servers
        self._timeout_s = timeout_s
        self._turns = itertools.count(first)

    @classmethod
    def connect(cls, run: RunDir, config: RunConfig, name: str, first: int = 0) -> Self:
        """Wait until the teacher's servers listen. Raises `EngineError` if one does not."""
        settings = config.teachers[name].serve
        assert settings is not None
        deadline = time.monotonic() + settings.start_timeout_s
        servers = []
        for index, (teacher, _) in enumerate(config.teacher_servers):
            if teacher != name:
                continue
            while (server := find_teacher(run, index, name)) is None:
                if time.monotonic() > deadline:
                    raise EngineTimeoutError(
                        f"teachers.{name}.serve.start_timeout_s: server {index} did not start in "
                        f"{settings.start_timeout_s:g} s{log_hint(run, index, 'teacher')}"
                    )
                time.sleep(POLL_S)
            servers.append(server)
        assert config.rollout is not None
        return cls(name, servers, settings.timeout_s, first, wait_s=config.rollout.timeout_s)

    def request_tokens(self, total: int) -> int:
        return min(math.ceil(total / len(self._servers)), self.MAX_REQUEST_TOKENS)

    def score(self, spans: Sequence[TokenSpan], top_k: int) -> list[TokenScores]:
        server = self._servers[next(self._turns) % len(self._servers)]
        sequences = [
            wire.ScoredSpan(token_ids_N=span.token_ids_N, num_scored=span.num_scored)
            for span in spans
        ]
        body = wire.ScoreBatch(sequences=sequences, top_k=top_k)
        lines = server.ask("/score", body, idle_s=self._timeout_s, total_s=math.inf)
        scores = {
            line.id: _scores(line, top_k) for line in lines if isinstance(line, wire.SequenceScores)
        }
        if scores.keys() != set(range(len(spans))):
            raise EngineError(
                f"{server.name}: /score: found {len(scores)} sequences, expected {len(spans)}"
            )
        return [scores[index] for index in range(len(spans))]


def _scores(line: wire.SequenceScores, top_k: int) -> TokenScores:
    if not top_k:
        return TokenScores(logprobs_R=line.logprobs_R)
    top = TopK(
        ids_RK=line.top_ids.reshape(-1, top_k), logprobs_RK=line.top_logprobs.reshape(-1, top_k)
    )
    return TokenScores(logprobs_R=line.logprobs_R, top_k=top)
