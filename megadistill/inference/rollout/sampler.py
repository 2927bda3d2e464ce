"""Rank 0's rollout scheduling: synchronous, asynchronous, streamed and partial rollouts.

`Sampler` carries out the decisions of a `Scheduler`. It handles tickets, never token arrays.

The engines work in rounds, between which they get new weights. The exception is continuous
sampling with `dispatch: queue`, where a single batch stays open for the whole run.
With `round_robin`, an engine ends a round of continuous sampling once it has finished its share of
the next step. A checkpoint has no KV cache, so every round prefills the unfinished sequences again,
which lets a CPU run resume bitwise.
"""

import logging
import math
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from statistics import fmean

import torch

from megadistill.config.rollout import RolloutConfig
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.connection import EngineError, EngineTimeoutError
from megadistill.inference.rollout.pool.pool_batch import PoolBatch
from megadistill.inference.rollout.protocol import (
    DrawnPrompt,
    Order,
    Quota,
    Source,
    Ticket,
    loaded,
)
from megadistill.inference.rollout.scheduler import BranchesAt, Job, Scheduler
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.weight_sync.broadcast import Sent
from megadistill.inference.weight_sync.files import Published
from megadistill.types import Prompt, Residency, Rollout

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pending:
    """A job that has not been trained on, as a checkpoint stores it."""

    step: int
    index: int
    carries: int
    source: Prompt | Ticket
    """Its prompt if it has not begun, and otherwise its complete or partial rollout."""
    branch: str = ""
    is_copy: bool = False
    """Whether `source` is a copy of a sequence in flight, which must be released once saved."""


