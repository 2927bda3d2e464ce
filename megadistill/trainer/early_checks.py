"""Tries early what a run needs only later: weight sync, sampling, exporting and saving.

A fault of the site then costs minutes instead of the whole run. None of this changes a result.
"""

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np

from megadistill.common.utils.atomic import atomic_directory
from megadistill.config import ConfigError, resolve_path
from megadistill.config.rollout import UNTEMPERED
from megadistill.data.pools import PromptPool
from megadistill.launch.runtime.final_errors import CheckError
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.trainer.deadline import Plan
from megadistill.trainer.export import write_student
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.fp8_check import bf16_scores
from megadistill.trainer.pace import Pace
from megadistill.trainer.parts import TrainerParts, make_room, reclaim_room
from megadistill.trainer.preflight import export_bytes, export_conflict_message
from megadistill.trainer.startup import disagreement_advice, first_batch_limits
from megadistill.trainer.state import RunState
from megadistill.trainer.weight_sync import are_idle, is_last_idle_step, is_sync_due, send_student

FIRST_CHECKPOINT_STEPS = 10
FIRST_CHECKPOINT_S = 120.0
"""A new run saves after this many steps or seconds of training, unless it has already saved."""
TRIAL_PROMPTS = 4
TRIAL_TOKENS = 16
"""The number and the length of the responses with which the engines are tried."""
STANDARD_ERRORS = 3.0
"""The margin by which so few tokens must exceed `checks.max_mean_log_ratio` to stop a run."""
LATER_LAYER = re.compile(r"\.layers\.[1-9]")
"""Matches the tensors that a trial export gathers but does not write."""


class ExtraCheckpoints:
    """The checkpoints beyond `checkpoint.every`: an early first one, and one as a warmup ends.

    Create it just before the attempt's first step.
    """

    def __init__(self, parts: TrainerParts, state: RunState, pace: Pace) -> None:
        self._parts = parts
        self._pace = pace
        self._began_s = parts.clock.seconds
        self._has_saved = state.step > 0

    def added_to(self, plan: Plan) -> Plan:
        """Make a step's plan save if such a checkpoint is due. Must be called on all ranks."""
        is_due = self._is_first_due(plan.step) or is_last_idle_step(self._parts, plan.step)
        saves = plan.saves or (is_due and self._pace.has_time_to_save())
        self._has_saved |= saves
        return replace(plan, saves=saves)

    def _is_first_due(self, steps_taken: int) -> bool:
        if self._has_saved:
            return False
        is_late = self._parts.clock.seconds - self._began_s >= FIRST_CHECKPOINT_S
        return steps_taken >= FIRST_CHECKPOINT_STEPS or self._parts.trainer.broadcast(is_late)


def start_engines(parts: TrainerParts, state: RunState, pools: Mapping[str, PromptPool]) -> None:
    """Give the engines the student, and try whatever the first step will not ask of them.

    Must be called on all ranks.
    """
    config = parts.config
    if config.rollout is None or not config.algorithm.needs_rollouts:
        return
    is_outdated = parts.sampler is not None and parts.sampler.version != state.step
    # Whether a resumed run with `minutes` is still warming up is known only once it has its pace.
    is_idle = state.step == 0 and are_idle(parts, 1)
    # A CPU engine may hold fp32 weights. The trainer's bf16 ones would change its first samples.
    is_exact = config.on_gpu or (config.student.precision or config.precision) == "fp32"
    syncs_late = is_idle or (is_exact and not is_sync_due(parts, state.step + 1))
    if parts.trainer.broadcast(is_outdated) or syncs_late:
        advice = "Setting rollout.weight_sync=files avoids CUDA IPC and NCCL."
        if config.publishes_files:
            advice = f"The trainer writes to {parts.run.weights}, where the engines must read it."
        with _explained("The weight sync at startup failed.", advice):
            send_student(parts, state.step)
    if is_idle or (state.step == 0 and config.rollout.off_policy_settings):
        with _explained("The engines failed in a trial at startup.", "See their logs."):
            _try_sampling(parts, pools)
    reclaim_room(parts)


