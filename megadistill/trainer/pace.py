"""The pace of a run: when it validates, saves and ends, by its steps or by the clock.

With `minutes`, rank 0 decides after every step, appends the decision to `state/clock.jsonl`, and
sends it to the other ranks. A resumed run sets the clock back to its checkpoint, and follows the
recorded decisions for the steps that it repeats.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import pairwise
from statistics import median

from megadistill.algorithms import Mopd
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import as_kind, read_json_lines
from megadistill.config import RunConfig
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.trainer import deadline
from megadistill.trainer.deadline import Plan, Times
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.preflight import CHECKPOINT_BYTES, export_bytes, num_trained
from megadistill.trainer.state import RunState

MARGIN = 1.25
"""The factor on the time that is reserved for the last validation, checkpoint and export."""
CPU_WRITE_RATE = 0.25e9
GPU_WRITE_RATE = 1e9
"""The bytes per second that a node is assumed to write, until that has been measured."""
RECENT_STEPS = 8
"""The number of steps from which the duration of the next one is estimated."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tick:
    """A line of `clock.jsonl`. A later line replaces an earlier one of the same step."""

    plan: Plan
    limits: tuple[int, float]
    """The `steps` and `minutes` for which the plan was made."""
    reached: float
    """The highest progress so far. Unlike the plan's, it does not fall when a run is extended."""
    seconds: float
    trained_s: float
    """The time used so far, in total and for steps."""
    longest: Mapping[str, float]
    """A copy of `Clock.longest`."""


class Pace:
    """The pace of a run without a deadline. Every method must be called on all ranks."""

    def __init__(self, parts: TrainerParts) -> None:
        self._parts = parts
        self._config = parts.config

    @property
    def progress(self) -> float | None:
        """The finished fraction of the run, if it depends on the clock."""
        return None

    def after_step(self, steps_taken: int) -> Plan:
        """Decide what follows this step."""
        return deadline.plan_by_steps(self._config, steps_taken)

    def has_time_to_save(self) -> bool:
        """Return whether a checkpoint that the latest plan lacks would leave time for a step."""
        return True

    def close(self) -> None:
        """Record the time that has passed since the last step."""


