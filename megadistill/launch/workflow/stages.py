"""A stage: many independent shards at once, as Slurm arrays or as processes of this machine.

    class RewriteArguments(ShardArguments):
        part: int
        of: int

    def rewrite(directory: Path, arguments: RewriteArguments) -> None:
        ...                             # goes on from what it finds in `directory`, writes there

    stage = ShardedStage(
        name="rewrite",
        root=Path("runs/refine/stages/rewrite"),
        shards=[Shard(function=rewrite, arguments=RewriteArguments(part=i, of=8)) for i in range(8)],
        limits=LimitsConfig(concurrency=4),
    )
    stage.run_here()                    # or stage.submit(live_jobs())
    stage.check()                       # ValueError naming the failed shards and their last lines
    files = [directory / "rows.jsonl" for directory in stage.outputs]

Run or submitted again it does only what is not done. Whether a shard is done is judged by its own
files, whether its job lives by squeue; accounting is not needed.
"""

import json
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.node_checks import count_gpus, ran_out_of_memory
from megadistill.launch.placement import placement_of
from megadistill.launch.runtime.attempts import last_error, read_attempts, run_state
from megadistill.launch.runtime.node_context import own_job, requeue
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import DONE, STOPPED, stop_requests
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
from megadistill.rundir import RunDir
from megadistill.support.atomic import write_atomic
from megadistill.support.json_files import read_json

BEGUN = "submitted.json"
"""Says for what a stage's run was begun."""
MOST_RESTARTS = 20
"""Requeues of one task after which it gives up."""
Status = Literal["done", "running", "queued", "submitted", "failed", "stopped", "not submitted"]


@dataclass(frozen=True, slots=True, kw_only=True)
class StageState:
    """A line of `megadistill campaign status`."""

    name: str
    verb: str = ""
    status: Status
    job: str = ""
    """Slurm's number of the last job."""
    progress: str = ""
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StageRecord:
    """What a stage consists of, for those who only look at it: shards, or one run."""

    name: str
    root: Path
    verb: str = ""
    tries: int = 1
    keys: tuple[str, ...] = ()
    """Of the shards."""
    run: Path | None = None
    digest: str = ""
    """Identifies the run and all that it depends on."""
    steps: int = 0

    def shards(self) -> list[ShardState]:
        """How the shards stand, by their files."""
        folders = [ShardFolder(self.root / "shards" / key) for key in self.keys]
        return [folder.state(self.tries) for folder in folders]

    def state(self, live: Mapping[str, str] | None) -> StageState:
        """Its line of the table, by its files and the jobs in the queue; None: nobody knows."""
        jobs = list(read_jobs(self.root))
        if self.run is not None:
            status, progress, detail = self._of_run(RunDir(self.run))
        else:
            status, progress, detail = self._of_shards()
        return StageState(
            name=self.name,
            verb=self.verb,
            status=status_of(status, jobs, live),
            job=jobs[-1] if jobs else "",
            progress=progress,
            detail=detail,
        )

    def _of_run(self, run: RunDir) -> tuple[Status, str, str]:
        progress = run.read_progress()
        done = f"step {progress.step} of {self.steps}"
        begun = read_json(self.root / BEGUN)
        if progress.done and begun in (None, {"digest": self.digest}):
            return "done", done, ""
        attempts = read_attempts(run)
        failed = bool(attempts) and attempts[-1].status == "failed"
        status: Status = "failed" if failed else "not submitted"
        if not read_jobs(self.root) and run_state(run)[0] in ("starting", "running", "stopping"):
            status = "running"  # here, without a job
        return status, done, last_error(run) or ""

    def _of_shards(self) -> tuple[Status, str, str]:
        shards = self.shards()
        done = [shard for shard in shards if shard.status == "done"]
        failed = [shard for shard in shards if shard.status == "failed"]
        running = [shard for shard in shards if shard.is_running]
        parts = [f"{len(done)} of {len(shards)}"]
        parts += [f"{len(failed)} failed"] if failed else []
        parts += [f"{len(running)} running"] if running else []
        if running and done:
            left = (len(shards) - len(done) - len(failed)) / len(running)
            seconds = sum(shard.seconds for shard in done) / len(done) * left
            parts.append(f"ETA {timedelta(seconds=round(seconds))}")
        status: Status = "failed" if failed else "not submitted"
        if running:
            status = "running"  # also here, without a job
        if len(done) == len(shards):
            status = "done"
        detail = f"{failed[0].name}: {failed[0].detail}" if failed else ""
        return status, ", ".join(parts), detail


