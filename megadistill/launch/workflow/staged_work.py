"""Runs, submits, shows and cancels stages that depend on each other.

Campaigns consist of such stages. So do refinements and evaluations (`StagedWork`), which end with
a result:

    RUN/stages/NAME/        a stage (see `stages.py`)
    RUN/stages/result/      the shard that assembles the result
    RUN/stages.json         the list of stages, for `megadistill status RUN`

A shard's key depends on the keys of the shards that it reads, not on their output, so all stages
can be submitted at once as dependent arrays. A small final job then runs the same command again. It
either writes the result, or resubmits the jobs that have vanished and waits for them without
holding a node. If the command itself runs in a shard, such as a campaign's stage, that shard's job
takes the place of the final job.
"""

import json
import os
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.table import Table

from megadistill.compat import format_1_campaign
from megadistill.compat.formats import check_format
from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.runtime.node_context import complaint_of
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import STOPPED
from megadistill.launch.slurm import (
    PERSON_PATIENCE_S,
    SQUEUE_PATIENCE_S,
    WAIT_POLL_S,
    SlurmSilentError,
    delete_if_rejected,
    live_jobs,
    settled_jobs,
)
from megadistill.launch.workflow.commands import command_shard
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import MAY_WAIT, OUTPUT, Shard, ShardFolder
from megadistill.launch.workflow.stages import ShardedStage, StageRecord, StageState, read_jobs
from megadistill.support.atomic import write_atomic
from megadistill.support.escaping import shell_word
from megadistill.support.json_files import read_as
from megadistill.support.locks import held_lock
from megadistill.support.terminal import plain_text

PLAN = "stages.json"
RESULT = "result"


Stage = ShardedStage | Gang
"""The two kinds of stages, which are submitted, run and shown through the same methods."""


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
    with held_lock(folder / "lock", SQUEUE_PATIENCE_S, lambda: busy):
        yield


def _submit_stages(stages: Sequence[Stage], *, afresh: bool) -> dict[str, list[str]]:
    unfinished = [stage for stage in stages if not stage.is_done]
    try:
        in_job = "SLURM_JOB_ID" in os.environ
        known_jobs = {job for stage in unfinished for job in read_jobs(stage.root)}
        live = (
            settled_jobs(known_jobs, SQUEUE_PATIENCE_S if in_job else PERSON_PATIENCE_S)
            if unfinished
            else {}
        )
    except SlurmSilentError as error:
        names = ", ".join(stage.name for stage in unfinished)
        raise SlurmSilentError(
            f"{len(stages) - len(unfinished)} of {len(stages)} stages are done. Submitting the "
            f"others ({names}) requires Slurm: {error}. To run a campaign or a study on this "
            "machine, pass --local."
        ) from None
    jobs: dict[str, list[str]] = {}
    lanes: dict[str, list[str]] = defaultdict(list)
    for stage in unfinished:
        for lane in stage.lanes:
            lanes[lane] += [job for job in read_jobs(stage.root) if job in live]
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


def run_stages(stages: Sequence[Stage]) -> bool:
    """Run the stages in order on this machine, and return whether all are done."""
    return not [stage for stage, is_done in run_each(stages) if not is_done]


def run_each(stages: Sequence[Stage]) -> Iterator[tuple[Stage, bool]]:
    """Run the stages lazily, yielding each one and whether it is done.

    A failed stage blocks only the stages that need it.
    """
    done: set[str] = set()
    for stage in stages:
        if not stage.is_done:
            if missing := [need for need in stage.needs if need not in done]:
                say(f"{stage.name}: not run, it needs {', '.join(missing)}")
                yield stage, False
                continue
            stage.run_here()
        if stage.is_done:
            done.add(stage.name)
            say(f"{stage.name}: done")
        else:
            say(f"{stage.name}: failed; {stage.describe()}")
        yield stage, stage.name in done


def cancel(folders: Sequence[Path]) -> list[str]:
    """Cancel the queued jobs of the stages in these directories, and return their IDs.

    Dependent jobs are canceled first, so that they do not start when their dependencies end.
    """
    jobs: dict[str, None] = {}
    for folder in reversed(folders):
        jobs |= dict.fromkeys(read_jobs(folder))
        for waits in folder.glob("shards/*/waits.json"):
            jobs |= dict.fromkeys(ShardFolder(waits.parent).waits()[0])
    live = live_jobs(PERSON_PATIENCE_S) if jobs else {}
    queued = [job for job in jobs if job in live]
    if queued and (problem := complaint_of("scancel", *queued)):
        raise ValueError(problem)
    return queued


def cancel_planned(root: Path) -> list[str]:
    """Cancel the Slurm jobs of every stage in a directory, and return their IDs."""
    # A stage's run may also have been submitted on its own, which only its run directory records.
    stages = read_plan(root).stages
    return cancel([path for stage in stages for path in (stage.run, stage.root) if path])


def table(states: Sequence[StageState]) -> Group:
    """Build a table with one row per stage, followed by each stage's last error."""
    rows = Table("stage", "command", "state", "job", "progress", box=None, pad_edge=False)
    for state in states:
        cells = (state.name, state.verb, state.status, state.job, state.progress)
        rows.add_row(*(plain_text(cell) for cell in cells))
    errors = [plain_text(f"{state.name}: {state.detail}") for state in states if state.detail]
    return Group(rows, *errors)


