"""The decisions that follow a validation: which steps are the best, and whether the run ends."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from megadistill.config import RunConfig
from megadistill.config.schema import BestConfig
from megadistill.launch.run_result import Ending, Validation
from megadistill.trainer.state import RunState

PREFIX = "heldout/"


def with_validation(config: RunConfig, state: RunState, measured: Mapping[str, float]) -> RunState:
    """Add the held-out metrics among `measured` to the state of a run that has a result file."""
    metrics = {key.removeprefix(PREFIX): v for key, v in measured.items() if key.startswith(PREFIX)}
    if not (metrics and config.may_end_early):
        return state
    loss = math.nan
    if best := config.evaluate.best:
        loss = math.fsum(weight * metrics[name] for name, weight in best.metrics.items())
    new = Validation(step=state.step, metrics=metrics, loss=loss if math.isfinite(loss) else None)
    return replace(state, validations=(*state.validations, new))


def with_ending(config: RunConfig, state: RunState, *, is_last: bool) -> RunState:
    """End the run if it has no steps or time left, or if validation has stopped improving."""
    if state.step >= config.steps:
        return replace(state, ending=Ending.of(config, state.step, "steps"))
    if is_last:
        return replace(state, ending=Ending.of(config, state.step, "deadline"))
    # A high learning rate makes a model worse before it gets better. So neither the initial student
    # nor the decayed end of an extended run sets the bar.
    recent = [one for one in state.validations if one.step > state.extended_at]
    best = config.evaluate.best
    if best and best.patience and num_without_gain(recent) >= best.patience:
        return replace(state, ending=Ending.of(config, state.step, "plateau"))
    return state


def resumed(config: RunConfig, state: RunState) -> RunState:
    """Reopen the state of an ended run if `config` gives it more steps or time."""
    if state.ending is None:  # The resumed config may end it at once.
        return with_ending(config, state, is_last=False)
    if state.ending.holds_for(config):
        return state
    return replace(state, ending=None, extended_at=state.step)


def num_without_gain(validations: Sequence[Validation]) -> int:
    """Count the validations after the best one."""
    ranked = _ranked(validations)
    return sum(not ranked or one.step > ranked[0].step for one in validations)


def best_steps(config: BestConfig, validations: Sequence[Validation]) -> set[int]:
    """Return the best trained steps by validation loss, and the best one by each single metric."""
    ranked = _ranked([one for one in validations if one.step])
    kept = ranked[: config.keep]
    for name in config.single_metrics if ranked else ():
        values = [one.metrics[name] for one in ranked]
        kept.append(ranked[values.index(min(values))])
    return {one.step for one in kept}


def _ranked(validations: Sequence[Validation]) -> list[Validation]:
    """Sort the validations with a finite loss from best to worst. The earlier step wins a tie."""
    finite = (one for one in validations if one.loss is not None)
    return sorted(finite, key=lambda one: (one.loss, one.step))
