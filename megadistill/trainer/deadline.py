"""The decisions that make a run end by its deadline, as pure functions of measured times."""

from dataclasses import dataclass

from megadistill.config import RunConfig

MAX_VALIDATIONS = 10
"""The number of evenly spaced validations in a run for which they are cheap."""
VALIDATION_SHARE = 0.1
"""The largest fraction of the time that validations may take between the first and the last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Times:
    """The times after a step, in seconds."""

    trained_s: float
    """Spent in steps so far."""
    left_s: float
    """Left until the last validation, checkpoint and export must begin."""
    step_s: float
    validation_s: float = 0.0
    save_s: float = 0.0
    """The expected durations of a step, a validation and a checkpoint, with their exports."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The work that follows a step."""

    step: int
    """The number of steps taken."""
    total_steps: int
    """The expected length of the run."""
    progress: float = 0.0
    """The finished fraction of the run, which sets the next learning rate."""
    validates: bool = True
    saves: bool = False

    @property
    def is_last(self) -> bool:
        return self.step >= self.total_steps


def plan_by_steps(config: RunConfig, step: int) -> Plan:
    """Decide what follows `step` steps of a run without a deadline."""
    is_last = step == config.steps
    every = config.evaluate.every
    return Plan(
        step=step,
        total_steps=config.steps,
        progress=step / config.steps,
        validates=is_last or (every > 0 and step % every == 0),
        saves=is_last or step % config.checkpoint.every == 0,
    )


def plan_by_time(config: RunConfig, step: int, times: Times, *, wants_validation: bool) -> Plan:
    """Decide what follows `step` steps of a run with a deadline.

    The run ends when no further step fits. A validation or checkpoint before that is left out if
    no step would fit after it.
    """
    spare_s = times.left_s - times.step_s
    if step >= config.steps or spare_s < 0:
        return Plan(step=step, total_steps=step, progress=1.0, saves=True)
    validates = wants_validation and spare_s >= times.validation_s
    if validates:
        spare_s -= times.validation_s
    saves = step % config.checkpoint.every == 0 and spare_s >= times.save_s
    if saves:
        spare_s -= times.save_s
    return Plan(
        step=step,
        total_steps=min(step + 1 + int(spare_s / times.step_s), config.steps),
        progress=progress_of(config, step, times.trained_s, spare_s + times.step_s),
        validates=validates,
        saves=saves,
    )


def progress_of(config: RunConfig, step: int, trained_s: float, left_s: float) -> float:
    """Return the used fraction of the steps or of the time for them, whichever is larger."""
    return max(step / config.steps, trained_s / (trained_s + left_s) if left_s > 0 else 1.0)


def is_validation_due(
    config: RunConfig, times: Times, *, steps_since: int, trained_since_s: float
) -> bool:
    """Return whether enough steps and enough training time have passed since a validation.

    None is due shortly before the final one.
    """
    run_s = times.trained_s + times.left_s
    is_far = (
        steps_since * MAX_VALIDATIONS >= config.steps or trained_since_s * MAX_VALIDATIONS >= run_s
    )
    is_cheap = times.validation_s <= VALIDATION_SHARE * (trained_since_s + times.validation_s)
    is_early = VALIDATION_SHARE * times.left_s >= times.validation_s / 2
    return 0 < config.evaluate.every <= steps_since and is_far and is_cheap and is_early


def launcher_s(startup_s: float) -> float:
    """Estimate how much longer the launcher runs than a trainer that took `startup_s` to start.

    Both spend much of that time on imports, so a slow machine or file system delays both.
    """
    return min(max(startup_s / 4, 5.0), 30.0)
