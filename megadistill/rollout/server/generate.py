"""The `/generate` route on top of an open batch: sequences are sent at once instead of held."""

import base64
import queue
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

import numpy as np
import numpy.typing as npt

from megadistill.rollout import wire
from megadistill.rollout.server.batches import Batches

BATCH = "/generate"
"""The batch's name. The server runs only one `/generate` at a time."""
POLL_S = 0.05
"""How long an engine waits for more requests before it checks whether the client disconnected."""


def generate(
    batches: Batches,
    body: wire.Generate,
    cancelled: Callable[[], bool],
    more: queue.SimpleQueue[wire.More],
) -> Iterator[wire.Sequence | wire.Alive | wire.End]:
    """Sample the requests as one batch, together with any that arrive through `more`.

    Raises `RequestError` for an invalid request, which drops the whole batch. The initial
    requests are validated before any work starts.
    """
    lines: deque[wire.BatchLine] = deque()
    opening = wire.Open(
        session="",
        batch=BATCH,
        requests=_starts(body.requests),
        sampling=body.sampling,
        version=body.version,
        last=body.last,
        cuttable=body.cuttable,
    )
    is_over = False
    is_cut = False
    last_heartbeat = time.monotonic()
    batches.open(opening, lines.append, lambda: is_over)
    try:
        while not cancelled():
            for addition in _drain(more, wait=not batches.has_work):
                is_cut = is_cut or addition.cut
                batches.add(wire.Add(batch=BATCH, requests=_starts(addition.requests)))
                batches.add(wire.Add(batch=BATCH, cut=is_cut, last=addition.last))
            batches.step()
            if lines and isinstance(lines[-1], wire.Failure):
                raise wire.RequestError(lines[-1].message)
            while lines:
                line = lines.popleft()
                if isinstance(line, wire.Header):
                    yield _take(batches, line)
                elif isinstance(line, wire.End):
                    yield line
                    return
            if time.monotonic() - last_heartbeat > wire.HEARTBEAT_S:
                last_heartbeat = time.monotonic()
                yield wire.Alive()
    finally:
        is_over = True
        batches.drop_abandoned()
        batches.held.release(line.key for line in lines if isinstance(line, wire.Header))


def routing_of(experts_NLE: npt.NDArray[np.integer] | None) -> wire.Routing | None:
    """Encode a sequence's MoE routing for JSON, if it was recorded."""
    if experts_NLE is None:
        return None
    numbers = experts_NLE.astype("<u2").tobytes()
    return wire.Routing(shape=experts_NLE.shape, experts=base64.b64encode(numbers))


def _starts(requests: Sequence[wire.Request]) -> list[wire.Start | wire.Resume]:
    starts: list[wire.Start | wire.Resume] = []
    for request in requests:
        try:
            ids_P = np.array(request.token_ids, dtype=np.int32)
        except OverflowError as error:
            raise wire.RequestError(f"request {request.id}: invalid token id: {error}") from error
        starts.append(
            wire.Start(
                id=request.id, prompt_ids_P=ids_P, seed=request.seed, max_tokens=request.max_tokens
            )
        )
    return starts


def _take(batches: Batches, header: wire.Header) -> wire.Sequence:
    """Release a held sequence and return it as a JSON message."""
    (held,) = batches.held.get([header.key])
    batches.held.release([header.key])
    return wire.Sequence(
        id=header.id,
        token_ids=held.response.ids_R.tolist(),
        logprobs=held.response.logprobs_R.tolist(),
        finish_reason=held.finish_reason,
        version=held.version,
        routing=routing_of(held.routing_NLE),
    )


def _drain(more: queue.SimpleQueue[wire.More], *, wait: bool) -> Iterator[wire.More]:
    """Yield the queued additions. With `wait`, block up to `POLL_S` for the first one."""
    with suppress(queue.Empty):
        while True:
            yield more.get(timeout=POLL_S) if wait else more.get_nowait()
            wait = False