@dataclass(frozen=True, kw_only=True)
class StagedWork:
    """The stages of a refinement or an evaluation, and where they run."""

    name: str
    root: Path
    command: Sequence[str]
    """The `megadistill` command line that resumes the work."""
    limits: LimitsConfig
    cluster: ClusterConfig | None
    """If None, everything runs on this machine."""
    is_new: bool = False
    """Whether this call created the directory."""
    stages: list[ShardedStage] = field(default_factory=list)
    """The stages, in dependency order."""

    def stage(
        self, name: str, shards: Sequence[Shard[Any]], needs: Sequence[str] = ()
    ) -> ShardedStage:
        """Create a stage, and add it to `stages` unless it has no shards."""
        stage = self.made(name, shards, needs)
        if shards:
            self.stages.append(stage)
        return stage

    def made(
        self, name: str, shards: Sequence[Shard[Any]], needs: Sequence[str] = ()
    ) -> ShardedStage:
        return ShardedStage(
            name=name,
            root=self.root / "stages" / name,
            shards=shards,
            limits=self.limits,
            needs=needs,
            cluster=self.cluster or ClusterConfig(),
            job_name=f"{self.name}-{name}",
        )

    def carry_out(self, finish: Callable[[], str], *, wait: bool = False) -> str:
        """Run or submit the unfinished stages, and return the text to print.

        `finish` writes the result and returns its summary, or raises `ValueError` if a stage is not
        done. With `wait`, this call also waits for submitted jobs and then calls `finish`.
        """
        output = os.environ.get(OUTPUT)
        caller_shard = None
        if output and os.environ.get(MAY_WAIT) and not wait:
            caller_shard = ShardFolder(Path(output).parent)
        makes_result = caller_shard is not None and caller_shard in self.result.folders.values()
        write_plan(self.root, [*self.stages, self.result] if makes_result else self.stages)
        rounds = caller_shard.waits()[1] if caller_shard else 0
        if not rounds:
            for stage in self.stages:
                stage.reopen()
        if self.cluster is None:
            run_stages(self.stages)
            return finish()
        while rounds < self.limits.tries and (jobs := self.submit(afresh=not rounds)):
            rounds += 1
            if caller_shard is not None:
                caller_shard.wait_for(jobs)
                sys.exit(STOPPED)
            if not wait and not output:
                return self.submit_result(jobs)
            say(f"waiting for job {', '.join(jobs)}")
            while set(jobs) & live_jobs().keys():
                time.sleep(WAIT_POLL_S)
        return finish()

    def submit(self, *, afresh: bool) -> list[str]:
        """Submit the stages and return their pending jobs, or none if nothing more can be done."""
        if not afresh and any(
            s.status == "failed" for stage in self.stages for s in stage.states()
        ):
            return []
        with delete_if_rejected(self.root, is_new=self.is_new):
            jobs = submit_stages(self.stages, afresh=afresh)
        return [job for stage_jobs in jobs.values() for job in stage_jobs]

    @cached_property
    def result(self) -> ShardedStage:
        """The small job that writes the result by running the same command again."""
        shard = replace(command_shard(self.command, label=RESULT), gpus=0)
        stage = self.made(RESULT, [shard])
        return replace(stage, cluster=stage.cluster.report_job())

    def submit_result(self, jobs: Sequence[str]) -> str:
        """Submit the job that writes the result after these jobs have ended."""
        write_plan(self.root, [*self.stages, self.result])
        (folder,) = self.result.folders.values()
        with submitting(self.result.root.parent):
            folder.done_file.unlink(missing_ok=True)
            *_, job = self.result.submit(live_jobs(), jobs, how="afterany")
            if not folder.waits()[0]:  # Otherwise the job is from an earlier call.
                folder.wait_for(jobs)
        return f"{RESULT}: job {job}\nfollow it with: megadistill status {shell_word(self.root)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StagesRecord:
    """The contents of `stages.json`."""

    directory: Path
    """The working directory of the command."""
    stages: tuple[StageRecord, ...]


def write_plan(root: Path, stages: Sequence[Stage]) -> None:
    """Store the list of stages for `status` and `cancel`."""
    write_records(root, [stage.record for stage in stages])


def write_records(root: Path, records: Sequence[StageRecord]) -> None:
    """Store the list of stages, given their records."""
    plan = StagesRecord(directory=Path.cwd(), stages=tuple(records))
    write_atomic(root / PLAN, json.dumps(asdict(plan), default=str))


def read_plan(root: Path) -> StagesRecord:
    """Read the list of stages. Raises `ValueError` if the directory has none."""
    check_format(root)
    if format_1_campaign.is_format_1(root):
        return StagesRecord(directory=Path.cwd(), stages=format_1_campaign.stage_records(root))
    try:
        plan = read_as(StagesRecord, root / PLAN)
    except ValueError:
        raise ValueError(
            f"{root / PLAN}: damaged, found no stages in it. Rerun the command of the campaign, "
            "refinement or evaluation to rewrite it."
        ) from None
    if plan is None:
        raise ValueError(
            f"{root}: found no {PLAN}, expected the directory of a campaign, a refinement or an "
            "evaluation. If an older version wrote it, rerun its command first."
        )
    return plan


def show(root: Path, console: Console) -> None:
    """Print the state of every stage, even if Slurm does not answer."""
    try:
        console.print(table(read_states(root)))
    except SlurmSilentError as error:
        console.print(table([stage.state(None) for stage in read_plan(root).stages]))
        console.print(plain_text(f"The queue's state is not shown: {error}"), soft_wrap=True)


def read_states(root: Path) -> list[StageState]:
    """Return the state of every stage. Slurm is queried only if a stage was submitted."""
    stages = read_plan(root).stages
    has_jobs = any(read_jobs(stage.root) for stage in stages)
    live = live_jobs(PERSON_PATIENCE_S) if has_jobs else {}
    return [stage.state(live) for stage in stages]
