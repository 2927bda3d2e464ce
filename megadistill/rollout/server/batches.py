"""An engine's open batches: their unfinished sequences, pauses, snapshots and weight syncs.

This module does not import vLLM. It drives any `Decoder`, always from the engine's thread.

Shape suffixes: N tokens, L layers, E experts per token.
"""

import itertools
import logging
import time
from array import array
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from megadistill.rollout import wire
from megadistill.rollout.seeds import seed_for
from megadistill.rollout.server.held import HeldSequences
from megadistill.types import Int32Array, Routing

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Decode:
    """A request to a `Decoder`."""

    name: str
    """Never reused, so that late output of an aborted request cannot be mistaken for its own."""
    token_ids_N: Int32Array
    sampling: wire.Sampling
    seed: int
    max_tokens: int
    """The limit on new tokens."""
    incremental: bool
    """Whether to report tokens after every step instead of only at the end."""


@dataclass(frozen=True, slots=True)
class PartialOutput:
    """Consecutive tokens of one response, with their log-probs."""

    token_ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)


@dataclass(frozen=True, slots=True, kw_only=True)
class Decoded(PartialOutput):
    """The tokens that a request has gained since its last report."""

    name: str
    finish_reason: wire.FinishReason | None = None
    routing_NLE: Routing | None = None
    """The MoE routing of the whole sequence, once it has finished."""


class Decoder(Protocol):
    """A model that samples all of its requests together, one step at a time."""

    @property
    def version(self) -> int: ...

    def check(self, request_id: int, token_ids_N: Int32Array) -> None:
        """Raise `RequestError` if these tokens cannot be continued."""

    def add(self, request: Decode) -> None: ...
    def abort(self, names: list[str]) -> None: ...
    def step(self) -> Iterable[Decoded]: ...
    def settle(self) -> Iterable[Decoded]:
        """Complete the steps that are in flight, without starting another."""


@dataclass(eq=False, slots=True)
class _Batch:
    """The state of one open batch."""

    body: wire.Open
    """The request that opened it, without its `requests`."""
    send: Callable[[wire.BatchLine], None]
    cancelled: Callable[[], bool]
    unfinished: dict[int, "_Unfinished"] = field(default_factory=dict)
    """By request ID, in order of arrival."""
    until: wire.Until | None = None
    paused: bool = False
    last: bool = False
    num_finished: int = 0
    num_announced: int = 0
    num_tokens: int = 0
    start_s: float = field(default_factory=time.monotonic)

    def has_reached(self, until: wire.Until) -> bool:
        if not self.unfinished:
            return True
        count = self.num_finished
        if until.among is not None:
            count = sum(request_id not in self.unfinished for request_id in until.among)
        return count >= until.num_finished and self.unfinished.keys().isdisjoint(until.ids)


class _Unfinished:
    """A sequence that is being sampled, with its response so far in compact arrays."""

    def __init__(self, batch: _Batch, start: wire.Start) -> None:
        self.batch = batch
        self.start = start
        self.name = ""
        """The name of its current request in the decoder."""
        self.seed = start.seed
        self.has_begun = False
        """Whether its current request has reported any tokens."""
        self.ids = array("i")
        self.logprobs = array("f")
        self.versions = array("i")
        if start.prefix is not None:
            self.ids.frombytes(start.prefix.ids_R.tobytes())
            self.logprobs.frombytes(start.prefix.logprobs_R.tobytes())
            self.versions.frombytes(start.prefix.versions_R.tobytes())

    def token_ids(self) -> Int32Array:
        """Return the prompt followed by the response so far."""
        return np.concatenate([self.start.prompt_ids_P, np.array(self.ids, dtype=np.int32)])

    def extend(self, decoded: Decoded, version: int) -> None:
        self.ids.extend(decoded.token_ids)
        self.logprobs.extend(decoded.logprobs)
        self.versions.extend([version] * len(decoded.token_ids))
        self.has_begun = True

    def copy(
        self, reason: wire.FinishReason, version: int, routing_NLE: Routing | None = None
    ) -> wire.Held:
        return wire.Held(
            note=self.start.note,
            prompt_ids_P=self.start.prompt_ids_P,
            response=wire.Tokens(
                ids_R=np.array(self.ids, dtype=np.int32),
                logprobs_R=np.array(self.logprobs, dtype=np.float32),
                versions_R=np.array(self.versions, dtype=np.int32),
            ),
            finish_reason=reason,
            version=version,
            routing_NLE=routing_NLE,
        )