class TimedPace(Pace):
    """The pace of a run with `minutes`. Create it just before the attempt's first step."""

    def __init__(self, parts: TrainerParts, state: RunState) -> None:
        super().__init__(parts)
        assert self._config.minutes is not None
        self._limits = self._config.steps, self._config.minutes
        self._budget_s = 60 * self._config.minutes - deadline.launcher_s(parts.clock.working_s)
        self._clock = parts.clock
        self._assumed = assumed_seconds(self._config)
        self._recorded: dict[int, Tick] = {}
        """Rank 0's ticks of earlier attempts, by step."""
        self._ticks = list(from_first_rank(parts.trainer, partial(self._restore, state)))
        """The tick of every step so far, starting with step 0."""
        self._clock.longest = dict(self._ticks[-1].longest)
        self._step_began = self._clock.working_s
        if isinstance(parts.algorithm, Mopd):
            parts.algorithm.follow_progress(self._reached_at)

    @property
    def progress(self) -> float:
        return self._ticks[-1].plan.progress

    def after_step(self, steps_taken: int) -> Plan:
        tick = from_first_rank(self._parts.trainer, lambda: self._record(self._decide(steps_taken)))
        self._ticks.append(tick)
        return tick.plan

    def has_time_to_save(self) -> bool:
        tick = self._ticks[-1]
        step_s = tick.trained_s / tick.plan.step
        needed_s = step_s + (self._assumed | self._clock.longest)["save"]
        return self._parts.trainer.broadcast(self._left_s() >= needed_s)

    def close(self) -> None:
        from_first_rank(self._parts.trainer, lambda: self._record(self._ticks[-1]))

    def _reached_at(self, step: int) -> float:
        """Return the progress that decides the algorithm's phase at `step`.

        It lags, because the phase must be settled at the weight sync before the step's rollouts
        begin. For steps beyond that, the latest progress is used.
        """
        rollout = self._config.rollout
        settled = max(step - 1 - (rollout.max_staleness if rollout else 0), 0)
        return self._ticks[min(settled, len(self._ticks) - 1)].reached

    def _restore(self, state: RunState) -> list[Tick]:
        """Read the recorded ticks, set the clock, and return the ticks up to `state`."""
        file = self._parts.run.clock_file
        ticks = (as_kind(Tick, row, file) for row in read_json_lines(file))
        recorded = {tick.plan.step: tick for tick in ticks}
        if state.step == 0:
            plan = Plan(step=0, total_steps=self._config.steps)
            recorded[0] = Tick(
                plan=plan, limits=self._limits, reached=0, seconds=0, trained_s=0, longest={}
            )
        if missing := set(range(state.step + 1)) - recorded.keys():
            raise ValueError(
                f"{file}: step {min(missing)} is missing, so the time that the run has used is "
                "unknown. Restore this file, or start a new run with a different `name`."
            )
        current = recorded[state.step]
        self._clock.resume(current.seconds, current.longest)
        latest = max(recorded)
        if state.ending is None and recorded[latest].limits != self._limits:
            # No logged step has followed the latest plan, so the new limits can replace it.
            del recorded[latest]
            recorded.setdefault(state.step, self._with_new_limits(current))
        recorded[state.step] = replace(recorded[state.step], longest=dict(self._clock.longest))
        write_atomic(file, "".join(map(_line, recorded.values())))  # Drops an incomplete line.
        self._recorded = recorded
        return [recorded[step] for step in range(state.step + 1)]

    def _with_new_limits(self, tick: Tick) -> Tick:
        """Move a tick to where it would be in a run that had today's limits from its start."""
        config = self._config
        progress = deadline.progress_of(config, tick.plan.step, tick.trained_s, self._left_s())
        plan = replace(tick.plan, total_steps=config.steps, progress=progress)
        return replace(tick, plan=plan, limits=self._limits)

    def _decide(self, step: int) -> Tick:
        previous = self._ticks[-1]
        now = self._clock.working_s
        times = self._times(step, previous.trained_s + now - self._step_began)
        self._step_began = now
        if step in self._recorded and step < self._config.steps:
            return replace(self._recorded[step], trained_s=times.trained_s)
        validated = next(tick for tick in reversed(self._ticks) if tick.plan.validates)
        is_due = deadline.is_validation_due(
            self._config,
            times,
            steps_since=step - validated.plan.step,
            trained_since_s=times.trained_s - validated.trained_s,
        )
        plan = deadline.plan_by_time(self._config, step, times, wants_validation=is_due)
        if previous.limits == self._limits:  # A revised estimate must not raise the learning rate.
            plan = replace(plan, progress=max(plan.progress, previous.plan.progress))
        return replace(
            previous,
            plan=plan,
            limits=self._limits,
            reached=max(previous.reached, plan.progress),
            trained_s=times.trained_s,
        )

    def _times(self, step: int, trained_s: float) -> Times:
        config = self._config
        ends = [*(tick.trained_s for tick in self._ticks[-RECENT_STEPS:]), trained_s]
        recent = [end - start for start, end in pairwise(ends)]
        # The last step may be a slow one, and its checkpoint waits for rollouts sampled ahead.
        slack_s = max(recent) - median(recent)
        if config.rollout is not None and config.rollout.sync_every > 1:
            slack_s += max(recent)
        costs = self._assumed | self._clock.longest
        validation_s = self._clock.latest.get("evaluate", costs["evaluate"])
        exports = config.checkpoint.export_every and step % config.checkpoint.export_every == 0
        return Times(
            trained_s=trained_s,
            left_s=self._left_s() - slack_s,
            step_s=median(recent),
            validation_s=validation_s + (costs["export"] if config.evaluate.best else 0),
            save_s=costs["save"] + (costs["export"] if exports else 0),
        )

    def _left_s(self) -> float:
        closing_s = sum((self._assumed | self._clock.longest).values())
        return self._budget_s - self._clock.seconds - MARGIN * closing_s

    def _record(self, tick: Tick) -> Tick:
        """Stamp a tick with the current time, and write it to disk before it takes effect."""
        tick = replace(tick, seconds=self._clock.seconds, longest=dict(self._clock.longest))
        with self._parts.run.clock_file.open("a", encoding="utf-8") as stream:
            stream.write(_line(tick))
            stream.flush()
            os.fsync(stream.fileno())
        return tick


def start_pace(parts: TrainerParts, state: RunState) -> Pace:
    """Create the pace that the config asks for. Must be called on all ranks."""
    return Pace(parts) if parts.config.minutes is None else TimedPace(parts, state)


def assumed_seconds(config: RunConfig) -> dict[str, float]:
    """Estimate the pauses that end a run from the student's size."""
    spec = read_spec(resolve_model(config.student.path))
    rate = GPU_WRITE_RATE if config.on_gpu else CPU_WRITE_RATE
    saved_bytes = CHECKPOINT_BYTES * num_trained(spec, config.student.lora)
    exports = config.checkpoint.export or config.evaluate.best
    return {
        "evaluate": 0.0,
        "save": saved_bytes / rate / config.cluster.nodes,
        "export": export_bytes(spec, config) / rate if exports else 0.0,
    }


def _line(tick: Tick) -> str:
    return json.dumps(asdict(tick)) + "\n"
