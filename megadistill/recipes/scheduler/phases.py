"""Runs an adaptive pipeline on this machine or as Slurm jobs.

    def program() -> Generator[Phase, None, float]:
        yield Phase("Trying learning rates", trials, seconds=300, later_seconds=900, side_by_side=2)
        run = train_with_best_of(trials)    # Every stage of the phase is done here.
        yield Phase("Training", [run], seconds=900, later_seconds=0)
        return final_loss(run)

    Driver(root, "tuning", ["tune", "config.yaml"], cluster=None).run(program())

The program decides each phase from the stored results of the earlier ones. Running it again
therefore repeats its decisions and skips the finished phases, which is how it resumes.

On Slurm, the first unfinished phase submits one job, which runs the rest of the pipeline on its
nodes (`allocation/`). With `cluster.separate_jobs`, each phase is submitted like any other
workflow, and its continuation submits the next one.
"""

import os
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

from megadistill.launch import slurm
from megadistill.launch.runtime.processes import last_lines, say
from megadistill.launch.runtime.stopping import StopRequest
from megadistill.launch.workflow.continuation import Continuation
from megadistill.launch.workflow.driver import WorkflowDriver
from megadistill.launch.workflow.local import LocalStages, stage_log, uses_gpus
from megadistill.launch.workflow.phase_records import NEXT_PHASE, PhaseRecord, PipelineRecord
from megadistill.launch.workflow.records import Stage, write_records
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import caller_shard
from megadistill.launch.workflow.stages import ShardedStage, StageRecord
from megadistill.launch.workflow.status import (
    ProgressPrinter,
    ReadAlarms,
    WorkflowState,
    follow,
    no_alarms,
)
from megadistill.launch.workflow.submit import queued_jobs
from megadistill.recipes.scheduler.allocation.job import (
    ALLOCATION,
    queued_allocation,
    submit_allocation,
)
from megadistill.recipes.scheduler.allocation.spanning import SpanningScheduler

SAVE_S = 10.0
"""The interval at which the working time is stored, and so the most that a kill can lose."""
RESUME = "Run the same command again to resume."


class StageFailedError(ValueError):
    """A stage has failed. One that was canceled, interrupted or lost has not."""


@dataclass(frozen=True, slots=True)
class Phase:
    """Stages that must all be done before the pipeline can decide what follows."""

    title: str
    stages: Sequence[Stage]
    """The stages in dependency order. Their `needs` refer to stages of this phase."""
    seconds: float
    """The estimated duration of this phase."""
    later_seconds: float | None
    """The estimated duration of all later phases together, or None before they are planned."""
    side_by_side: int = 1
    """How many of the stages may run at once on this machine."""
    may_fail: bool = False
    """Whether a failure is raised in the program as `StageFailedError`, so that it can continue.

    The phase's other stages still run. Jobs replay the failure, and a user's rerun tries again.
    """


