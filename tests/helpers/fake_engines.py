"""Fakes of the two engines that a run needs, for tests of what stands between them."""

import json
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch

from megadistill.config.rollout import RolloutConfig
from megadistill.data.batching.balance import Unmoved
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.connection import Connection
from megadistill.inference.rollout.pool.responses import held_of, not_begun
from megadistill.inference.rollout.protocol import Order, Ticket, loaded
from megadistill.inference.rollout.server.held import HeldSequences
from megadistill.inference.weight_sync.broadcast import Sent
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.types import (
    FloatArray,
    Int32Array,
    Prompt,
    Rollout,
    ScoreRequest,
    Switch,
    TokenScores,
    TokenSpan,
    TopK,
)
from tests.helpers.tiny import float32


class HoldingConnection:
    """Holds sequences in this process, as an engine's server does."""

    index = 0
    name = "the fake engine"

    def __init__(self) -> None:
        self.held = HeldSequences()

    def fetch(self, keys: Sequence[int], *, timeout_s: float) -> list[wire.Held]:
        return self.held.get(keys)

    def release(self, keys: Sequence[int], *, timeout_s: float) -> None:
        self.held.release(keys)

    def ask(self, path: str, body: wire.Hold, **timeouts: float) -> list[wire.Header]:
        return [self.held.put(one).header(index) for index, one in enumerate(body.sequences)]


class FakeRolloutEngine(EnginePool):
    """Samples three tokens that the seed decides; insists on versions as the real engines do."""

    def __init__(self, version: int = 0) -> None:
        super().__init__((cast(Connection, HoldingConnection()),), RolloutConfig())
        self.version = version
        self.asked: list[tuple[list[str], list[int], int | None]] = []
        """(prompt ids, seeds, max_tokens) of every batch."""
        self.published: list[tuple[int, tuple[Path, ...], str]] = []
        self.before_generate: Callable[[], object] = lambda: None
        self.asleep = False
        self.naps = 0

    def sample(
        self,
        orders: Sequence[Order],
        version: int,
        finished: Callable[[int, Ticket], bool],
        **options: Any,
    ) -> dict[int, Ticket]:
        """Finish the orders one by one. Once `finished` has enough, the rest get one token."""
        ids = [order.prompt_id for order in orders]
        self.asked.append((ids, [order.seed for order in orders], orders[0].max_tokens))
        self.before_generate()
        assert not self.asleep
        assert version == self.version, "stale weights"
        tickets = {}
        is_enough = False
        for index, order in enumerate(orders):
            rollout = self.scored(self._continued(order, cut=is_enough), index)
            (tickets[index],) = self.fetcher.hold([rollout], [0], self.session)
            is_enough = is_enough or finished(index, tickets[index])
        return tickets

    def respond(self, seed: int, cut: bool) -> tuple[list[int], list[float]]:
        """Return three tokens, or one, with their log-probs."""
        size = 1 if cut else 3
        return [seed % 7, seed % 11, seed % 13][:size], [-float(seed % 5), -1.0, -2.0][:size]

    def scored(self, rollout: Rollout, index: int) -> Rollout:
        """Return the batch's rollout `index` as the engine holds it."""
        return rollout

    def _continued(self, order: Order, *, cut: bool) -> Rollout:
        source = loaded(order.source)
        begun = not_begun(source) if isinstance(source, Prompt) else self.fetcher.fetch([source])[0]
        ids, logprobs = self.respond(order.seed, cut)
        versions_R = np.append(held_of(begun).response.versions_R, [self.version] * len(ids))
        return Rollout(
            prompt=begun.prompt,
            response_ids_R=np.append(begun.response_ids_R, ids).astype(np.int32),
            logprobs_R=np.append(begun.logprobs_R, logprobs).astype(np.float32),
            policy_version=self.version,
            finish_reason="cut" if cut else "stop",
            versions_R=versions_R.astype(np.int32),
        )

    def publish(self, version: int, files: Sequence[Path], checksum: str) -> None:
        self.published.append((version, tuple(files), checksum))
        self.version = version

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """Keeps the checksum of what came."""
        found = checksum(tensors)
        self.publish(version, (), found)
        return Sent(num_bytes=8, checksum=found)

    def sleep(self, weights="offload") -> None:
        assert not self.asleep
        self.asleep = True
        self.naps += 1

    def wake(self) -> None:
        assert self.asleep
        self.asleep = False


class FakeWholeBatch:
    """The only replica of a fake trainer, to which it leaves all scoring and training."""

    index = 0
    count = 1

    def __init__(self, trainer: FakeTrainerRank) -> None:
        self.trainer = trainer
        self.is_leader = trainer.is_writer

    def __getattr__(self, name: str) -> Any:
        return getattr(self.trainer, name)

    def assign(self, lengths, loads=(), prompts=()):
        return [list(range(len(lengths)))]

    def share(self, value):
        return self.trainer.broadcast(value)

    def gather(self, value):
        return [self.share(value)]

    def rebalance(self, samples):
        return Unmoved(samples)


