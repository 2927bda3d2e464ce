"""Submits stages as dependent Slurm jobs, and finds and cancels those jobs."""

import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from megadistill.common.utils.locks import held_lock
from megadistill.launch import slurm
from megadistill.launch.runtime.node_context import complaint_of
from megadistill.launch.runtime.processes import say
from megadistill.launch.slurm import (
    SlurmSilentError,
)
from megadistill.launch.workflow.records import Stage
from megadistill.launch.workflow.shards import ShardFolder
from megadistill.launch.workflow.stages import ShardedStage, StageRecord, read_jobs


def submit_stages(stages: Sequence[Stage], *, afresh: bool = True) -> dict[str, list[str]]:
    """Submit the stages that are neither done nor queued, and return each stage's pending jobs.

    Without `afresh`, this continues an earlier call and keeps its failure counts. Raises
    `SlurmSilentError` if Slurm does not answer, within seconds when run outside a job.
    """
    if all(stage.is_done for stage in stages):
        return {}
    with submitting(stages[0].root.parent):
        return _submit_stages(stages, afresh=afresh)


@contextmanager
def submitting(folder: Path) -> Iterator[None]:
    """Lock the stages in `folder`, so that a concurrent call finds their jobs in the queue."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    busy = f"{folder}: another process is submitting these stages. Wait for it, or stop it."
    with held_lock(folder / "lock", slurm.SQUEUE_PATIENCE_S, lambda: busy):
        yield


def _submit_stages(stages: Sequence[Stage], *, afresh: bool) -> dict[str, list[str]]:
    unfinished = [stage for stage in stages if not stage.is_done]
    try:
        known_jobs = {job for stage in unfinished for job in stage.record.jobs()}
        live = slurm.settled_jobs(known_jobs, _patience_s()) if unfinished else {}
    except SlurmSilentError as error:
        names = ", ".join(stage.name for stage in unfinished)
        raise SlurmSilentError(
            f"{len(stages) - len(unfinished)} of {len(stages)} stages are done. Submitting the "
            f"others ({names}) requires Slurm: {error}. To run a campaign or a study on this "
            "machine, pass --local."
        ) from None
    check_cancelled_jobs(job_folders([stage.record for stage in unfinished]), live)
    jobs: dict[str, list[str]] = {}
    lanes: dict[str, list[str]] = defaultdict(list)
    for stage in unfinished:
        for lane in stage.lanes:
            lanes[lane] += [job for job in stage.record.jobs() if job in live]
    if afresh:
        live = cancel_blocked_jobs(unfinished, live)
    for stage in unfinished:
        after = [job for need in stage.needs for job in jobs.get(need, ())]
        behind = list(dict.fromkeys(job for lane in stage.lanes for job in lanes[lane]))
        if stage_jobs := stage.submit(live, after, behind=behind, afresh=afresh):
            jobs[stage.name] = stage_jobs
            for lane in stage.lanes:
                lanes[lane] += stage_jobs
            say(f"{stage.name}: job {', '.join(stage_jobs)}")
    return jobs


def cancel_blocked_jobs(stages: Sequence[Stage], live: Mapping[str, str]) -> dict[str, str]:
    """Cancel the pending jobs that depend on a job with a failed shard, and return the other jobs.

    That job will fail, and Slurm would then cancel its dependents anyway. Canceling them now lets
    the caller resubmit their work.
    """
    delayed: set[str] = set()
    doomed: list[str] = []
    for stage in stages:
        if delayed & set(stage.needs):
            doomed += [job for job in read_jobs(stage.root) if live.get(job) == "PENDING"]
            delayed.add(stage.name)
        elif isinstance(stage, ShardedStage) and stage.take_over(live):
            delayed.add(stage.name)
    if doomed and (problem := complaint_of("scancel", *doomed)):
        raise ValueError(problem)
    return {job: state for job, state in live.items() if job not in doomed}


def cancel(folders: Sequence[Path]) -> list[str]:
    """Cancel the queued jobs of the stages in these directories, and return their IDs.

    Dependent jobs are canceled first, so that they do not start when their dependencies end.
    """
    jobs: dict[str, None] = {}
    for folder in reversed(folders):
        jobs |= dict.fromkeys(read_jobs(folder))
        for waits in folder.glob("shards/*/waits.json"):
            jobs |= dict.fromkeys(ShardFolder(waits.parent).waits()[0])
    live = slurm.live_jobs(slurm.PERSON_PATIENCE_S) if jobs else {}
    queued = [job for job in jobs if job in live]
    if queued and (problem := complaint_of("scancel", *queued)):
        raise ValueError(problem)
    for folder in folders:
        for job in read_jobs(folder).keys() & queued:
            with suppress(OSError):  # Canceling must also work on a full disk.
                cancellation_file(folder, job).touch(mode=0o600)
    return queued


def cancellation_file(folder: Path, job: str) -> Path:
    """Return the file that marks a job as canceled, which squeue hides while it is COMPLETING."""
    return folder / f"cancelled-{job}"


def check_cancelled_jobs(folders: Sequence[Path], live: Mapping[str, str]) -> None:
    """Raise `ValueError` if a canceled job is still ending, since it would pass for queued work."""
    for job, state in live.items():
        if state == "COMPLETING" and any(cancellation_file(f, job).exists() for f in folders):
            raise ValueError(
                f"Job {job} was canceled, but Slurm is still ending it. Run the command again "
                "once it has left the queue."
            )


def job_folders(stages: Sequence[StageRecord]) -> list[Path]:
    """Return the directories that record the stages' jobs."""
    # A stage's run may also have been submitted on its own, which only its run directory records.
    return [path for stage in stages for path in (stage.run, stage.root) if path]


def queued_jobs(stages: Sequence[StageRecord]) -> list[str]:
    """Return the stages' pending and running jobs. Slurm is queried only if they have had any."""
    folders = job_folders(stages)
    known = {job for folder in folders for job in read_jobs(folder)}
    live = slurm.settled_jobs(known, _patience_s()) if known else {}
    check_cancelled_jobs(folders, live)
    # Read them again, because a job that ended during the query may have submitted a successor.
    jobs = dict.fromkeys(job for folder in folders for job in read_jobs(folder))
    return [job for job in jobs if job in live]


def _patience_s() -> float:
    return slurm.SQUEUE_PATIENCE_S if "SLURM_JOB_ID" in os.environ else slurm.PERSON_PATIENCE_S
