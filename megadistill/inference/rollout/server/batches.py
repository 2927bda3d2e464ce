"""An engine's open batches: their unfinished sequences, pauses, snapshots and weight syncs.

This module does not import vLLM. It drives any `Decoder`, always from the engine's thread.

Shape suffixes: N tokens, L layers, E experts per token.
"""

import itertools
import logging
import time
from array import array
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.responses import played_of
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.rollout.server.episodes import Environments, Play
from megadistill.inference.rollout.server.held import HeldSequences
from megadistill.inference.rollout.server.turn_queue import TurnQueue
from megadistill.types import EpisodeSummary, Int32Array, Routing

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
    stop_ids: Collection[int] = ()
    """Tokens that end it, in addition to the model's own."""
    cache_scope: str = ""
    """Only requests of the same scope may share cached prefixes."""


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
    num_cached_tokens: int = 0
    """Number of the request's prompt tokens that were found in the prefix cache."""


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
    cache_scope: str = ""
    unfinished: dict[int, _Unfinished] = field(default_factory=dict)
    """By request ID, in order of arrival."""
    until: wire.Until | None = None
    paused: bool = False
    last: bool = False
    num_finished: int = 0
    num_announced: int = 0
    num_tokens: int = 0
    num_earlier_tokens: int = 0
    """The tokens that a trajectory had already computed, summed over all turns."""
    num_recomputed_tokens: int = 0
    """Those of them that were prefilled again."""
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
        self.stop_ids: Collection[int] = ()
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

    def max_new_tokens(self) -> int:
        return self.start.max_tokens - len(self.ids)

    def sampled(self) -> wire.Tokens:
        return wire.Tokens(
            ids_R=np.array(self.ids, dtype=np.int32),
            logprobs_R=np.array(self.logprobs, dtype=np.float32),
            versions_R=np.array(self.versions, dtype=np.int32),
        )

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
            response=self.sampled(),
            finish_reason=reason,
            version=version,
            routing_NLE=routing_NLE,
        )


class _Playing(_Unfinished):
    """A trajectory, with one request per turn. Its arrays hold only the model's own tokens."""

    def __init__(self, batch: _Batch, start: wire.Start, play: Play) -> None:
        super().__init__(batch, start)
        self.play = play
        self.stop_ids = play.turn_format.stop_ids
        self.is_repeatable = batch.body.repeatable
        self._turn_start = 0

    @property
    def is_ready(self) -> bool:
        return self.play.is_ready

    @property
    def turn_ids(self) -> list[int]:
        """The tokens of the latest turn."""
        return self.ids[self._turn_start :].tolist()

    def open(self) -> None:
        self.play.open()

    def begin_turn(self) -> bool:
        """Prepare the next request, or return False if the episode is over."""
        if not self.play.begin_turn():
            return False
        self._turn_start = len(self.ids)
        # The same seed would draw the same random numbers in every turn.
        self.seed = seed_for(self.start.seed, self.play.trajectory.num_turns, "turn")
        return True

    def end_turn(self, reason: wire.FinishReason, num_cached_tokens: int) -> bool:
        """Pass the turn to the environment, or return False if the episode is over."""
        trajectory = self.play.trajectory
        if trajectory.num_turns:
            # The last token of a turn is sampled, but not fed to the model.
            num_earlier = len(trajectory.prompt_ids) + len(trajectory.response_ids) - 1
            self.batch.num_earlier_tokens += num_earlier
            self.batch.num_recomputed_tokens += max(num_earlier - num_cached_tokens, 0)
        return self.play.end_turn(self.turn_ids, reason)

    def token_ids(self) -> Int32Array:
        return np.array(self.play.trajectory.token_ids + self.turn_ids, dtype=np.int32)

    def max_new_tokens(self) -> int:
        return self.play.trajectory.max_tokens - len(self.turn_ids)

    def copy(
        self, reason: wire.FinishReason, version: int, routing_NLE: Routing | None = None
    ) -> wire.Held:
        """Return it without its tokens, since an episode cannot be saved or continued."""
        empty = _Unfinished(self.batch, self.start).copy(reason, version, routing_NLE)
        summary = EpisodeSummary(num_turns=0, end_reason="error", error="the batch was cut")
        return empty.model_copy(update={"played": played_of(np.zeros(0, np.bool_), summary)})