@dataclass(frozen=True, kw_only=True)
class ShardedStage:
    """The shards of one stage and the directory in which they lie."""

    name: str
    root: Path
    shards: Sequence[Shard[Any]]
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    needs: Sequence[str] = ()
    """Names of the stages that must be done before."""
    lanes: Sequence[str] = ()
    """In each of which one stage runs at a time."""
    cluster: ClusterConfig = field(default_factory=ClusterConfig)
    """What a job of its shards asks for, but for GPUs, where a shard says how many it uses."""
    job_name: str = "stage"
    verb: str = ""

    @cached_property
    def folders(self) -> dict[str, ShardFolder]:
        """Key -> directory of each shard, in order; the same work twice is one."""
        return {s.key: ShardFolder(self.root.absolute() / "shards" / s.key) for s in self.shards}

    @property
    def outputs(self) -> list[Path]:
        """Where each shard's output lies, in the order of the shards."""
        return self.upstream(self.shards).outputs

    def upstream(self, shards: Iterable[Shard[Any]]) -> Upstream:
        """Some of its shards, for those that read them."""
        return Upstream(root=self.root.absolute(), keys=tuple(shard.key for shard in shards))

    def states(self) -> list[ShardState]:
        """How the shards stand, by their files."""
        return self.record.shards()

    def describe(self) -> str:
        """One line a shard that is not done, and a total."""
        states = self.states()
        left = [f"{s.name}: {s.status}. {s.detail}".rstrip() for s in states if s.status != "done"]
        return "\n".join([*left, f"{len(states) - len(left)} of {len(states)} shards are done"])

    @property
    def record(self) -> StageRecord:
        return StageRecord(
            name=self.name,
            root=self.root.absolute(),
            verb=self.verb,
            tries=self.limits.tries,
            keys=tuple(self.folders),
        )

    @property
    def is_done(self) -> bool:
        return all(folder.done_file.exists() for folder in self.folders.values())

    def check(self) -> None:
        """Raise `ValueError` unless every shard is done."""
        if not self.is_done:
            raise ValueError(self.describe())

    def reopen(self) -> None:
        """Have the shards run again of which some part has failed, for that part."""
        for folder in self.folders.values():
            if (folder.output / FAILED).exists():
                folder.done_file.unlink(missing_ok=True)

    def prepare(
        self, *, afresh: bool, apart_from: Collection[str] = ()
    ) -> dict[int | None, list[ShardFolder]]:
        """Make the directories of what is not done, and return those with work, by GPUs of a shard."""
        found: dict[int | None, list[ShardFolder]] = defaultdict(list)
        if earlier := {f.name for f in self.root.glob("shards/*")} - self.folders.keys():
            write_atomic(self.root / EARLIER, json.dumps(sorted(earlier)), sync=False)
        shards = {shard.key: shard for shard in self.shards}
        for key, folder in self.folders.items():
            if key in apart_from or folder.done_file.exists():
                continue
            folder.create(shards[key], afresh=afresh)
            if folder.has_work(self.limits.tries):
                found[shards[key].gpus].append(folder)
        return found

    def run_here(self) -> None:
        """Run what is not done on this machine, until nothing more can be done; see `check`.

        A shard that fails `limits.tries` times does not keep the others from running.
        """
        done = sum(folder.done_file.exists() for folder in self.folders.values())
        say(f"{self.name}: {done} of {len(self.folders)} shards done before")
        for gpus, folders in self.prepare(afresh=True).items():
            slots, tries = self.limits.concurrency, self.limits.tries
            if gpus:
                slots = max(1, min(slots, count_gpus() // gpus))
            grace_s = self.cluster.saving_s  # a sweep's shards are runs
            Worker(slots=slots, tries=tries, gpus=gpus or 0, grace_s=grace_s).work(folders)

    def take_over(self, live: Mapping[str, str]) -> bool:
        """Leave no shard to a job of which one has failed; whether there is such a job.

        It ends badly, so that nothing could follow it. The next comes after it and does all that is left.
        """
        states = {key: folder.state(self.limits.tries) for key, folder in self.folders.items()}
        failed = {key for key, state in states.items() if state.status == "failed"}
        found = [j for j, keys in read_jobs(self.root).items() if j in live and failed & {*keys}]
        for job in found:
            add_job(self.root, job)
        return bool(found)

    def submit(
        self,
        live: Mapping[str, str],
        after: Sequence[str] = (),
        *,
        how: str = "afterok",
        behind: Sequence[str] = (),
        afresh: bool = True,
    ) -> list[str]:
        """Submit what is neither done nor under way in `live` jobs, as an array for each need of GPUs.

        Returns the jobs after which the stage has ended, those of earlier calls among them; empty:
        nothing is left to do. `after` are jobs that must end first, `how` in Slurm's words; so must,
        however, those `behind` and those under way in this directory. Not `afresh`, shards whose tries
        have failed are left alone.
        """
        if afresh:
            self.take_over(live)
        under_way = {job: keys for job, keys in read_jobs(self.root).items() if job in live}
        jobs = [job for job, keys in under_way.items() if self.folders.keys() & set(keys)]
        busy = {key for keys in under_way.values() for key in keys}
        conditions = [(how, after), ("afterany", dict.fromkeys([*under_way, *behind]))]
        dependency = ",".join(f"{kind}:{':'.join(some)}" for kind, some in conditions if some)
        for gpus, folders in self.prepare(afresh=afresh, apart_from=busy).items():
            # A shard asks for the GPUs it uses, not for all of a node.
            asked = {"nodes": 1, "rollout_nodes": 0}
            asked |= {} if gpus is None else {"gpus_per_node": gpus}
            one_node = self.cluster.model_copy(update=asked)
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
    """What to say of something of which its files say this, and for which these jobs were submitted."""
    if found in ("done", "running"):
        return found
    if live is None:
        return "submitted" if jobs else found
    if alive := {live[job] for job in jobs if job in live}:
        return "running" if "RUNNING" in alive else "queued"
    return "stopped" if found == "not submitted" and jobs else found


def work_off(folders: Sequence[ShardFolder], tries: int, grace_s: float = GRACE_S) -> int:
    """A task of the array: work its shards off.

    On Slurm's warning, or when shards wait for other jobs, it is requeued and goes on later.
    """
    with stop_requests() as stop:
        try:
            Worker(slots=1, tries=tries, may_wait=True, stop=stop, grace_s=grace_s).work(folders)
        finally:
            clear_scratch()
        if stop.reason is not None:
            leave_to_resume(f"asked to stop ({stop.reason})")
        left = [folder for folder in folders if folder.has_work(tries)]
        if waits := [job for folder in left for job in folder.waits()[0]]:
            leave_to_resume("waits for other jobs", behind=waits)
    failed = [folder.path.name for folder in folders if not folder.done_file.exists()]
    if failed:
        raise RuntimeError(f"shards failed {tries} times: {', '.join(failed)}")
    if ran_out_of_memory():  # Slurm would hold it against what is done, and cancel what comes after
        leave_to_resume("done, but a try ran out of memory")
    return DONE


def leave_to_resume(reason: str, behind: Sequence[str] = ()) -> None:
    """End this task without a result, for which submitit would take it for finished."""
    problem: str | None = f"it was requeued {MOST_RESTARTS} times"
    if int(os.environ.get("SLURM_RESTART_COUNT", "0")) < MOST_RESTARTS:
        problem = requeue(own_job(os.environ), behind)
    say(f"{reason}; " + (f"not requeued: {problem}" if problem else "requeued"))
    sys.stdout.flush()
    os._exit(STOPPED)


def submit_array(executor: GangExecutor, stage: ShardedStage, folders: list[ShardFolder]) -> str:
    """Submit some of a stage's shards, prepared before, and return the job's number."""
    limits, grace_s = stage.limits, stage.cluster.saving_s
    parameters = executor.parameters
    where = {key: parameters[key] for key in ("partition", "account") if parameters.get(key)}
    num_tasks = min(len(folders), array_room(parameters.get("qos"), **where))
    shares = [folders[first::num_tasks] for first in range(num_tasks)]
    executor.update_parameters(array_parallelism=limits.concurrency)
    with submission():
        jobs = executor.map_array(
            work_off, shares, [limits.tries] * num_tasks, [grace_s] * num_tasks
        )
    job: str = jobs[0].job_id.split("_")[0]
    add_job(stage.root, job, [folder.path.name for folder in folders])
    return job


def read_jobs(root: Path) -> dict[str, list[str]]:
    """Slurm's numbers of the jobs submitted for what lies in `root`, oldest first, and their shards.

    One whose submission was killed, or found the disk full, before it was noted may work on any.
    """
    values = read_json(root / JOBS) or {}
    jobs: dict[str, list[str]] = values.get("shards", {})  # 0.1 had no such table
    files = (root / "jobs").glob("*/*_submitted.pkl")
    if left := {file.name.partition("_")[0] for file in files} - jobs.keys():
        keys = [path.name for path in root.glob("shards/*")]
        jobs |= dict.fromkeys(sorted(left, key=int), keys)
    return jobs


def add_job(root: Path, job: str, keys: Sequence[str] = ()) -> None:
    """Note a job that was submitted for what lies in `root`, and the shards it works on."""
    write_atomic(root / JOBS, json.dumps({"shards": {**read_jobs(root), job: list(keys)}}))