def _try_sampling(parts: TrainerParts, pools: Mapping[str, PromptPool]) -> None:
    """Sample a few short responses at temperature 1, and compare with the trainer's log-probs."""
    config = parts.config
    assert config.rollout is not None
    branch = next(one for one in config.algorithm.all_branches().values() if one.samples)
    # The dispatcher remembers response lengths by ID, and these are not representative.
    prompts = [replace(one, id="trial") for one in pools[branch.pool].train[:TRIAL_PROMPTS]]
    limit = min(TRIAL_TOKENS, config.rollout.max_tokens)
    sampler = parts.sampler
    make_room(parts)
    seeds = range(len(prompts))
    rollouts = from_first_rank(
        parts.trainer,
        lambda: sampler.generate(prompts, seeds, limit, settings=UNTEMPERED) if sampler else [],
    )
    with bf16_scores(parts.trainer):
        scores = parts.trainer.whole_batch.score("student", [rollout.span for rollout in rollouts])
    sampled = [rollout.sampled_logprobs_R for rollout in rollouts]
    errors = np.abs(np.concatenate(scores) - np.concatenate(sampled))
    margin = STANDARD_ERRORS * errors.std() / np.sqrt(len(errors))
    allowed = first_batch_limits(config)["max_mean_log_ratio"]
    if not errors.mean() - margin <= allowed:  # NaN also fails.
        raise CheckError(
            f"In a trial at startup, the engines' log-probs differ from the trainer's by "
            f"{errors.mean():.4f} on average, but checks.max_mean_log_ratio allows {allowed}. "
            f"{disagreement_advice(config.rollout)}"
        )


@contextmanager
def _explained(failure: str, advice: str) -> Iterator[None]:
    """Add what was being tried to the errors of a block."""
    try:
        yield
    except CheckError:
        raise
    except OSError as error:  # The launcher shows these without a traceback and its notes.
        raise OSError(f"{failure} {error}. {advice}") from error
    except RuntimeError as error:
        error.add_note(f"{failure} {advice}")
        raise


def try_outputs(parts: TrainerParts, state: RunState) -> None:
    """Write to every place that the run will save or export to, and delete the files again.

    One of them gets a real export, except that only the first layer's tensors are written.

    Must be called on all ranks.
    """
    config = parts.config
    run = parts.run
    if state.ending is not None and state.ending.holds_for(config):
        return  # Only the real export is left.
    targets: dict[str, Path] = {}
    if config.checkpoint.export:
        key = "checkpoint.export_dir" if config.checkpoint.export_dir else "runs_dir"
        final = Path(resolve_path(config.checkpoint.export_dir or str(run.export)))
        targets[key] = final
        from_first_rank(parts.trainer, lambda: _check_final_export(parts, key, final))
    if config.evaluate.best:
        targets["evaluate.best"] = run.best_export(0)
    if config.checkpoint.export_every:
        targets["checkpoint.export_every"] = run.step_export(0)
    exports = list(targets.items())
    for key, target in exports[:1]:
        with _trial_beside(parts, key, target) as trial:
            write_student(parts, trial, keeps=lambda name: not LATER_LAYER.search(name))
    for key, target in [*exports[1:], ("checkpoint", run.checkpoint(0))]:
        if parts.trainer.is_writer:
            with _trial_beside(parts, key, target) as trial, atomic_directory(trial) as directory:
                (directory / "trial").write_bytes(b"trial")


def _check_final_export(parts: TrainerParts, key: str, target: Path) -> None:
    """Raise `ConfigError` if something else is at `target`, or if its disk is too full."""
    config = parts.config
    # After a kill just before the end, or a fallback to an earlier checkpoint, it is the run's own.
    if os.path.lexists(target) and not parts.run.has_exported:
        if config.checkpoint.export_dir:
            raise ConfigError(export_conflict_message(str(target)))
        raise ConfigError(
            f"{target} already exists, so the run could not export to it. Move it away. To export "
            "to other storage, set checkpoint.export_dir."
        )
    folder = next(filter(os.path.exists, target.absolute().parents))
    usage = shutil.disk_usage(folder)
    needed = export_bytes(read_spec(resolve_model(config.student.path)), config)
    if usage.total and usage.free < needed:  # Some FUSE file systems report no sizes.
        raise ConfigError(
            f"{key}: {usage.free / 2**30:.1f} GiB are free at {folder}, but the export needs "
            f"{needed / 2**30:.1f} GiB. Free some space or choose another directory."
        )


@contextmanager
def _trial_beside(parts: TrainerParts, key: str, target: Path) -> Iterator[Path]:
    """Yield an unused path beside `target`, and delete what rank 0 writes there."""
    trial = target.with_name(f".{target.name}.{parts.config.name}.trial")

    def delete() -> None:
        if parts.trainer.is_writer:
            shutil.rmtree(trial, ignore_errors=True)

    delete()  # A killed attempt may have left it.
    try:
        yield trial
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{key}: the run will write to {target.parent} later, but a trial at startup failed: "
            f"{error}"
        ) from error
    finally:
        delete()
