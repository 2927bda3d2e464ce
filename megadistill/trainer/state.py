"""The state of a run between steps, and how it is checkpointed and restored with the weights."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.hashing import weights_fingerprint
from megadistill.config import RunConfig
from megadistill.launch.run_inputs import model_paths
from megadistill.launch.run_result import Ending, Validation
from megadistill.launch.rundir import RunDir, damaged_files, is_whole, step_of, was_completed
from megadistill.models.convert.student_record import StudentRecord
from megadistill.models.resolve import resolve_model
from megadistill.types import Trainer

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunState:
    """The state of a run between two steps, apart from the model and the optimizer."""

    step: int = 0
    """The number of optimizer steps taken, which is also the weight version."""
    cursors: Mapping[str, int] = field(default_factory=dict)
    """The number of prompts drawn so far from each pool."""
    algorithm: Mapping[str, Any] = field(default_factory=dict)
    """The algorithm's JSON state, such as moving averages of its losses."""
    models: Mapping[str, str] = field(default_factory=dict)
    """The fingerprints of the initial student and of each teacher, by dotted config key."""
    scores_fp8: bool = True
    """False once FP8 scores have exceeded their error budget. FP8 models then score in bf16."""
    is_fp8_tested: bool = False
    """Whether FP8 scores have met their budget with a student that differs from every teacher."""
    guard: Mapping[str, Any] = field(default_factory=dict)
    """The JSON state of `Guard`."""
    validations: tuple[Validation, ...] = ()
    """The held-out metrics so far, in a run that may end early."""
    ending: Ending | None = None
    extended_at: int = 0
    """The step at which the run had ended when it was last given more steps or time."""
    measured_lr: float | None = None
    """The peak learning rate of a run with `optimizer.lr: auto`."""

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> RunState:
        """Invert `asdict`."""
        validations = tuple(Validation(**one) for one in values.get("validations", ()))
        ending = Ending(**values["ending"]) if values.get("ending") else None
        return replace(cls(**values), validations=validations, ending=ending)

    def after(
        self,
        step: int,
        cursors: Mapping[str, int],
        algorithm: Mapping[str, Any],
        guard: Mapping[str, Any] | None = None,
    ) -> RunState:
        """Return the state after the zero-based `step`."""
        return replace(
            self,
            step=step + 1,
            cursors=dict(cursors),
            algorithm=dict(algorithm),
            guard=dict(guard or {}),
        )


WriteShare = Callable[[Path], None]
"""Writes one rank's share of the pending rollouts into a checkpoint's directory."""


def save(
    run: RunDir,
    trainer: Trainer,
    state: RunState,
    keep: int,
    *,
    pending: WriteShare | None = None,
    config: RunConfig | None = None,
) -> None:
    """Start writing a checkpoint atomically in the background.

    This blocks only until the previous checkpoint is finished. Old checkpoints are deleted once the
    new one is complete. `pending` writes this rank's share of the rollouts for upcoming steps.
    With the run's `config`, the checkpoint names its initial student, so that it can be converted
    elsewhere.

    Must be called on all ranks.
    """
    trainer.await_save(wait=True)
    if trainer.is_writer:
        directory = run.new_checkpoint(state.step)
        if config is not None:
            StudentRecord.of(config, Path.cwd()).write(directory)
    trainer.barrier()
    if pending is not None:
        pending(run.checkpoint(state.step))
        trainer.barrier()

    def complete(crc32: Mapping[str, str]) -> None:
        run.complete_checkpoint(state.step, crc32)
        run.drop_later_checkpoints(state.step)
        run.drop_old_checkpoints(keep)

    trainer.save(run.checkpoint(state.step), asdict(state), complete)


def restore(run: RunDir, trainer: Trainer, config: RunConfig) -> RunState:
    """Load the latest intact checkpoint, or return the initial state.

    Raises `ValueError` if a teacher or the initial student has changed since the run began.

    Must be called on all ranks.
    """
    directory = _latest_intact_checkpoint(run, trainer)
    models = model_fingerprints(config)
    if directory is None:
        return RunState(models=models)
    state = RunState.from_json(trainer.load(directory))
    changed = [key for key, digest in models.items() if state.models.get(key) != digest]
    if changed:
        raise ValueError(
            f"{', '.join(changed)}: the model files have changed since {directory} was written. "
            "Restore them, or start a new run with a different `name`."
        )
    log.info("resuming after step %d from %s", state.step, directory)
    return state


def model_fingerprints(config: RunConfig) -> dict[str, str]:
    """Return each model's fingerprint by config key. An endpoint has only the model's name."""
    endpoints = {
        f"teachers.{n}": t.endpoint.model for n, t in config.teachers.items() if t.endpoint
    }
    paths = model_paths(config).items()
    return {key: endpoints[key] if key in endpoints else fingerprint(path) for key, path in paths}


def fingerprint(path: str) -> str:
    """Return a short hash of a model's file names, sizes and sampled blocks of content.

    Raises `ValueError` if the model does not exist or has no weights.
    """
    directory = resolve_model(path)
    if not any(directory.glob("*.safetensors")):
        raise ValueError(
            f"{directory}: there are no *.safetensors files. Use a Hugging Face model directory."
        )
    return weights_fingerprint(directory)


def _latest_intact_checkpoint(run: RunDir, trainer: Trainer) -> Path | None:
    """Return the latest intact checkpoint, with a warning for each newer one that is skipped.

    File sizes are checked first, then contents, of which each rank reads a share. Raises
    `ValueError` if every checkpoint that was once complete is damaged, because starting over would
    silently discard the run's progress.
    """
    problems: list[str] = []
    was_lost = False
    every = run.load_config().checkpoint.every
    for directory, is_complete in trainer.broadcast(
        [(path, is_whole(path)) for path in run.checkpoints()]
    ):
        damaged = ["not finished"]
        if is_complete:
            damaged = trainer.join(damaged_files(directory, trainer.rank, trainer.size))
        if not damaged:
            return directory
        problem = f"{directory} is incomplete or damaged"
        log.warning("%s, so it is skipped: %s", problem, ", ".join(damaged))
        # A kill can interrupt only the latest checkpoint, because each one is finished before the
        # next begins. Any other incomplete checkpoint was damaged later.
        steps_since = run.read_progress().step - step_of(directory)
        was_lost |= was_completed(directory) or bool(problems) or steps_since > every
        problems.append(f"{problem}: {', '.join(damaged)}")
    if was_lost and not run.load_config().checkpoint.start_over:
        raise ValueError(
            "\n  ".join(["There is no intact checkpoint to resume from:", *problems])
            + "\n  Restore one of them, or set checkpoint.start_over=true to restart at step 0."
        )
    return None
