"""Simulate a training run in virtual time, with the real `Scheduler` and `Dispatcher`.

The loop mirrors `trainer/loop.py`. Engines and trainers are replaced by the costs that the planner
derives from `trainer/planning/hardware.py`, applied to individual responses of random length.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from megadistill.algorithms import Mopd
from megadistill.config.schema import scores_student, scoring_chunk_tokens
from megadistill.data.batching.packing import assign, pack
from megadistill.inference.rollout.pool.dispatch import Dispatcher
from megadistill.inference.rollout.scheduler import Job, Scheduler
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.trainer.planning import estimate
from tools.bench.scale.idle_engine import Response, SimulatedEngine


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The totals of a simulated run, from its first prompt to its last weight sync."""

    step_s: float
    gpu_hours: float
    trainer_idle: float
    """The fraction of the time in which the trainers wait for rollouts."""
    engine_idle: float
    """The fraction of the time in which an engine has no sequence to work on, or is paused."""
    responses: int
    """The responses that reached a step, before selection."""
    tokens: int
    smallest_batch: int
    largest_batch: int
    mean_age: float
    """The mean number of steps between a response's first token and the step that uses it."""
    max_age: int
    recomputed: float
    """The tokens that engines computed again, relative to `tokens`."""
    mean_length: float
    p99_length: float
    share_at_cap: float


def simulate(job: estimate.PlannedJob, seed: int = 0) -> Outcome:
    """Simulate all steps of an on-policy run with `rollout.dispatch: queue`."""
    return Simulation(job, seed).run()


