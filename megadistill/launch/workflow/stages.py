"""Stages: sets of independent shards that run as Slurm arrays or as local processes.

    class RewriteArguments(ShardArguments):
        part: int
        of: int

    def rewrite(directory: Path, arguments: RewriteArguments) -> None:
        ...                             # Resume from `directory` and write the output there.

    parts = [RewriteArguments(part=i, of=8) for i in range(8)]
    stage = ShardedStage(
        name="rewrite",
        root=Path("runs/refine/stages/rewrite"),
        shards=[Shard(function=rewrite, arguments=part) for part in parts],
        limits=LimitsConfig(concurrency=4),
    )
    stage.run_here()                    # or stage.submit(live_jobs())
    stage.check()                       # Raises ValueError if a shard failed.
    files = [directory / "rows.jsonl" for directory in stage.outputs]

Running or submitting a stage again skips the finished shards. A shard's files say whether it is
done, and squeue says whether its job is alive, so Slurm accounting is not required.
"""

import json
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.node_checks import count_gpus, ran_out_of_memory
from megadistill.launch.placement import placement_of
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import last_error, read_attempts, run_state
from megadistill.launch.runtime.node_context import own_job, requeue
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import DONE, STOPPED, StopRequest, stop_requests
from megadistill.launch.runtime.takeover import take_over
from megadistill.launch.sbatch_options import clear_scratch
from megadistill.launch.site_checks import check_cpu_jobs
from megadistill.launch.site_policy import read_policy
from megadistill.launch.slurm import JOBS, GangExecutor, array_room, batch_executor, submission
from megadistill.launch.workflow.shards import (
    EARLIER,
    FAILED,
    GRACE_S,
    Shard,
    ShardFolder,
    ShardState,
    Upstream,
    Worker,
)
from megadistill.migrations.settings.stored_records import current_jobs

BEGUN = "submitted.json"
"""The file that records the hash under which a stage's run was started."""
MAX_RESTARTS = 20
"""The maximum number of times that an array task requeues itself."""
Status = Literal["done", "running", "queued", "submitted", "failed", "stopped", "not submitted"]


@dataclass(frozen=True, slots=True, kw_only=True)
class StageState:
    """One row of `megadistill status`."""

    name: str
    verb: str = ""
    status: Status
    job: str = ""
    """The Slurm ID of the last job."""
    progress: str = ""
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StageRecord:
    """A stored description of a stage, which is enough to show its state."""

    name: str
    root: Path
    verb: str = ""
    tries: int = 1
    keys: tuple[str, ...] = ()
    """The keys of the shards."""
    run: Path | None = None
    digest: str = ""
    """The hash of the run and of everything that it depends on."""
    steps: int = 0
    needs: tuple[str, ...] = ()

    def shards(self) -> list[ShardState]:
        """Read the state of each shard from its files."""
        folders = [ShardFolder(self.root / "shards" / key) for key in self.keys]
        return [folder.state(self.tries) for folder in folders]

    def jobs(self) -> list[str]:
        """Return the stage's jobs, oldest first. Only a run's own directory lists successors."""
        of_run = read_jobs(self.run) if self.run else {}
        return [*(job for job in read_jobs(self.root) if job not in of_run), *of_run]

    def state(self, live: Mapping[str, str] | None) -> StageState:
        """Return the stage's state, given the jobs in the queue (None if these are unknown)."""
        jobs = self.jobs()
        if self.run is not None:
            status, progress, detail = self._run_progress(RunDir(self.run))
        else:
            status, progress, detail = self._shard_progress()
        return StageState(
            name=self.name,
            verb=self.verb,
            status=status_of(status, jobs, live),
            job=jobs[-1] if jobs else "",
            progress=progress,
            detail=detail,
        )

    def _run_progress(self, run: RunDir) -> tuple[Status, str, str]:
        progress = run.read_progress()
        text = f"step {progress.step} of {progress.steps or self.steps}"
        begun = read_json(self.root / BEGUN)
        if progress.done and begun in (None, {"digest": self.digest}):
            return "done", text, ""
        attempts = read_attempts(run)
        failed = bool(attempts) and attempts[-1].status == "failed"
        status: Status = "failed" if failed else "not submitted"
        if not read_jobs(self.root) and run_state(run)[0] in ("starting", "running", "stopping"):
            status = "running"  # It runs locally, without a job.
        return status, text, last_error(run) or ""

    def _shard_progress(self) -> tuple[Status, str, str]:
        shards = self.shards()
        done = [shard for shard in shards if shard.status == "done"]
        failed = [shard for shard in shards if shard.status == "failed"]
        running = [shard for shard in shards if shard.is_running]
        parts = [f"{len(done)} of {len(shards)}"]
        parts += [f"{len(failed)} failed"] if failed else []
        parts += [f"{len(running)} running"] if running else []
        if running and done:
            rounds_left = (len(shards) - len(done) - len(failed)) / len(running)
            seconds = sum(shard.seconds for shard in done) / len(done) * rounds_left
            parts.append(f"ETA {timedelta(seconds=round(seconds))}")
        status: Status = "failed" if failed else "not submitted"
        if running:
            status = "running"  # This also covers local runs, which have no job.
        if len(done) == len(shards):
            status = "done"
        detail = f"{failed[0].name}: {failed[0].detail}" if failed else ""
        return status, ", ".join(parts), detail


