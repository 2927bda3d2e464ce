"""A handle on a training run: its status, metrics, samples and export; waiting and cancelling."""

import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Self

from megadistill.commands.api.inputs import ConfigSource, existing_run, load_run
from megadistill.common.metrics import read_metrics
from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.locks import is_locked
from megadistill.config import RunConfig
from megadistill.config.loading import Overrides
from megadistill.evaluate.report.metric_history import History
from megadistill.launch.runtime.attempts import (
    State,
    last_error,
    queue_state,
    read_attempts,
    run_state,
)
from megadistill.launch.runtime.heartbeats import launch_file
from megadistill.launch.runtime.node_context import command_output, complaint_of
from megadistill.launch.slurm import (
    PERSON_PATIENCE_S,
    SQUEUE_PATIENCE_S,
    SlurmSilentError,
    live_jobs,
)
from megadistill.launch.workflow.records import PLAN
from megadistill.launch.workflow.stages import read_jobs
from megadistill.recipes.pipeline.inputs.record import RECORD_FILE

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStatus:
    """The state of a run at one moment."""

    state: State
    """One of "not started", "queued", "starting", "running", "stopping", "stopped", "silent" (no
    recent heartbeat or progress), "failed" and "done"."""
    step: int
    """The number of optimizer steps taken so far."""
    steps: int
    """The total number of optimizer steps."""
    detail: str
    """More about the state, such as why Slurm has not started the job. May be empty."""
    error: str | None
    """The error of the latest failed attempt. None if there is none or the run is done."""
    warnings: tuple[str, ...] = ()
    """Signs that the run is not working, such as a gap that does not close or a degraded domain,
    each with its measurements and advice. A run can be done and still have warnings."""
    heldout_kl: dict[str, float] = field(default_factory=dict, hash=False)
    """The latest KL(teacher || student) of each held-out metric, in nats per token."""
    gap_closed: dict[str, float] = field(default_factory=dict, hash=False)
    """The fraction of the initial gap to its teacher that each recovering branch has closed. It is
    negative if the gap has grown. Without a held-out evaluation, it is a noisy estimate."""

    @property
    def done(self) -> bool:
        """Whether the run has finished all of its steps."""
        return self.state == "done"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cancelled:
    """The result of `Run.cancel`. Both fields are empty if the run was not queued or running."""

    jobs: tuple[str, ...] = ()
    """The IDs of the Slurm jobs that were cancelled."""
    stop_requested: bool = False
    """Whether a run outside Slurm was asked to save a checkpoint and stop."""