class Batches:
    """All open batches of one decoder, and the sequences that it holds."""

    def __init__(self, decoder: Decoder) -> None:
        self.held = HeldSequences()
        self._decoder = decoder
        self._session: str | None = None
        self._open: dict[str, _Batch] = {}
        self._running: dict[str, _Unfinished] = {}
        """The unfinished sequences of all batches, by their names in the decoder."""
        self._names = map(str, itertools.count())

    def is_open(self, name: str) -> bool:
        """Return whether a batch is open. Any thread may call this."""
        return name in self._open

    @property
    def num_unfinished(self) -> int:
        return len(self._running)

    @property
    def has_work(self) -> bool:
        """Whether any batch has unfinished sequences and is not paused."""
        return any(batch.unfinished and not batch.paused for batch in self._open.values())

    def begin_session(self, session: str) -> None:
        """Drop everything that another trainer process has left behind."""
        if session != self._session:
            for batch in list(self._open.values()):
                self._drop(batch, wire.Failure(message="another trainer took over", status=409))
            self.held.clear()
            self._session = session

    def open(
        self,
        body: wire.Open,
        send: Callable[[wire.BatchLine], None],
        cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        """Open a batch in the current session. The last line that it sends is `End` or `Failure`.

        Raises `RequestError`, without opening the batch, if the request is invalid.
        """
        if body.version != self._decoder.version:
            raise wire.RequestError(
                f"found weights version {self._decoder.version}, expected {body.version}"
            )
        if body.batch in self._open:
            raise wire.RequestError(f"batch {body.batch!r} is already open")
        settings = body.model_copy(update={"requests": []})
        batch = _Batch(settings, send, cancelled, until=body.until, last=body.last)
        # Queue everything before the first step. Starting on the first arrivals would batch
        # differently each time, and bf16 results depend on the batch.
        self._admit(batch, body.requests)
        self._open[body.batch] = batch
        send(wire.Opened())
        self._pause_or_end(batch)

    def add(self, body: wire.Add) -> None:
        """Apply a change to a batch, unless it has ended. An invalid request fails the batch."""
        batch = self._open.get(body.batch)
        if batch is None:
            return
        sequences = list(batch.unfinished.values())
        if body.snapshot:
            batch.send(wire.Snapshot(headers=[self._hold(item, "cut") for item in sequences]))
        if body.cut:
            self._abort(sequences)
            for sequence in sequences:
                self._announce(sequence, "cut")
        try:
            self._admit(batch, body.requests)
        except wire.RequestError as error:
            self._drop(batch, wire.Failure(message=str(error), status=400))
            return
        batch.until = body.until
        batch.paused = False
        batch.last = batch.last or body.last
        self._pause_or_end(batch)

    def step(self) -> None:
        """Drop the abandoned batches, then run one step of the decoder if there is work."""
        self.drop_abandoned()
        if not self.has_work:
            return
        try:
            self._record(self._decoder.step())
        except wire.RequestError as error:  # From a decoder that validates requests only now.
            for batch in list(self._open.values()):
                self._drop(batch, wire.Failure(message=str(error), status=400))

    def drop_abandoned(self) -> None:
        """Drop the batches whose clients have disconnected, with the sequences held for them."""
        for batch in [batch for batch in self._open.values() if batch.cancelled()]:
            log.warning(
                "the client disconnected; dropping a batch with %d unfinished sequences",
                len(batch.unfinished),
            )
            self._drop(batch, wire.Failure(message="the client disconnected", status=400))

    def report_crash(self, failure: wire.Failure) -> None:
        """Send `failure` to every open batch, without touching the broken decoder."""
        for batch in self._open.values():
            batch.send(failure)

    def before_new_weights(self) -> None:
        """Record the tokens that are in flight, which still belong to the current version."""
        self._record(self._decoder.settle())

    def after_new_weights(self, *, keep_cache: bool) -> None:
        """Resubmit the sequences that cannot go on as they are.

        One that has not begun is always resubmitted, because its request could otherwise match a
        prefix that was cached under the old weights. The others are resubmitted, and so prefilled
        again, only without `keep_cache`.
        """
        stale = [item for item in self._running.values() if not (keep_cache and item.has_begun)]
        self._abort(stale)
        for sequence in stale:
            if sequence.has_begun:
                # The same seed would draw the random numbers of the first tokens again.
                sequence.seed = seed_for(sequence.seed, len(sequence.ids), "resubmitted")
            self._submit(sequence)

    def _admit(self, batch: _Batch, requests: Sequence[wire.Start | wire.Resume]) -> None:
        """Submit requests to the decoder, but only if all of them are valid."""
        admitted: dict[int, _Unfinished] = {}
        for request in requests:
            if request.id in admitted or request.id in batch.unfinished:
                raise wire.RequestError(f"request {request.id}: this ID is already in use")
            start = request if isinstance(request, wire.Start) else self._continuation(request)
            sequence = admitted[request.id] = _Unfinished(batch, start)
            if len(sequence.ids) >= request.max_tokens:
                raise wire.RequestError(
                    f"request {request.id}: found {len(sequence.ids)} response tokens, expected "
                    f"fewer than max_tokens ({request.max_tokens})"
                )
            self._decoder.check(request.id, sequence.token_ids())
        self.held.release(request.key for request in requests if isinstance(request, wire.Resume))
        batch.unfinished |= admitted
        for sequence in admitted.values():
            self._submit(sequence)

    def _continuation(self, request: wire.Resume) -> wire.Start:
        (held,) = self.held.get([request.key])
        if held.finish_reason != "cut":
            raise wire.RequestError(
                f"request {request.id}: found finish reason {held.finish_reason} under key "
                f"{request.key}, expected cut"
            )
        return wire.Start(
            id=request.id,
            note=held.note,
            prompt_ids_P=held.prompt_ids_P,
            prefix=held.response,
            seed=request.seed,
            max_tokens=request.max_tokens,
        )

    def _submit(self, sequence: _Unfinished) -> None:
        sequence.name = next(self._names)
        sequence.has_begun = False
        self._running[sequence.name] = sequence
        request = Decode(
            name=sequence.name,
            token_ids_N=sequence.token_ids(),
            sampling=sequence.batch.body.sampling,
            seed=sequence.seed,
            max_tokens=sequence.start.max_tokens - len(sequence.ids),
            incremental=sequence.batch.body.cuttable,
        )
        self._decoder.add(request)

    def _abort(self, sequences: Iterable[_Unfinished]) -> None:
        names = [sequence.name for sequence in sequences]
        for name in names:
            del self._running[name]
        if names:
            self._decoder.abort(names)

    def _record(self, reports: Iterable[Decoded]) -> None:
        """Append new tokens to their sequences, and announce those that have finished."""
        changed: dict[str, _Batch] = {}
        for decoded in reports:
            sequence = self._running[decoded.name]
            batch = sequence.batch
            sequence.extend(decoded, self._decoder.version)
            batch.num_tokens += len(decoded.token_ids)
            if decoded.finish_reason is not None:
                del self._running[decoded.name]
                batch.num_finished += 1
                self._announce(sequence, decoded.finish_reason, decoded.routing_NLE)
                changed[batch.body.batch] = batch
        for batch in changed.values():
            self._pause_or_end(batch)

    def _hold(
        self, sequence: _Unfinished, reason: wire.FinishReason, routing_NLE: Routing | None = None
    ) -> wire.Header:
        copy = sequence.copy(reason, self._decoder.version, routing_NLE)
        return self.held.put(copy, owner=sequence.batch).header(sequence.start.id)

    def _announce(
        self, sequence: _Unfinished, reason: wire.FinishReason, routing_NLE: Routing | None = None
    ) -> None:
        batch = sequence.batch
        del batch.unfinished[sequence.start.id]
        batch.num_announced += 1
        batch.send(self._hold(sequence, reason, routing_NLE))

    def _pause_or_end(self, batch: _Batch) -> None:
        if batch.until is not None and not batch.paused and batch.has_reached(batch.until):
            batch.paused = True
            batch.send(wire.Paused(num_finished=batch.num_finished))
        if batch.last and not batch.unfinished:
            del self._open[batch.body.batch]
            seconds = time.monotonic() - batch.start_s
            log.info(
                "version %d: %d sequences, %d tokens in %.2f s (%.0f tokens/s)",
                self._decoder.version,
                batch.num_announced,
                batch.num_tokens,
                seconds,
                batch.num_tokens / max(seconds, 1e-9),
            )
            batch.send(wire.End(count=batch.num_announced))

    def _drop(self, batch: _Batch, failure: wire.Failure) -> None:
        del self._open[batch.body.batch]
        self.held.release_owned(batch)
        batch.send(failure)
        self._abort(batch.unfinished.values())