class Sampler:
    """Rank 0's interface to the engines, which sample in the background."""

    def __init__(  # noqa: PLR0913 - the last four describe optional features
        self,
        engines: EnginePool,
        config: RolloutConfig,
        branches_at: BranchesAt,
        *,
        seed: int,
        num_steps: int,
        part_tokens: float = math.inf,
        group_sizes: Mapping[str, int] | None = None,
        environments: Mapping[str, int] | None = None,
        residency: Residency = "all",
    ) -> None:
        """Create a sampler. Engines that take turns must be asleep, as far as `residency` says.

        `take_tickets` returns at least `part_tokens` tokens at a time, or a whole step by default.
        In the pools of `group_sizes`, that many consecutive responses always join the same step.
        The branches of `environments` play trajectories, of which that many consecutive ones get
        the same reset.
        """
        self.look_ahead = config.max_staleness
        """Number of later steps that may be sampled during a step."""
        self.version = 0
        """The weights version that the engines hold."""
        self.scheduler = Scheduler(config, num_steps, branches_at, group_sizes)
        self._engines = engines
        self._config = config
        self._seed = seed
        self._environments = environments or {}
        self._num_steps = num_steps
        self._part_tokens = part_tokens
        self._residency = residency
        self._woke_for_sync = False
        """Whether the engines' weights are on the GPU although they take turns with the trainer."""
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="sampler")
        self._stream: PoolBatch[Job] | None = None
        """The batch that stays open, if sampling is continuous and dispatched from a queue."""
        if config.is_continuous and config.dispatch == "queue":
            self._stream = engines.batch(self._finish)
        self._metrics: dict[str, float] = {}

        self._changed = threading.Condition()
        """Guards the scheduler and all attributes below."""
        self._unfinished: dict[Job, Source] = {}
        """The state of each unfinished job that has not been handed to `_stream`."""
        self._tickets: dict[Job, Ticket] = {}
        """The finished jobs that have not been taken."""
        self._taken: list[Ticket] = []
        """What has been taken of the current step."""
        self._wanted: set[Job] = set()
        """The jobs that are not ready, of the step that the trainer is waiting for."""
        self._num_ready_tokens = 0
        self._num_rounds = 0
        """Rounds that are running or queued."""
        self._error: BaseException | None = None
        self._since = time.perf_counter()
        self._sampling_s: dict[int, float] = {}
        self._waited_s = 0.0

    @property
    def session(self) -> str:
        """The name under which the engines hold this run's sequences."""
        return self._engines.session

    def steps_ahead(self, step: int) -> range:
        """Return the later steps to `prefetch` when `step` begins."""
        return self.scheduler.steps_ahead(step)

    def is_admitted(self, step: int) -> bool:
        """Return whether `prefetch` already has the prompts of `step`."""
        return self.scheduler.is_admitted(step)

    def prefetch(self, batches: Mapping[int, Sequence[DrawnPrompt]]) -> None:
        """Start sampling the given steps together in the background.

        Steps that are already pending or past the end of the run are skipped.
        """
        with self._changed:
            steps = [s for s in batches if s < self._num_steps and not self.is_admitted(s)]
            for step in steps:
                prompts = batches[step]
                jobs = self.scheduler.admit(step, [(item.pool, item.branch) for item in prompts])
                self._unfinished |= zip(jobs, prompts, strict=True)
            if steps and not self._config.is_continuous:
                self._start_round(steps)
        self._feed_stream()

    def take_tickets(self, step: int) -> tuple[dict[int, Ticket], bool]:
        """Return a step's newly finished rollouts by prompt index, and whether they are the last.

        Blocks until `part_tokens` tokens are available or the step is complete. Rollouts carried
        over from earlier steps are indexed after the step's own prompts.
        """
        self._feed_stream()
        self._wait_for(step)
        with self._changed:
            if self.scheduler.is_complete(step):
                self._changed.wait_for(lambda: self._error or self._is_over(step))
            is_last = self._is_over(step)
            if self._error is not None and (self._stream or not is_last):
                raise self._error
            jobs = self.scheduler.close(step) if is_last else self.scheduler.finished(step)
            new = {index: job for index, job in jobs.items() if job in self._tickets}
            tickets = {
                index: replace(self._tickets.pop(job), branch=job.branch)
                for index, job in new.items()
            }
            self._taken += tickets.values()
            for index, job in new.items():
                self._check_age(job, tickets[index])
            if is_last:
                self._measure(step)
                self._continue_with(step + 1)
        return tickets, is_last

    def measured(self) -> dict[str, float]:
        """Return the sampler's metrics for the last step."""
        return dict(self._metrics)

    def aside(self, step: int, prompts: Sequence[DrawnPrompt]) -> list[Rollout]:
        """Generate rollouts before `step` that are not used for training, with separate seeds.

        A prompt is played in the environment of its branch, if that has one.
        """
        orders = [
            Order(
                source=item,
                seed=seed_for(self._seed, -step, item.id, index),
                episode=self._episode(item.branch, -step, item.id, index),
            )
            for index, item in enumerate(prompts)
        ]
        self.wait_for_round()
        with self._awake():
            tickets = self._engines.sample(orders, self.version, lambda *_: False)
        return self._engines.fetcher.fetch([tickets[index] for index in range(len(orders))])

    def generate(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        max_tokens: int | None = None,
        *,
        settings: Mapping[str, float] | None = None,
    ) -> list[Rollout]:
        """Generate rollouts that are not used for training, with the engines' current weights.

        `settings` replace the run's `temperature`, `top_p` or `top_k`.
        """
        self.wait_for_round()
        with self._awake():
            engines = self._engines.with_settings(**settings) if settings else self._engines
            return engines.generate(
                prompts, seeds, max_tokens=max_tokens, expected_version=self.version
            )

    def publish(self, version: int, published: Published) -> None:
        """Sync weights from files to every engine. The engines confirm the version and checksum."""
        self._engines.publish(version, published.files, published.checksum)
        self._note_sync(version)

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """Sync weights from this process's memory to every engine."""
        sent = self._engines.stream(version, tensors)
        self._note_sync(version)
        return sent

    def rest(self) -> None:
        """Put engines that woke for a weight sync back to sleep, because nothing is sampled yet."""
        if self._woke_for_sync:
            self._woke_for_sync = False
            self._engines.sleep("offload")

    def wait_for_round(self) -> None:
        """Wait until the engines can take new weights, and raise any error of theirs.

        Sequences of a batch that stays open are not waited for.
        """
        with self._changed:
            self._changed.wait_for(lambda: not self._num_rounds)
            if self._error is not None:
                raise self._error

    def pending(self) -> list[Pending]:
        """Return the state of every job that has not been trained on, and change none."""
        self.wait_for_round()
        copies = self._stream.snapshot() if self._stream and self._stream.is_endless else {}
        with self._changed:
            sources = self._unfinished | self._tickets | copies
            return [
                Pending(
                    step=job.step,
                    index=job.index,
                    carries=job.carries,
                    branch=job.branch,
                    source=loaded(sources[job]),
                    is_copy=job in copies,
                )
                for job in self.scheduler.jobs()
            ]

    def restore(self, step: int, pending: Iterable[Pending]) -> None:
        """Restore what `pending` returned when the checkpoint before `step` was saved."""
        with self._changed:
            jobs = []
            for item in pending:
                source = item.source
                job = Job(
                    step=item.step,
                    index=item.index,
                    pool=source.pool,
                    branch=item.branch,
                    carries=item.carries,
                )
                jobs.append(job)
                if isinstance(source, Ticket) and source.finish_reason != "cut":
                    job.is_finished = True
                    self._tickets[job] = source
                else:
                    self._unfinished[job] = source
            self.scheduler.restore(step, jobs)

    def close(self) -> None:
        """Stop the engines' work on a batch that stays open, without waiting for them."""
        if self._stream is not None:
            self._stream.cut()

    def _note_sync(self, version: int) -> None:
        self.version = version
        self._woke_for_sync = self._residency == "none"

    def _wait_for(self, step: int) -> None:
        """Wait until `step` is over, a part of it is ready, or sampling fails."""
        start = time.perf_counter()
        timeout_s = self._config.timeout_s if self._stream else None
        with self._changed:
            if self._config.is_continuous:
                self.scheduler.review(step)  # An adaptive schedule may have changed its plans.
            self._continue_with(step)
            members = self.scheduler.members(step).values()
            self._wanted = {job for job in members if not job.is_ready}
            ready = [self._tickets[job] for job in members if job.is_ready and job in self._tickets]
            self._num_ready_tokens = sum(ticket.num_tokens for ticket in ready)
            is_ready = self._changed.wait_for(
                lambda: self._error or self._is_over(step) or self._has_part(step), timeout_s
            )
            self._waited_s += time.perf_counter() - start
            if is_ready:
                return
            late = [job for job in self._wanted if not job.is_finished]
        assert self._stream is not None
        raise EngineTimeoutError(
            f"{self._stream.busiest(late)}: step {step + 1} still lacks {len(late)} responses "
            f"after {timeout_s} s. If the engines are only slow, increase rollout.timeout_s."
        )

    def _has_part(self, step: int) -> bool:
        is_large = self._num_ready_tokens >= self._part_tokens
        return is_large and not self.scheduler.is_complete(step)

    def _is_over(self, step: int) -> bool:
        """Return whether `step` is complete, and no round can still change its members."""
        waits_for_round = self._config.tail == "carry" or not self.look_ahead
        if waits_for_round and (self._num_rounds or self._error):
            return False
        return self.scheduler.is_complete(step)

    def _finish(self, job: Job, ticket: Ticket) -> None:
        """Record a finished response. This is called from the engines' threads."""
        if ticket.finish_reason == "cut":  # The open batch has been closed.
            return
        with self._changed:
            ready = self.scheduler.finish(job)
            self._unfinished.pop(job, None)
            self._tickets[job] = ticket
            if self._config.tail == "wait" and self.scheduler.is_complete(job.step):
                self._end_sampling(job.step)
            for wanted in self._wanted.intersection(ready):
                self._wanted.remove(wanted)
                self._num_ready_tokens += self._tickets[wanted].num_tokens
                self._changed.notify_all()

    def _fail(self, error: BaseException) -> None:
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    def _feed_stream(self) -> None:
        """Hand all new and restored jobs to the batch that stays open, oldest step first."""
        if self._stream is None or not self._unfinished:
            return
        with self._changed:
            by_step: dict[int, dict[Job, Order]] = {}
            for job, order in self._lasting_orders().items():
                by_step.setdefault(job.step, {})[job] = order
            self._unfinished = {}
        for orders in by_step.values():
            self._stream.add(orders)
        if not self._stream.is_endless:
            self._since = time.perf_counter()
            self._stream.start(self.version, self._fail)

    def _continue_with(self, step: int) -> None:
        """Start the round that completes `step`, if continuous sampling is done in rounds."""
        is_idle = self._config.is_continuous and not (self._stream or self._num_rounds)
        is_usable = is_idle and self._error is None and self.is_admitted(step)
        if is_usable and not self.scheduler.is_complete(step):
            self._start_round([step])

    def _lasting_orders(self) -> dict[Job, Order]:
        """Return an order for every unfinished job, whose seed and turn no resume can change."""
        orders = {}
        for job in sorted(self._unfinished, key=lambda job: (job.step, job.index)):
            source = self._unfinished[job]
            name = source.prompt_id if isinstance(source, Ticket) else source.id
            if isinstance(source, Ticket) and source.num_response_tokens:
                name += f"+{source.num_response_tokens}"  # The same seed would repeat its noise.
            seed = seed_for(self._seed, job.step, name, job.index)
            episode = self._episode(job.branch, job.step, name, job.index)
            orders[job] = Order(source=source, seed=seed, turn=job.index, episode=episode)
        return orders

    def _round_orders(self, steps: Sequence[int]) -> dict[Job, Order]:
        """Return the orders of the given steps, including the jobs carried into them."""
        orders = {}
        for step in steps:
            for index, job in self.scheduler.unfinished(step).items():
                source = self._unfinished[job]
                name = source.prompt_id if isinstance(source, Ticket) else source.id
                orders[job] = Order(
                    source=source,
                    seed=seed_for(self._seed, step, name, index),
                    episode=self._episode(job.branch, step, name, index),
                )
        return orders

    def _episode(
        self, branch: str, step: int, prompt_id: str, index: int
    ) -> wire.EpisodeStart | None:
        """Return the episode of a step's response `index`, if its branch has an environment."""
        if branch not in self._environments:
            return None
        group = index // self._environments[branch]
        seed = seed_for(self._seed, step, f"episode/{prompt_id}", group)
        return wire.EpisodeStart(branch=branch, seed=seed)

    def _start_round(self, steps: Sequence[int]) -> None:
        """Queue a round that ends once the last of `steps` is complete."""
        last = steps[-1]
        quota = None
        if self._config.is_continuous:
            orders = self._lasting_orders()
            position = {job: number for number, job in enumerate(orders)}
            among = frozenset(position[job] for job in self.scheduler.unfinished(last).values())
            quota = Quota(
                count=min(self.scheduler.num_missing(last), len(among)),
                among=among,
                required=frozenset(position[job] for job in self.scheduler.required(last)),
            )
        else:
            orders = self._round_orders(steps)
        step_size = len(self.scheduler.members(last)) if len(steps) > 1 else None
        self._num_rounds += 1
        self._thread.submit(self._run_round, last, orders, self.version, step_size, quota)

    def _run_round(
        self,
        step: int,
        orders: Mapping[Job, Order],
        version: int,
        step_size: int | None,
        quota: Quota | None,
    ) -> None:
        jobs = list(orders)
        carries = self._config.tail == "carry"

        def finished(position: int, ticket: Ticket) -> bool:
            with self._changed:
                self._finish(jobs[position], ticket)
                return carries and self.scheduler.is_complete(step)

        try:
            self._since = time.perf_counter()
            with self._awake("discard"):  # Colocated engines get new weights after every round.
                tickets = self._engines.sample(
                    list(orders.values()), version, finished, step_size=step_size, quota=quota
                )
            with self._changed:
                self._unfinished |= {
                    jobs[position]: ticket
                    for position, ticket in tickets.items()
                    if ticket.finish_reason == "cut"
                }
                if quota is not None and not self.scheduler.is_complete(step):
                    # The engines met their quota with responses whose groups are not finished.
                    self._start_round([step])
                if carries:
                    self._end_sampling(step)
        except BaseException as error:  # noqa: BLE001 - re-raised in the trainer's thread
            self._fail(error)
        finally:
            with self._changed:
                self._num_rounds -= 1
                self._changed.notify_all()

    def _end_sampling(self, step: int) -> None:
        now = time.perf_counter()
        self._sampling_s[step] = self._sampling_s.get(step, 0.0) + now - self._since
        self._since = now

    def _check_age(self, job: Job, ticket: Ticket) -> None:
        oldest = job.step - self.look_ahead
        if self._config.is_continuous and ticket.versions[0] < oldest:
            raise EngineError(
                f"prompt {ticket.prompt_id!r} of step {job.step + 1}: found tokens of weights "
                f"version {ticket.versions[0]}, expected at least {oldest} with "
                f"rollout.max_staleness {self.look_ahead}"
            )

    def _measure(self, step: int) -> None:
        """Compute the metrics of the step that has just been closed."""
        if self._stream is not None:
            self._end_sampling(step)
        hidden_s = max(self._sampling_s.pop(step, 0.0) - self._waited_s, 0.0)
        ages = [step - ticket.versions[0] for ticket in self._taken]
        carries = self._config.tail == "carry"
        self._metrics = {}
        if self.look_ahead or self._part_tokens < math.inf:
            self._metrics["time/rollout_hidden"] = hidden_s
        if carries:
            self._metrics["rollout/carried"] = len(self.scheduler.carried)
            self._metrics["rollout/responses"] = len(ages)
        if carries or self.look_ahead:
            self._metrics["rollout/staleness_mean"] = fmean(ages)
            self._metrics["rollout/staleness_max"] = max(ages)
        if self._config.is_continuous and step + 1 == self._num_steps and self.scheduler.carried:
            log.warning(
                "%d carried responses were not trained on, because the schedule did not sample "
                "their branch again as it had planned to.",
                len(self.scheduler.carried),
            )
        self._taken = []
        self._wanted = set()
        self._waited_s = 0.0

    @contextmanager
    def _awake(self, weights: wire.SleepingWeights = "offload") -> Iterator[None]:
        """Wake engines that take turns for the block, and put them to sleep even after an error.

        `weights` says what happens to their weights then, if those cannot stay on the GPU.
        """
        if self._residency == "all":
            yield
            return
        if self._residency == "weights":
            weights = "keep"
        self._woke_for_sync = False
        self._engines.wake()
        try:
            yield
        except BaseException:
            with suppress(EngineError):  # A failed engine cannot sleep, which would hide the cause.
                self._engines.sleep(weights)
            raise
        self._engines.sleep(weights)