@dataclass(frozen=True, kw_only=True)
class ShardedStage:
    """The shards of one stage, and their directory."""

    name: str
    root: Path
    shards: Sequence[Shard[Any]]
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    needs: Sequence[str] = ()
    """The names of the stages that must finish first."""
    lanes: Sequence[str] = ()
    """The lanes that the stage occupies. Each lane runs one stage at a time."""
    cluster: ClusterConfig = field(default_factory=ClusterConfig)
    """The resources of each job. A shard's own `gpus` takes precedence."""
    job_name: str = "stage"
    verb: str = ""

    @cached_property
    def folders(self) -> dict[str, ShardFolder]:
        """Key -> directory of each distinct shard, in order."""
        return {s.key: ShardFolder(self.root.absolute() / "shards" / s.key) for s in self.shards}

    @property
    def outputs(self) -> list[Path]:
        """The output directory of each shard, in order."""
        return self.upstream(self.shards).outputs

    def upstream(self, shards: Iterable[Shard[Any]]) -> Upstream:
        """Return a reference to some of the stage's shards, for the shards that read them."""
        return Upstream(root=self.root.absolute(), keys=tuple(shard.key for shard in shards))

    def states(self) -> list[ShardState]:
        """Read the state of each shard from its files."""
        return self.record.shards()

    def describe(self) -> str:
        """Return one line per unfinished shard, followed by a total."""
        states = self.states()
        lines = [f"{s.name}: {s.status}. {s.detail}".rstrip() for s in states if s.status != "done"]
        return "\n".join([*lines, f"{len(states) - len(lines)} of {len(states)} shards are done"])

    @property
    def record(self) -> StageRecord:
        return StageRecord(
            name=self.name,
            root=self.root.absolute(),
            verb=self.verb,
            tries=self.limits.tries,
            keys=tuple(self.folders),
            needs=tuple(self.needs),
        )

    @property
    def is_done(self) -> bool:
        return all(folder.done_file.exists() for folder in self.folders.values())

    def check(self) -> None:
        """Raise `ValueError` unless every shard is done."""
        if not self.is_done:
            raise ValueError(self.describe())

    def reopen(self) -> None:
        """Mark the shards that have failed rows as unfinished, so that those rows are retried."""
        for folder in self.folders.values():
            if (folder.output / FAILED).exists():
                folder.done_file.unlink(missing_ok=True)

    def prepare(
        self, *, afresh: bool, apart_from: Collection[str] = ()
    ) -> dict[int | None, list[ShardFolder]]:
        """Create the directories of unfinished shards, and group the runnable ones by GPU count."""
        by_gpus: dict[int | None, list[ShardFolder]] = defaultdict(list)
        if earlier := {f.name for f in self.root.glob("shards/*")} - self.folders.keys():
            write_atomic(self.root / EARLIER, json.dumps(sorted(earlier)), sync=False)
        shards = {shard.key: shard for shard in self.shards}
        for key, folder in self.folders.items():
            if key in apart_from or folder.done_file.exists():
                continue
            folder.create(shards[key], afresh=afresh)
            if folder.has_work(self.limits.tries):
                by_gpus[shards[key].gpus].append(folder)
        return by_gpus

    def run_here(self, stop: StopRequest | None = None, say: Callable[[str], None] = say) -> None:
        """Run the unfinished shards on this machine. Call `check` afterwards.

        A shard that fails `limits.tries` times does not stop the others. `stop` ends the work
        early, and `say` receives the lines of output.
        """
        done = sum(folder.done_file.exists() for folder in self.folders.values())
        say(f"{self.name}: {done} of {len(self.folders)} shards already done")
        for gpus, folders in self.prepare(afresh=True).items():
            slots = self.limits.concurrency
            if gpus:
                slots = max(1, min(slots, count_gpus() // gpus))
            elif gpus == 0:
                slots = min(slots, len(os.sched_getaffinity(0)))
            worker = Worker(
                slots=slots,
                tries=self.limits.tries,
                gpus=gpus or 0,
                grace_s=self.cluster.saving_s,  # The shards of a sweep are training runs.
                stop=stop or StopRequest(),
                say=say,
            )
            worker.work(folders)

    def take_over(self, live: Mapping[str, str]) -> bool:
        """Release the shards of every live job with a failed shard. Return whether there was one.

        Such a job will fail, so no `afterok` dependency can follow it. The next job waits for it
        and then runs whatever is left.
        """
        states = {key: folder.state(self.limits.tries) for key, folder in self.folders.items()}
        failed = {key for key, state in states.items() if state.status == "failed"}
        jobs = read_jobs(self.root)
        failing = [job for job, keys in jobs.items() if job in live and failed.intersection(keys)]
        for job in failing:
            add_job(self.root, job)
        return bool(failing)

    def submit(
        self,
        live: Mapping[str, str],
        after: Sequence[str] = (),
        *,
        how: str = "afterok",
        behind: Sequence[str] = (),
        afresh: bool = True,
    ) -> list[str]:
        """Submit the shards that are neither done nor queued, as one array per GPU count.

        Args:
            live: The jobs in the queue, with their states.
            after: Jobs that must end first.
            how: Slurm's dependency type for `after`.
            behind: Jobs that must end first, successfully or not. The stage's own live jobs are
                always added to these.
            afresh: Whether to retry the shards that have used up their tries.

        Returns:
            The jobs that finish the stage, including those of earlier calls. The list is empty if
            there is nothing left to do.
        """
        if afresh:
            self.take_over(live)
        active = {job: keys for job, keys in read_jobs(self.root).items() if job in live}
        jobs = [job for job, keys in active.items() if self.folders.keys() & set(keys)]
        busy = {key for keys in active.values() for key in keys}
        conditions = [(how, after), ("afterany", dict.fromkeys([*active, *behind]))]
        dependency = ",".join(f"{kind}:{':'.join(ids)}" for kind, ids in conditions if ids)
        for gpus, folders in self.prepare(afresh=afresh, apart_from=busy).items():
            # A shard requests only the GPUs that it uses, not a whole node's.
            resources = {"nodes": 1, "rollout_nodes": 0}
            resources |= {} if gpus is None else {"gpus_per_node": gpus}
            one_node = self.cluster.model_copy(update=resources)
            if not one_node.gpus_per_node:
                warn_if_gpus_are_required(self.name, one_node)
            executor = batch_executor(self.job_name, one_node, self.root.absolute(), dependency)
            jobs.append(submit_array(executor, self, folders))
        return jobs


def warn_if_gpus_are_required(name: str, cluster: ClusterConfig) -> None:
    """Warn before a job without GPUs goes to a QOS that rejects it or leaves it pending forever.

    This is not an error, because a site's submit plugin may move the job elsewhere.
    """
    finding = check_cpu_jobs(read_policy(placement_of(cluster), {}), refusal=None)
    if finding.verdict != "pass":
        say(f"{name}: warning: {finding.found}, but {finding.advice}")


def status_of(found: Status, jobs: Sequence[str], live: Mapping[str, str] | None) -> Status:
    """Combine `found`, the status according to the files, with the state of the stage's jobs."""
    if found in ("done", "running"):
        return found
    if live is None:
        return "submitted" if jobs else found
    if alive := {live[job] for job in jobs if job in live}:
        return "running" if "RUNNING" in alive else "queued"
    return "stopped" if found == "not submitted" and jobs else found


def run_array_task(folders: Sequence[str], tries: int, grace_s: float = GRACE_S) -> int:
    """Run the shards of one array task.

    The task requeues itself on Slurm's time limit warning, or when its shards wait for other jobs.
    """
    shards = [ShardFolder(Path(folder)) for folder in folders]
    restarts = int(os.environ.get("SLURM_RESTART_COUNT", "0"))
    job = os.environ.get("SLURM_JOB_ID", "local")
    with stop_requests() as stop, take_over(shards[0].path, job, restarts, stop, leads=True):
        try:
            Worker(slots=1, tries=tries, may_wait=True, stop=stop, grace_s=grace_s).work(shards)
        finally:
            clear_scratch()
        if stop.reason is not None:
            requeue_and_exit(f"asked to stop ({stop.reason})")
        unfinished = [folder for folder in shards if folder.has_work(tries)]
        if waits := [job for folder in unfinished for job in folder.waits()[0]]:
            requeue_and_exit("waiting for other jobs", behind=waits)
    failed = [folder.path.name for folder in shards if not folder.done_file.exists()]
    if failed:
        raise RuntimeError(f"shards failed {tries} times: {', '.join(failed)}")
    # Slurm would fail the job despite the successful retry, and cancel its dependents.
    if ran_out_of_memory():
        requeue_and_exit("done, but an attempt ran out of memory")
    return DONE


def requeue_and_exit(reason: str, behind: Sequence[str] = ()) -> None:
    """Requeue this task and exit without a result, which submitit would take for completion."""
    problem: str | None = f"it was requeued {MAX_RESTARTS} times"
    if int(os.environ.get("SLURM_RESTART_COUNT", "0")) < MAX_RESTARTS:
        problem = requeue(own_job(os.environ), behind)
    say(f"{reason}; " + (f"not requeued: {problem}" if problem else "requeued"))
    sys.stdout.flush()
    os._exit(STOPPED)


def submit_array(executor: GangExecutor, stage: ShardedStage, folders: list[ShardFolder]) -> str:
    """Submit prepared shards of a stage as an array, and return its job ID."""
    limits = stage.limits
    grace_s = stage.cluster.saving_s
    parameters = executor.parameters
    placement = {key: parameters[key] for key in ("partition", "account") if parameters.get(key)}
    num_tasks = min(len(folders), array_room(parameters.get("qos"), **placement))
    paths = [str(folder.path) for folder in folders]
    shares = [paths[first::num_tasks] for first in range(num_tasks)]
    executor.update_parameters(array_parallelism=limits.concurrency)
    with submission():
        jobs = executor.map_array(
            run_array_task, shares, [limits.tries] * num_tasks, [grace_s] * num_tasks
        )
    job: str = jobs[0].job_id.split("_")[0]
    add_job(stage.root, job, [folder.path.name for folder in folders])
    return job


def read_jobs(root: Path) -> dict[str, list[str]]:
    """Return job ID -> shard keys for the jobs submitted from `root`, oldest first.

    A job that was never recorded, because of a kill or a full disk or because it is a successor,
    is assumed to run all shards.
    """
    jobs: dict[str, list[str]] = current_jobs(read_json(root / JOBS) or {})["shards"]
    files = (root / "jobs").glob("*/*_submitted.pkl")
    submitted = {file.name.partition("_")[0] for file in files}
    if unrecorded := submitted - jobs.keys():
        keys = [path.name for path in root.glob("shards/*")]
        jobs |= dict.fromkeys(sorted(unrecorded, key=int), keys)
    return jobs


def add_job(root: Path, job: str, keys: Sequence[str] = ()) -> None:
    """Record a job that was submitted from `root`, with the keys of its shards."""
    write_atomic(root / JOBS, json.dumps({"shards": {**read_jobs(root), job: list(keys)}}))