class Batches:
    """All open batches of one decoder, and the sequences that it holds."""

    def __init__(self, decoder: Decoder, environments: Environments | None = None) -> None:
        self.held = HeldSequences()
        self.notify: Callable[[], None] = lambda: None
        """Called from any thread when an environment has answered, so that `advance` has work."""
        self._environments = environments
        limits = (environments.num_slots, environments.max_open) if environments else (0, 0)
        branch_limits = environments.branch_limits if environments else {}
        self._turns: TurnQueue[_Playing] = TurnQueue(*limits, branch_limits)
        self._awaiting_reward: dict[_Playing, None] = {}
        self._decoder = decoder
        self._session: str | None = None
        self._open: dict[str, _Batch] = {}
        self._running: dict[str, _Unfinished] = {}
        """The sequences of all batches that are in the decoder, by their names there."""
        self._names = map(str, itertools.count())

    def is_open(self, name: str) -> bool:
        """Return whether a batch is open. Any thread may call this."""
        return name in self._open

    @property
    def num_unfinished(self) -> int:
        """The number of sequences that are decoding or waiting. Any thread may read this."""
        return sum(len(batch.unfinished) for batch in list(self._open.values()))

    @property
    def has_work(self) -> bool:
        """Whether the decoder can take a step for a batch that is not paused."""
        if not self._running or self._turns.is_stalled:
            return False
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
        if self._environments is not None:
            # Cache hits change the rounding, and a resumed run has not seen the earlier batches.
            batch.cache_scope = next(self._names)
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
        version = self._decoder.version
        if body.snapshot:
            headers = [self._hold(item, item.copy("cut", version)) for item in sequences]
            batch.send(wire.Snapshot(headers=headers))
        if body.cut:
            self._cancel(sequences)
            for sequence in sequences:
                self._announce(sequence, sequence.copy("cut", version))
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
        self.advance()
        if not self.has_work:
            return
        self._turns.count_step()
        self._record(self._decoder.step())

    def advance(self) -> None:
        """Submit the turns that can begin, and announce the trajectories that have their reward."""
        while (playing := self._turns.pop(len(self._running))) is not None:
            self._or_fail_batch(self._begin_turn, playing)
        while playing := next((one for one in self._awaiting_reward if one.is_ready), None):
            self._or_fail_batch(self._end_trajectory, playing)

    def close(self) -> None:
        """Stop the environments' workers, with any episodes that are still open."""
        if self._environments is not None:
            self._environments.close()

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
            sequence = _Unfinished(batch, start)
            if len(sequence.ids) >= request.max_tokens:
                raise wire.RequestError(
                    f"request {request.id}: found {len(sequence.ids)} response tokens, expected "
                    f"fewer than max_tokens ({request.max_tokens})"
                )
            self._decoder.check(request.id, sequence.token_ids())
            admitted[request.id] = self._playing(batch, start) if start.episode else sequence
        self.held.release(request.key for request in requests if isinstance(request, wire.Resume))
        batch.unfinished |= admitted
        for sequence in admitted.values():
            if isinstance(sequence, _Playing):
                self._turns.add(sequence, sequence.play.branch)
            else:
                self._submit(sequence)

    def _playing(self, batch: _Batch, start: wire.Start) -> _Playing:
        if batch.body.cuttable or start.prefix is not None:
            raise _not_continuable(start.id)
        return _Playing(batch, start, Play(self._environments, start, self.notify))

    def _begin_turn(self, playing: _Playing) -> None:
        if playing.begin_turn():
            self._decoder.check(playing.start.id, playing.token_ids())
            self._submit(playing)
        else:
            self._await_reward(playing)

    def _await_reward(self, playing: _Playing) -> None:
        self._turns.remove(playing)
        self._awaiting_reward[playing] = None

    def _end_trajectory(self, playing: _Playing) -> None:
        del self._awaiting_reward[playing]
        playing.batch.num_finished += 1
        self._announce(playing, playing.play.result(playing.sampled(), self._decoder.version))
        self._pause_or_end(playing.batch)

    def _or_fail_batch(self, action: Callable[[_Playing], None], playing: _Playing) -> None:
        """Run `action`. An environment that cannot be played fails its batch, not the engine."""
        try:
            action(playing)
        except ValueError as error:
            self._drop(playing.batch, wire.Failure(message=str(error), status=400))

    def _continuation(self, request: wire.Resume) -> wire.Start:
        (held,) = self.held.get([request.key])
        if held.played is not None:
            raise _not_continuable(request.id)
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
            max_tokens=sequence.max_new_tokens(),
            incremental=sequence.batch.body.cuttable,
            stop_ids=sequence.stop_ids,
            cache_scope=sequence.batch.cache_scope,
        )
        self._decoder.add(request)

    def _cancel(self, sequences: Collection[_Unfinished]) -> None:
        """Stop all work on these sequences, in the decoder and in their environments."""
        for sequence in sequences:
            if isinstance(sequence, _Playing):
                self._turns.remove(sequence)
                self._awaiting_reward.pop(sequence, None)
                sequence.play.abort()
        self._abort(sequence for sequence in sequences if sequence.name in self._running)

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
            if (reason := decoded.finish_reason) is None:
                continue
            del self._running[decoded.name]
            if not isinstance(sequence, _Playing):
                batch.num_finished += 1
                held = sequence.copy(reason, self._decoder.version, decoded.routing_NLE)
                self._announce(sequence, held)
                changed[batch.body.batch] = batch
            elif sequence.end_turn(reason, decoded.num_cached_tokens):
                self._turns.add_again(sequence)
            else:
                self._await_reward(sequence)
        for batch in changed.values():
            self._pause_or_end(batch)

    def _hold(self, sequence: _Unfinished, copy: wire.Held) -> wire.Header:
        return self.held.put(copy, owner=sequence.batch).header(sequence.start.id)

    def _announce(self, sequence: _Unfinished, copy: wire.Held) -> None:
        batch = sequence.batch
        del batch.unfinished[sequence.start.id]
        batch.num_announced += 1
        batch.send(self._hold(sequence, copy))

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
            if batch.num_earlier_tokens:
                log.info(
                    "%d of the %d tokens of earlier turns were prefilled again",
                    batch.num_recomputed_tokens,
                    batch.num_earlier_tokens,
                )
            batch.send(wire.End(count=batch.num_announced))

    def _drop(self, batch: _Batch, failure: wire.Failure) -> None:
        del self._open[batch.body.batch]
        self.held.release_owned(batch)
        batch.send(failure)
        self._cancel(batch.unfinished.values())


def _not_continuable(request_id: int) -> wire.RequestError:
    return wire.RequestError(
        f"request {request_id}: a trajectory cannot be cut and continued. Set rollout.tail to wait."
    )
