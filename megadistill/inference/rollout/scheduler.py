"""The scheduling policy: which steps are sampled, when a step is complete, and when weights go out.

`Scheduler` has no clock, threads or I/O, so that a simulation can drive it as `Sampler` does.
`dispatch.Dispatcher` decides which engine samples each job.

Step t trains the weights of version t. With both `tail: carry` and `max_staleness: n`, the
prompts of step t are admitted once the engines have version t - n. A response joins step t or one
of the next `carry.max_carries` steps of its branch, which bounds its age (`max_age`).

Rewards compare the responses to one prompt, so those form a group that joins a step as a whole.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from megadistill.config.rollout import RolloutConfig

BranchesAt = Callable[[int], Collection[str]]
"""Returns the branches that a step is expected to sample."""


@dataclass(slots=True, eq=False, kw_only=True)
class Job:
    """One response that has been admitted and not yet trained on."""

    step: int
    """The step that drew its prompt."""
    index: int
    """The prompt's position in that step."""
    pool: str
    branch: str
    """The branch that drew its prompt. It can only join a step that samples this branch."""
    carries: int = 0
    """Number of steps that it could have joined, but was not finished for."""
    is_finished: bool = False
    group: list[Job] = field(default_factory=list, repr=False)
    """The jobs that must join the same step, including this one. It is empty for a lone job."""

    @property
    def is_ready(self) -> bool:
        """Whether it can be trained on, because its whole group is finished."""
        return self.is_finished and all(job.is_finished for job in self.group)


@dataclass(slots=True)
class StepJobs:
    """The jobs that can join one step."""

    size: int
    """Number of prompts that the step drew."""
    jobs: dict[int, Job] = field(default_factory=dict)
    """The step's own jobs by index, followed by the carried ones."""
    num_finished: int = 0
    """Number of its jobs that are ready."""
    required: set[Job] = field(default_factory=set)
    """Unfinished jobs that may not be carried any further."""
    has_carried: bool = False
    """Whether the jobs that were carried over from earlier steps have been added."""