@dataclass
class FakeTrainerRank:
    """One rank of a trainer whose log-probs are the negated ids, less what `offsets` says.

    Its weights are one number, which it saves and loads.
    """

    offsets: dict[str, float] = field(default_factory=dict)
    """Model -> how much likelier than the student it finds every token."""
    asked: list[tuple[str, list[list[int]]]] = field(default_factory=list)
    """(model, token ids of the spans) of every call."""
    fetched: list[str] = field(default_factory=list)
    """Models of `prefetch`, until `switches` is asked."""
    weights: float = 0
    scores_fp8: bool = False
    fp8_error: float = 0.0
    """What FP8 adds to all that a teacher says."""
    rank: int = 0
    meeting: threading.Barrier = field(default_factory=lambda: threading.Barrier(1))
    board: list[Any] = field(default_factory=lambda: [None])

    @cached_property
    def replica(self) -> FakeWholeBatch:
        return self.whole_batch

    @property
    def whole_batch(self) -> FakeWholeBatch:
        return FakeWholeBatch(self)

    @property
    def is_writer(self) -> bool:
        return self.rank == 0

    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        self.asked.append((model, [span.token_ids_N.tolist() for span in spans]))
        offset = self.offsets.get(model, 0.0)
        offset += self.fp8_error if self.scores_fp8 and model != "student" else 0.0
        return [
            (offset - span.token_ids_N[-span.num_scored :]).astype(np.float32) for span in spans
        ]

    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
    ) -> list[TokenScores]:
        """The scored token itself and the ids after it, all equally likely, as is every id."""
        found = []
        for index, logprobs_R in enumerate(self.score(model, spans)):
            span, size = spans[index], request.top_k
            top_ids_RK = span.token_ids_N[-span.num_scored :, None] + np.arange(size)
            shape = span.num_scored, size
            equal_RK = np.full(shape, -np.log(max(size, 1) * request.temperature))
            top_k = TopK(ids_RK=top_ids_RK.astype(np.int32), logprobs_RK=float32(equal_RK))
            found.append(
                TokenScores(
                    logprobs_R=logprobs_R,
                    entropy_R=float32(span.token_ids_N[-span.num_scored :] % 3)
                    if request.entropy
                    else None,
                    top_k=top_k if size else None,
                    at_ids_RK=None if ids is None else float32(-ids[index].astype(np.float32)),
                    hidden_RD=torch.full((span.num_scored, 2), self.offsets.get(model, 0.0))
                    if request.hidden
                    else None,
                )
            )
        return found

    def prefetch(self, model: str) -> None:
        self.fetched.append(model)

    def switches(self) -> list[Switch]:
        """One a model that was fetched; it came in no time."""
        found = [Switch(model=m, num_bytes=8, seconds=0.5, waited_s=0.25) for m in self.fetched]
        self.fetched = []
        return found

    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        return float32([self.weights] * len(spans)), float32([2 * self.weights] * len(spans))

    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        rows_13 = float32([[self.weights, 2 * self.weights, 1 - self.weights]])
        return [np.repeat(rows_13, span.num_scored, axis=0) for span in spans]

    @property
    def size(self) -> int:
        return self.meeting.parties

    def save(
        self,
        directory: Path,
        extra: Mapping[str, Any],
        complete: Callable[[Mapping[str, str]], None],
    ) -> None:
        """All at once."""
        (directory / f"rank-{self.rank}.txt").write_text(str(self.weights))
        self.barrier()
        if self.is_writer:
            (directory / "extra.json").write_text(json.dumps(extra))
            complete({})
        self.barrier()

    def await_save(self, *, wait: bool) -> None:
        """Nothing is ever under way."""

    def load(self, directory: Path) -> dict[str, Any]:
        self.weights = float((directory / f"rank-{self.rank}.txt").read_text())
        extra: dict[str, Any] = json.loads((directory / "extra.json").read_text())
        return extra

    def barrier(self) -> None:
        self.meeting.wait(timeout=20)

    def join[Value](self, values: Sequence[Value]) -> list[Value]:
        found: list[Value] = []
        for rank in range(self.size):
            self.board[0] = values if rank == self.rank else self.board[0]
            self.barrier()
            found += self.board[0]
            self.barrier()
        return found

    def broadcast[Value](self, value: Value) -> Value:
        if self.is_writer:
            self.board[0] = value
        self.barrier()
        received: Value = self.board[0]
        self.barrier()
        return received
