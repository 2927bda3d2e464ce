"""Keeps the models of the best steps in `RUN/best`, and lists them in `result.json`.

A model is written before it is listed, and deleted only once it is not. The best models as of the
latest checkpoint also stay, because a resumed run goes back to them.
"""

from dataclasses import replace

from megadistill.common.utils.atomic import remove_incomplete
from megadistill.common.utils.user_files import rescue
from megadistill.launch.run_result import RunResult
from megadistill.launch.rundir import is_own_step, step_entries, step_of
from megadistill.launch.workflow.on_export import delete
from megadistill.trainer.export import export
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.state import RunState
from megadistill.trainer.validation import best_steps


def keep_best(parts: TrainerParts, state: RunState) -> None:
    """Export the student if it is among the best, and bring the run's files in line with `state`.

    Must be called on all ranks.
    """
    if not parts.config.may_end_early:
        return
    target = parts.run.best_export(state.step)

    def is_missing() -> bool:
        return state.step in _best_until(parts, state, state.step) and not target.exists()

    if from_first_rank(parts.trainer, is_missing):
        export(parts, target)
    from_first_rank(parts.trainer, lambda: _update_files(parts, state))


def _best_until(parts: TrainerParts, state: RunState, step: int) -> set[int]:
    """Return the best of the steps up to `step` whose weights are on disk or in memory."""
    config = parts.config.evaluate.best
    available = {state.step, *map(step_of, step_entries(parts.run.best))}
    candidates = [one for one in state.validations if one.step <= step and one.step in available]
    return best_steps(config, candidates) if config else set()


def _update_files(parts: TrainerParts, state: RunState) -> None:
    run = parts.run
    needed = _best_until(parts, state, state.step)
    paths = {step: str(run.best_export(step).relative_to(run.path)) for step in needed}
    result = RunResult(
        validations=tuple(replace(one, path=paths.get(one.step)) for one in state.validations),
        ending=state.ending,
        seconds=parts.clock.seconds if parts.config.minutes else 0.0,
    )
    if state.ending is not None:
        result = replace(result, export_step=result.kept[0].step if needed else state.step)
    run.write_result(result)

    saved = max((step for step, _ in run.whole_checkpoints() if step <= state.step), default=0)
    for step in map(step_of, run.checkpoints()):
        if step >= saved:  # A later one is still being written.
            needed |= _best_until(parts, state, step)
    remove_incomplete(run.best)
    for model in filter(is_own_step, step_entries(run.best)):
        if step_of(model) not in needed:
            rescue(model, run.exported_files(model))
            run.forget_export(model)
            delete(model)