class Run:
    """A training run, identified by its directory.

    Every call reads the directory again, so this works for queued, running and finished runs, from
    any machine that sees the directory. A `Run` can be used wherever a path can: `submit(run)`
    resumes it.

    Args:
        path: The run directory, such as "runs/camopd_medical".

    Raises:
        ValueError: The directory does not hold a training run.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        if is_staged(Path(path)):
            raise ValueError(
                f"{os.fspath(path)}: found a campaign, study, evaluation or refinement, expected "
                "the directory of a training run"
            )
        self._run = existing_run(path)

    @classmethod
    def of(cls, config: ConfigSource, overrides: Overrides = ()) -> Self:
        """Open the run that `submit` or `run_here` started with the same arguments."""
        _, run = load_run(config, overrides)
        return cls(run.path)

    def __repr__(self) -> str:
        return f"Run({str(self.path)!r})"

    def __fspath__(self) -> str:
        return str(self.path)

    @property
    def path(self) -> Path:
        """The absolute path of the run directory."""
        return self._run.path

    @property
    def config(self) -> RunConfig:
        """The run's saved config."""
        return self._run.look_at_config()

    @property
    def export_dir(self) -> Path:
        """The directory of the trained student, in Hugging Face format.

        It exists once the run is done, unless `checkpoint.export` is false.
        """
        return self._run.final_export(self.config)

    def status(self) -> RunStatus:
        """Return the current state and progress. Slurm is asked at most every ten seconds."""
        state, detail = run_state(self._run)
        if state in ("stopped", "failed") and (queued := queue_state(self._run)):
            state, detail = "queued", queued  # it was requeued or submitted again
        progress = self._run.read_progress()
        heldout_kl: dict[str, float] = {}
        gap_closed: dict[str, float] = {}
        try:
            history = History(self.config, read_metrics(self._run.metrics_file))
            warnings = [str(alarm) for alarm in history.warnings.alarms if alarm.is_active]
            heldout_kl = {name: kl.latest for name, kl in history.gaps.forward.items()}
            gap_closed = {name: gap.closed for name, gap in history.gaps.current.items()}
        except ValueError as error:  # Damaged metrics must not hide the state.
            warnings = [str(error)]
        return RunStatus(
            state=state,
            step=progress.step,
            steps=progress.steps or self.config.steps,
            detail=detail,
            error=None if state == "done" else last_error(self._run),
            warnings=tuple(warnings),
            heldout_kl=heldout_kl,
            gap_closed=gap_closed,
        )

    def metrics(self) -> pd.DataFrame:
        """Return the metrics logged so far, with a row per step and a column per metric.

        Step 0 holds the measurements made before training. A metric is NaN at the steps that did
        not log it.
        """
        import pandas as pd  # noqa: PLC0415 - slow to import

        rows = read_metrics(self._run.metrics_file)
        return pd.DataFrame(rows) if rows else pd.DataFrame(columns=["step"])

    def samples(
        self,
        step: int | None = None,
        *,
        branch: str | None = None,
        tokens: bool = False,
        tokenizer: str | None = None,
    ) -> pd.DataFrame:
        """Return the prompts, responses and gaps of one step, with a row per response.

        A token's gap is the teacher's log-prob minus the student's, in nats. The columns are:

        - `step`, `position` (in the step's batch), `branch` and `prompt_id`.
        - `prompt` and `response`, as the student saw them, with its chat template's control tokens
          and any environment's replies. `answer` is the prompt's reference answer.
        - `gap`, the mean over the tokens that a teacher scored. It is NaN if there are none.
        - `score` and `selected`: the selection score, and whether the step trained on the response.
        - `fixed`, which is true for a fixed answer that the student did not sample.
        - `length`, in the model's own tokens, and `finish_reason`.
        - `rewards`, a dict by name, and an environment's `episode_reward`.

        Args:
            step: The step, counted from 1. By default it is the latest stored one of `branch`.
            branch: The only branch to return.
            tokens: Whether to add the lists `tokens` and `token_gaps`, with each token's text and
                its gap or None. This is slower.
            tokenizer: A model with the student's tokenizer, if neither the student nor the export
                is on this machine.

        Raises:
            ValueError: The step is not stored, it lacks the branch, or there is no tokenizer.
        """
        import pandas as pd  # noqa: PLC0415 - slow to import

        from megadistill.evaluate.report import responses  # noqa: PLC0415 - imports pyarrow

        step = responses.stored_step(self._run, step, branch)
        decoder = responses.required_decoder(self._run, tokenizer)
        stored = responses.read_responses(self._run, step, branch)
        frame = pd.DataFrame(response.record(decoder, tokens=tokens) for response in stored)
        return frame.astype(dict.fromkeys(("gap", "score", "episode_reward"), float))

    def wait(self, timeout_s: float | None = None, *, poll_s: float = 5.0) -> RunStatus:
        """Wait until the run is done, through time in the queue and requeues.

        Args:
            timeout_s: How long to wait, in seconds. By default there is no limit.
            poll_s: Seconds between two checks.

        Returns:
            The final status.

        Raises:
            RuntimeError: The run is unfinished, and neither running nor queued any longer.
            TimeoutError: The time is up. The run itself continues.
            ValueError: The run has Slurm jobs, but the queue cannot be read.
        """
        deadline = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
        while not self._run.read_progress().done:
            remaining_s = max(deadline - time.monotonic(), 0.0)
            if not (self._has_process() or self._live_jobs(min(remaining_s, SQUEUE_PATIENCE_S))):
                break
            if not remaining_s:
                raise TimeoutError(f"{self.path}: not done after {timeout_s:g} s")
            time.sleep(min(poll_s, remaining_s))
        status = self.status()
        if not status.done:
            cause = f" Latest error: {status.error}" if status.error else ""
            raise RuntimeError(
                f"{self.path}: the run is at step {status.step} of {status.steps} and is neither "
                f"running nor queued. See {self.path / 'logs'}, and start it again.{cause}"
            )
        return status

    def cancel(self) -> Cancelled:
        """Cancel the run, without waiting for it to end. It can be resumed later.

        A Slurm job is cancelled with `scancel`, and saves a checkpoint if Slurm leaves it enough
        time. A run outside Slurm saves after its current step and stops. Jobs that
        `checkpoint.on_export` has submitted are not cancelled.

        Raises:
            ValueError: Slurm did not respond, or did not cancel the job.
        """
        is_done = self._run.read_progress().done
        # Never ask a Slurm job to stop in this way, because it would then requeue itself.
        is_local = not is_done and self._launch_job() is None and self._has_process()
        if is_local:
            self._run.request_stop("cancelled")
        try:
            jobs = [_scancel_id(job) for job in self._live_jobs(PERSON_PATIENCE_S)]
        except SlurmSilentError:
            if not (is_local or is_done):
                raise
            jobs = []  # they date from before the run was moved to this machine
        if jobs and (problem := complaint_of("scancel", *jobs)):
            raise ValueError(problem)
        return Cancelled(jobs=tuple(jobs), stop_requested=is_local)

    def _has_process(self) -> bool:
        """Check whether a process is working on the run."""
        lock = self.path / "control" / "lock"
        if os.access(lock, os.W_OK) and is_locked(lock):
            return True
        # Some file systems have no locks, so fall back on heartbeats. For a Slurm job the queue
        # knows better: the heartbeats of a killed job look alive for two more minutes.
        if self._launch_job() is not None:
            return False
        return run_state(self._run)[0] in ("starting", "running", "stopping")

    def _launch_job(self) -> str | None:
        """Return the Slurm job of the latest attempt, or None if it did not run under Slurm."""
        launch = read_json(launch_file(self._run)) or {}
        job = str(launch.get("launch_id", "")).partition("-")[0]
        return job if job.isdecimal() else None

    def _live_jobs(self, patience_s: float) -> list[str]:
        """Return the run's jobs that are in Slurm's queue."""
        jobs = list(read_jobs(self.path))
        # A job from the user's own sbatch script is known only from its attempt. After the run has
        # finished or failed for good, that job may have moved on to other work.
        job = self._launch_job()
        if job is not None and job not in jobs:
            attempts = read_attempts(self._run)
            if not attempts or attempts[-1].status not in ("done", "failed"):
                jobs.append(job)
        queue = live_jobs(patience_s) if jobs else {}
        return [job for job in jobs if job in queue]


def is_staged(path: Path) -> bool:
    """Check whether a directory holds a campaign, study, evaluation, refinement or recipe."""
    return any((path / name).exists() for name in (PLAN, RECORD_FILE, "campaign.yaml"))


def _scancel_id(job: str) -> str:
    """Return an ID that cancels only this job. One task of an array has the whole array's ID."""
    rows = command_output(["squeue", "--noheader", f"--jobs={job}", "--format=%A %i"]).splitlines()
    tasks = [row.split()[1] for row in rows if row.startswith(f"{job} ") and "_" in row]
    return tasks[0] if tasks else job