class Scheduler:
    """The state of all admitted jobs. Steps must be admitted and closed in order."""

    def __init__(
        self,
        config: RolloutConfig,
        num_steps: int,
        branches_at: BranchesAt,
        group_sizes: Mapping[str, int] | None = None,
    ) -> None:
        """Create a scheduler.

        `group_sizes` is the number of consecutive jobs in a group, for the pools that have groups.
        """
        self.continuous = config.is_continuous
        """Whether sequences stay in flight across steps and weight syncs."""
        self.carried: list[Job] = []
        """The jobs that wait for the next step of their branch."""
        self._config = config
        self._branches_at = branches_at
        self._carry = config.carry if config.tail == "carry" else None
        self._num_steps = num_steps
        # If no job is ever carried, groups stay whole anyway, and their jobs can be scored at once.
        self._group_sizes = (group_sizes or {}) if self._carry else {}
        self._batches: dict[int, StepJobs] = {}
        self._batch_of: dict[Job, StepJobs] = {}

    def steps_ahead(self, step: int) -> range:
        """Return the later steps that may be sampled once `step` has begun."""
        depth = self._config.max_staleness
        if not self.syncs_after(step):
            depth = 0
        return range(step + 1, min(step + depth + 1, self._num_steps))

    def admissions(self, step: int) -> list[list[int]]:
        """Return the steps to admit when `step` begins, in groups that are sampled together."""
        groups = [[step], self.steps_ahead(step)]
        new = [[later for later in group if not self.is_admitted(later)] for group in groups]
        return [group for group in new if group]

    def syncs_after(self, steps_taken: int) -> bool:
        """Return whether the engines get new weights after this many steps."""
        return steps_taken % self._config.sync_every == 0

    def is_admitted(self, step: int) -> bool:
        """Return whether `step` has been admitted and not closed."""
        return step in self._batches

    def admit(self, step: int, prompts: Sequence[tuple[str, str]]) -> list[Job]:
        """Create the jobs of `step`, given the pool and the branch of each of its prompts."""
        jobs = [
            Job(step=step, index=index, pool=pool, branch=branch)
            for index, (pool, branch) in enumerate(prompts)
        ]
        self.restore(step, jobs)
        return jobs

    def restore(self, step: int, jobs: Iterable[Job]) -> None:
        """Add the jobs of a checkpoint from which the run resumes at `step`."""
        jobs = sorted(jobs, key=lambda job: (job.step, job.index))
        groups: dict[tuple[int, int], list[Job]] = {}
        for job in jobs:
            if size := self._group_sizes.get(job.pool):
                job.group = groups.setdefault((job.step, job.index // size), [])
                job.group.append(job)
        for job in jobs:
            if job.step < step:
                self.carried.append(job)
            else:
                batch = self._batches.setdefault(job.step, StepJobs(size=0))
                batch.size += 1
                self._add(batch, job.index, job)

    def jobs(self) -> list[Job]:
        """Return every job that has not been trained on."""
        return [*self._batch_of, *self.carried]

    def finish(self, job: Job) -> list[Job]:
        """Record that an engine has finished `job`, and return the jobs that this makes ready."""
        job.is_finished = True
        ready = (job.group or [job]) if job.is_ready else []
        if (batch := self._batch_of.get(job)) is not None:
            batch.num_finished += len(ready)
            batch.required.discard(job)
        return ready

    def members(self, step: int) -> dict[int, Job]:
        """Return the jobs that can join `step`, by their position in its batch.

        If jobs can be carried, this and the methods below need all earlier steps to be closed.
        """
        return self._open(step).jobs

    def finished(self, step: int) -> dict[int, Job]:
        """Return the `members` that are finished, along with their groups."""
        return {index: job for index, job in self.members(step).items() if job.is_ready}

    def unfinished(self, step: int) -> dict[int, Job]:
        """Return the `members` that are not finished."""
        return {index: job for index, job in self.members(step).items() if not job.is_finished}

    def required(self, step: int) -> Collection[Job]:
        """Return the unfinished jobs that `step` must wait for, however many others finish."""
        return self._open(step).required

    def review(self, step: int) -> None:
        """Decide which jobs `step` requires. Repeat this if the schedule may have changed."""
        if self._carry is None:
            return
        batch = self._open(step)
        unfinished = [job for job in batch.jobs.values() if not job.is_finished]
        # `tail: carry` alone never waits at the end of a run, and leaves the last responses unused.
        ending = self._without_later_step(step, set(unfinished)) if self.continuous else ()
        batch.required = {
            job for job in unfinished if job.carries >= self._carry.max_carries or job in ending
        }

    def num_missing(self, step: int) -> int:
        """Return how many more of its `members` must finish before `step` can be complete."""
        batch = self._open(step)
        fraction = self._carry.after if self._carry else 1
        return max(math.ceil(fraction * len(batch.jobs)) - batch.num_finished, 0)

    def is_complete(self, step: int) -> bool:
        """Return whether enough responses are finished to train `step`."""
        return not self.num_missing(step) and not self.required(step)

    def close(self, step: int) -> dict[int, Job]:
        """Return the jobs that `step` trains on, and carry over the rest of its members."""
        finished = self.finished(step)
        for job in self._batches.pop(step).jobs.values():
            del self._batch_of[job]
            if not job.is_ready:
                job.carries += 1
                self.carried.append(job)
        return finished

    def max_age(self) -> int:
        """Return the largest number of steps between sampling a token and training on it."""
        if self._carry is None or self._carry.after == 1:
            return self._config.max_staleness
        steps_by_branch: dict[str, list[int]] = {}
        for step in range(self._num_steps):
            for branch in self._branches_at(step):
                steps_by_branch.setdefault(branch, []).append(step)
        most = self._carry.max_carries
        ages = (
            min(self._config.max_staleness, step) + steps[min(number + most, len(steps) - 1)] - step
            for steps in steps_by_branch.values()
            for number, step in enumerate(steps)
        )
        return max(ages, default=0)

    def _open(self, step: int) -> StepJobs:
        """Return the batch of `step`, after adding the jobs that its branches carried over."""
        batch = self._batches[step]
        if batch.has_carried or self._carry is None:
            return batch
        batch.has_carried = True
        branches = {job.branch for job in batch.jobs.values()}
        joining = [job for job in self.carried if job.branch in branches]
        self.carried = [job for job in self.carried if job.branch not in branches]
        joining.sort(key=lambda job: (-job.step, job.index))
        for index, job in enumerate(joining, batch.size):
            self._add(batch, index, job)
        self.review(step)
        return batch

    def _without_later_step(self, step: int, jobs: set[Job]) -> set[Job]:
        """Return those of `jobs` that can join no step after `step`."""
        for later in range(step + 1, self._num_steps):
            if not jobs:
                break
            branches = self._branches_at(later)
            jobs = {job for job in jobs if job.branch not in branches}
        return jobs

    def _add(self, batch: StepJobs, index: int, job: Job) -> None:
        batch.jobs[index] = job
        batch.num_finished += job.is_ready
        self._batch_of[job] = batch