class Simulation:
    """The state of one simulated run."""

    def __init__(self, job: estimate.PlannedJob, seed: int) -> None:
        config = job.config
        algorithm = Mopd.of(config, {})
        if config.rollout is None or config.rollout.dispatch != "queue":
            raise ValueError("rollout.dispatch: only queue can be simulated")
        self._job = job
        self._rollout = config.rollout
        self._prompts = [
            [
                (algorithm.branches[branch].pool, branch)
                for branch, count in algorithm.draws(step).items()
                for _ in range(count * config.batch.responses)
            ]
            for step in range(config.steps)
        ]
        self._scheduler = Scheduler(config.rollout, config.steps, algorithm.draws)
        self._dispatcher = self._new_dispatcher()
        model = estimate.engine_model(job)
        self._engines = [SimulatedEngine(model) for _ in range(config.rollout.engines)]
        self._events = [math.inf] * len(self._engines)
        """The time of each engine's next event."""
        self._random = np.random.default_rng(seed)
        # They are drawn first, so that every mode and layout gets the same responses.
        self._lengths = self._random.choice(job.lengths.quantiles, (config.steps, job.sequences))
        self._responses: dict[Job, Response] = {}
        self._engine_of: dict[Job, int] = {}
        self._batches: deque[Sequence[Sequence[Job]]] = deque()
        """Groups of steps that wait for the engines to finish the current batch."""
        self._in_flight = 0
        self._step = 0
        self._unscored: dict[Job, int] = {}
        """The step's jobs that the trainers have not taken yet, with their tokens."""
        self._ready_tokens = 0
        """The tokens of the finished ones among them."""
        self._now = 0.0
        self._waited_s = 0.0

    def run(self) -> Outcome:
        config = self._job.config
        batches: list[list[Response]] = []
        for step in range(config.steps):
            self._step = step
            self._admit()
            batch = self._collect()
            self._work(self._training_s(batch))
            if self._scheduler.syncs_after(step + 1):
                self._sync_weights()
            if (step + 1) % config.checkpoint.every == 0 and not self._scheduler.continuous:
                self._wait(lambda: not self._in_flight)
            batches.append(batch)
        return self._outcome(batches)

    # --- Trainers ---

    def _admit(self) -> None:
        prompt = round(self._job.lengths.prompt)
        for steps in self._scheduler.admissions(self._step):
            group = [self._scheduler.admit(step, self._prompts[step]) for step in steps]
            for jobs in group:
                for job in jobs:
                    length = max(1, round(self._lengths[job.step, job.index]))
                    self._responses[job] = Response(prompt, length)
            if self._cuts:
                group = [list(self._scheduler.unfinished(self._step).values())]
            self._batches.append(group)
        self._dispatch()

    def _collect(self) -> list[Response]:
        """Score the step's responses in chunks as they finish, and return them."""
        scheduler = self._scheduler
        step = self._step
        chunk_tokens = scoring_chunk_tokens(self._job.config, self._job.layout.trainer_world)
        self._unscored = {
            job: self._responses[job].tokens for job in scheduler.members(step).values()
        }
        self._ready_tokens = sum(self._unscored[job] for job in scheduler.finished(step).values())
        batch = None
        while batch is None:
            self._wait(lambda: self._ready_tokens >= chunk_tokens or scheduler.is_complete(step))
            chunk = [job for job in self._unscored if job.is_finished]
            for job in chunk:
                del self._unscored[job]
            self._ready_tokens = 0
            if scheduler.is_complete(step):
                batch = scheduler.close(step)
            self._work(self._scoring_s([self._responses[job] for job in chunk]))
        return [self._responses.pop(job) for job in batch.values()]

    def _sync_weights(self) -> None:
        if not self._scheduler.continuous:
            self._wait(lambda: not self._in_flight)
        seconds = estimate.publish_s(self._job)
        for index, engine in enumerate(self._engines):
            engine.pause(self._now, seconds)
            engine.version = self._step + 1
            self._events[index] = engine.next_event()
        self._work(seconds)

    def _scoring_s(self, responses: Sequence[Response]) -> float:
        job = self._job
        teacher = max(job.teachers.values(), key=lambda spec: spec.num_parameters)
        specs = [teacher, job.student] if scores_student(job.config) else [teacher]
        return sum(specs.count(spec) * self._pass_s(spec, responses) for spec in set(specs))

    def _training_s(self, responses: Sequence[Response]) -> float:
        job = self._job
        selected = self._random.permutation(len(responses))[: round(job.kept * len(responses))]
        forward_s = self._pass_s(job.student, [responses[index] for index in selected])
        return estimate.training_passes(job) * forward_s + estimate.update_s(job)

    def _pass_s(self, spec: ModelSpec, responses: Sequence[Response]) -> float:
        """Return the forward pass of the slowest replica, with the real balancing and packing."""
        job = self._job
        seconds = [0.0]
        for indices in filter(None, assign([item.tokens for item in responses], job.replicas)):
            tokens_S = np.array([responses[index].tokens for index in indices], dtype=float)
            flops_S = estimate.forward_flops(spec, tokens_S, tokens_S - job.lengths.prompt)  # type: ignore[arg-type]
            batches = len(indices)  # Their number matters only to a pipeline.
            if job.config.parallel.pp > 1 and job.config.parallel.cp == 1:
                batches = len(pack(tokens_S.tolist(), job.config.batch.micro_batch_tokens))
            flops = float(np.sum(flops_S))
            seconds.append(estimate.replica_pass_s(job, spec, flops, tokens_S.sum(), batches))
        return float(max(seconds))

    # --- Virtual time ---

    def _work(self, seconds: float) -> None:
        """Keep the trainers busy for `seconds`, while the engines run."""
        end = self._now + seconds
        while min(self._events) <= end:
            self._next_event()
        self._now = end

    def _wait(self, is_ready: Callable[[], bool]) -> None:
        """Keep the trainers idle until `is_ready`, while the engines run."""
        start = self._now
        while not is_ready():
            self._next_event()
        self._waited_s += self._now - start

    # --- Engines ---

    @property
    def _cuts(self) -> bool:
        """Whether a batch is cut off as soon as its step is complete."""
        return self._rollout.tail == "carry" and not self._scheduler.continuous

    def _new_dispatcher(self) -> Dispatcher[Job]:
        return Dispatcher(self._rollout.engines, self._rollout.max_num_seqs)

    def _next_event(self) -> None:
        self._now = min(self._events)
        if self._now == math.inf:
            raise RuntimeError(f"Deadlock in step {self._step}: the engines have no work.")
        index = self._events.index(self._now)
        engine = self._engines[index]
        for job in engine.advance():
            self._scheduler.finish(job)
            self._dispatcher.finish(job)
            self._ready_tokens += self._unscored.get(job, 0)
            self._in_flight -= 1
            del self._engine_of[job]
        self._events[index] = engine.next_event()
        if self._cuts and self._scheduler.is_complete(self._step):
            for other in self._engines:
                other.cut(self._now)
            self._events = [math.inf] * len(self._engines)
            self._dispatcher.clear()
            self._in_flight = 0
        self._dispatch()

    def _dispatch(self) -> None:
        """Queue the batches that may start, and send the engines what they have room for."""
        continuous = self._scheduler.continuous
        while self._batches and (continuous or not self._in_flight):
            if not continuous:
                self._dispatcher = self._new_dispatcher()
            for jobs in self._batches.popleft():
                # Nothing is known about the length of a new response. A carried one goes first.
                lengths = self._job.lengths
                expected = [lengths.longest if job.carries else lengths.response for job in jobs]
                self._dispatcher.add(jobs, expected, self._engine_of)
                self._in_flight += len(jobs)
        for index, jobs in self._dispatcher.assign().items():
            for job in jobs:
                self._engines[index].add(self._now, job, self._responses[job])
                self._engine_of[job] = index
            self._events[index] = self._engines[index].next_event()

    def _outcome(self, batches: Sequence[Sequence[Response]]) -> Outcome:
        job = self._job
        cluster = job.config.cluster
        lengths_N = np.array([item.length for batch in batches for item in batch])
        ages = [
            step - (item.first_version or 0) for step, batch in enumerate(batches) for item in batch
        ]
        tokens = int(lengths_N.sum())
        return Outcome(
            step_s=self._now / len(batches),
            gpu_hours=cluster.nodes * cluster.gpus_per_node * self._now / 3600,
            trainer_idle=self._waited_s / self._now,
            engine_idle=1 - fmean(engine.busy_s for engine in self._engines) / self._now,
            responses=len(lengths_N),
            tokens=tokens,
            smallest_batch=min(map(len, batches)),
            largest_batch=max(map(len, batches)),
            mean_age=fmean(ages),
            max_age=max(ages),
            recomputed=sum(engine.recomputed for engine in self._engines) / tokens,
            mean_length=tokens / len(lengths_N),
            p99_length=float(np.quantile(lengths_N, 0.99)),
            share_at_cap=float(np.mean(lengths_N >= job.lengths.longest)),
        )