@dataclass
class Driver(WorkflowDriver):
    """The driver of a pipeline, which also keeps track of its phases and their working time."""

    read_alarms: ReadAlarms = no_alarms
    """Reads the warnings of a training run, which are shown with the progress."""
    _record: PipelineRecord = field(default_factory=PipelineRecord, init=False)
    _finished: int = field(default=0, init=False)
    """The number of phases that the running program has finished or replayed."""
    _allocation_job: str | None = field(default=None, init=False)
    """The job to which this process has left the pipeline."""
    _created: float = field(init=False)

    def __post_init__(self) -> None:
        self._created = time.monotonic()

    @property
    def continuation(self) -> Continuation:
        return replace(super().continuation, name=NEXT_PHASE, is_chained=True)

    @property
    def allocation(self) -> Continuation:
        return replace(super().continuation, name=ALLOCATION)

    @property
    def is_continuing(self) -> bool:
        return self.allocation.is_this_process or super().is_continuing

    @property
    def is_finished(self) -> bool:
        """Whether `run` has seen the program end, in this process or in the job that it awaited."""
        return self._record.is_finished

    def spent_s(self) -> float:
        """Return the working time of the program's phases so far, without queue time and pauses."""
        return sum(phase.spent_s for phase in self._record.phases[: self._finished])

    def run[T](self, program: Generator[Phase, None, T], *, wait: bool = False) -> T | None:
        """Run the program, and return its result, or None if it is left to Slurm jobs.

        With `wait`, this call stays until the jobs of all phases have ended. Call it from the main
        thread, because it handles signals.

        Raises:
            ValueError: A stage failed, or another process is running the pipeline.
            KeyboardInterrupt: The pipeline was interrupted or canceled. It can be resumed.
        """
        self.root = self.root.absolute()
        result = None
        with closing(program):
            may_be_queued = self.cluster is not None and not self.allocation.is_this_process
            self._allocation_job = queued_allocation(self.root) if may_be_queued else None
            if self._allocation_job is None:
                result = self._run_locked(program, wait=wait)
        if self._allocation_job is not None:  # The job needs the lock, so this waits without it.
            self._leave_to_allocation(self._allocation_job, wait=wait)
        return result

    def _run_locked[T](self, program: Generator[Phase, None, T], *, wait: bool) -> T | None:
        with ExitStack() as stack:
            try:
                stack.enter_context(self.driving())
            except ValueError:
                if self.continuation.is_this_process:
                    return None  # This job is not needed, because a user is waiting.
                raise
            record = self._record = PipelineRecord.read(self.root)
            record.command = tuple(self.command)
            record.error = ""
            self._finished = 0
            if not self.is_continuing:  # Keep their jobs, but not their last errors.
                record.next_phase = record.next_phase and replace(record.next_phase, keys=())
                record.allocation = record.allocation and replace(record.allocation, keys=())
                self._forget_failures()
            try:
                return self._advance(program, wait=wait)
            except SystemExit:  # The caller's job will continue.
                job = os.environ.get("SLURM_ARRAY_JOB_ID") or os.environ.get("SLURM_JOB_ID", "")
                record.caller_job = job
                raise
            except Exception as error:
                record.error = str(error) or type(error).__name__
                raise
            finally:
                with suppress(OSError):  # A full disk must not hide the first error.
                    self._save()

    def _advance[T](self, program: Generator[Phase, None, T], *, wait: bool) -> T | None:
        self._save()
        failure = ""
        while True:
            # The first phase includes whatever the caller did before `run`, such as its checks.
            begun = time.monotonic() if self._finished else self._created
            try:
                phase = program.throw(StageFailedError(failure)) if failure else next(program)
            except StopIteration as end:
                del self._record.phases[self._finished :]
                self._record.reached = self._finished
                self._record.is_finished = True
                result: T = end.value
                return result
            record = self._enter(phase, deciding_s=time.monotonic() - begun)
            is_done = all(stage.is_done for stage in phase.stages)
            if is_done or not phase.may_fail:
                record.failure = ""
            if is_done or record.failure:
                record.is_done = True
                say(record.heading(self._finished + 1))
            elif not self._attempt(phase, record, wait=wait):
                return None
            failure = record.failure
            record.count_jobs()
            record.is_done = True
            self._finished += 1
            self._record.reached = max(self._record.reached, self._finished)
            self._record.write(self.root, sync=False)

    def _enter(self, phase: Phase, deciding_s: float) -> PhaseRecord:
        """Return the phase's record. A new one starts with the time it took to decide on it."""
        phases = self._record.phases
        index = self._finished
        if index == len(phases) or phases[index].title != phase.title:
            phases[index:] = [PhaseRecord(title=phase.title, spent_s=deciding_s)]
            self._record.reached = index
        record = phases[index]
        record.stages = tuple(stage.record for stage in phase.stages)
        record.seconds = phase.seconds
        record.later_seconds = phase.later_seconds
        # Retry failed rows only while no later decision has been based on them.
        is_latest = index + 1 >= self._record.reached and not self._record.is_finished
        if is_latest and not self.is_continuing:
            for stage in phase.stages:
                if isinstance(stage, ShardedStage):
                    stage.reopen()
        return record

    def _forget_failures(self) -> None:
        """Let failed phases run again, unless the jobs of a later phase are still queued."""
        phases = self._record.phases
        if failed := [phase for phase in phases if phase.failure]:
            submitted = [stage for phase in phases if phase.jobs for stage in phase.stages]
            if self.cluster is None or not queued_jobs(submitted):
                for phase in failed:
                    phase.failure = ""

    def _attempt(self, phase: Phase, record: PhaseRecord, *, wait: bool) -> bool:
        """Work on a phase, and return whether it has ended. An allowed failure is recorded."""
        try:
            return self._work(phase, record, wait=wait)
        except StageFailedError as error:
            if not phase.may_fail:
                raise ValueError(f"{error}\n{RESUME}") from None
            self._check_cancelled()
            record.failure = str(error)
            say(f"{error}\nThe work continues without it.")
            return True

    def _work(self, phase: Phase, record: PhaseRecord, *, wait: bool) -> bool:
        """Run or submit an unfinished phase, and return whether it is done."""
        self._check_cancelled()
        if self._record.reached != self._finished + 1:
            record.count_jobs()  # They are from before an earlier phase was redone.
        record.is_done = False
        self._record.reached = self._finished + 1
        self._record.is_finished = False
        self._save()
        say(record.heading(self._finished + 1))
        if self.cluster is None or self.allocation.is_this_process:
            self._run_without_jobs(phase, record)
        elif not (self.cluster.separate_jobs or self._has_separate_jobs(record)):
            self._submit_allocation(record)
            return False
        elif job := self.run_as_jobs(phase.stages, wait=wait):
            say(f"{self.hint(NEXT_PHASE, job)} --watch")
            return False
        self._printer.warn(record.stages)
        self._check(phase.stages)
        return True

    def _run_without_jobs(self, phase: Phase, record: PhaseRecord) -> None:
        record.count_jobs()
        begun = time.monotonic() - record.spent_s
        saved = time.monotonic()

        def poll(stop: StopRequest) -> None:
            nonlocal saved
            record.spent_s = time.monotonic() - begun
            if time.monotonic() - saved > SAVE_S:
                saved = time.monotonic()
                self._record.write(self.root, sync=False)
            self._stop_if_cancelled(stop)
            self._show_progress(is_queued=False)

        try:
            failed = self._runner(phase).run(poll)
        finally:
            record.spent_s = time.monotonic() - begun
        self._printer.warn(record.stages)
        self._check(failed, has_logs=True)

    def _runner(self, phase: Phase) -> LocalStages:
        """Return the runner of a phase, which starts no stage after a fatal failure."""
        runner = LocalStages.of_phase(phase.stages, phase.side_by_side)
        if phase.may_fail:
            runner.after = lambda _: True
        if self.cluster is not None:
            runner.execute = self._scheduler.execute
            stages = runner.stages
            if any(map(uses_gpus, stages)) and not any(isinstance(one, Gang) for one in stages):
                runner.side_by_side = len(stages)  # The scheduler divides the GPUs.
        return runner

    @cached_property
    def _scheduler(self) -> SpanningScheduler:
        shard = caller_shard()
        assert shard is not None
        return SpanningScheduler.of_this_job(shard.path, self.allocation.cluster.gpus_per_node)

    @cached_property
    def _printer(self) -> ProgressPrinter:
        return ProgressPrinter(self.read_alarms)

    def _has_separate_jobs(self, record: PhaseRecord) -> bool:
        """Return whether the phase must end as it began, such as in jobs that are queued."""
        return self._submissions() > 0 or bool(queued_jobs(record.stages))

    def _submit_allocation(self, record: PhaseRecord) -> None:
        # Only a user's rerun resubmits, so that neither a failure nor a scancel is repeated.
        if (ended := self._record.allocation) and ended.keys:
            raise ValueError(self._describe_end([ended.state({}).detail]))

        def store(stage: StageRecord) -> None:
            self._record.allocation = stage
            self._save()

        record.count_jobs()
        self._allocation_job = submit_allocation(self.allocation, store)

    def _leave_to_allocation(self, job: str, *, wait: bool) -> None:
        """Wait for the pipeline's job if the user or a campaign needs its result."""
        say(f"{self.hint(ALLOCATION, job)} --watch")
        if self.continuation.is_this_process or not (wait or caller_shard()):
            return
        if not wait:
            self._requeue_caller([job])
        try:
            state = follow(
                lambda: WorkflowState.of(self.root, slurm.SQUEUE_PATIENCE_S), self._printer
            )
            waiting = slurm.QueueWait()
            # A rerun would take the last job for one with work to do.
            while slurm.live_jobs().keys() & self.allocation.stage().record.jobs():
                waiting.pause({})
        except KeyboardInterrupt:
            self._say_how_to_cancel()
            raise
        if not state.is_finished:
            self._check_cancelled()
            raise ValueError(self._describe_end(list(state.errors())))
        self._record = PipelineRecord.read(self.root)

    def _describe_end(self, errors: Sequence[str]) -> str:
        return "\n".join(errors) or (
            f"The pipeline has not finished. The logs of its job are in {self.allocation.folder}. "
            f"{RESUME}"
        )

    def _submissions(self) -> int:
        return int(bool(self._record.entered[-1].jobs) and self.is_continuing)

    def _submit(self, stages: Sequence[Stage], submissions: int) -> list[str]:
        jobs = super()._submit(stages, submissions)
        if not submissions:
            self._record.entered[-1].jobs = tuple(jobs)
            self._save()
        return jobs

    def _store_continuation(self, stage: StageRecord) -> None:
        self._record.next_phase = stage
        self._save()

    def _show_progress(self, *, is_queued: bool) -> None:
        self._printer.update(self._record, is_queued=is_queued)

    def _check(self, stages: Sequence[Stage], *, has_logs: bool = False) -> None:
        """Raise `ValueError` with the first failure among the stages, unless all are done."""
        states = [(stage, stage.record.state({})) for stage in stages if not stage.is_done]
        if not states:
            return
        stage, state = next((pair for pair in states if pair[1].status == "failed"), states[0])
        if has_logs and isinstance(stage, Gang) and stage_log(stage).exists():
            # Unlike the run's own records, this also has the errors of the preflight checks.
            tail = "\n".join(last_lines(stage_log(stage)))
            problem = f"failed at {state.progress}; the last lines of {stage_log(stage)}:\n{tail}"
        elif state.detail:
            logs = (
                f"\nIts logs are in {stage.run.path / 'logs'}." if isinstance(stage, Gang) else ""
            )
            problem = f"failed: {state.detail}{logs}"
        else:
            jobs = (stage.run.path if isinstance(stage, Gang) else stage.root) / "jobs"
            problem = f"is not done, and its jobs were canceled or lost. Their logs are in {jobs}."
        if has_logs or state.status == "failed":
            raise StageFailedError(f"stage {stage.name} {problem}")
        raise ValueError(f"stage {stage.name} {problem}\n{RESUME}")

    def _save(self) -> None:
        """Store the phases for `status`, and the list of all stages for `cancel`."""
        self._record.write(self.root)
        write_records(self.root, self._record.stages)
