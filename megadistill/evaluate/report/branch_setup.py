"""Derives a branch's teacher, batch size and held-out metrics from a run's config."""

from megadistill.config import RunConfig
from megadistill.config.distillation import SharesSchedule


def starts_at_teacher(config: RunConfig, name: str) -> bool:
    """Check whether the untrained student is this branch's teacher."""
    branch = config.algorithm.all_branches()[name]
    teacher = config.teachers.get(branch.teacher or "")
    if teacher is None or teacher.has_own_template or branch.teacher_context:
        return False
    return teacher.path == config.student.path


def responses_per_step(config: RunConfig, name: str) -> float:
    """Return the number of responses that a branch samples in one of its first steps."""
    count = float(config.batch.size * config.batch.responses)
    schedule = getattr(config.algorithm, "schedule", None)
    if isinstance(schedule, SharesSchedule):
        count *= schedule.first_shares(list(config.algorithm.all_branches()))[name]
    return count * (1 - config.algorithm.all_branches()[name].fixed_share)


def heldout_kls(config: RunConfig, name: str) -> list[str]:
    """Return the names of the held-out KLs to a branch's teacher, with its own pool's first."""
    branches = config.algorithm.all_branches()
    branch = branches[name]
    # A pool that no branch trains on may be a test set of this branch. Another branch's is not.
    other_pools = {other.pool for other in branches.values()} - {branch.pool}
    pools = {
        metric: (config.evaluate.heldout.get(metric) or config.evaluate.answers[metric]).pool
        for metric, teacher in config.evaluate.teachers.items()
        if teacher == branch.teacher
    }
    metrics = [metric for metric, pool in pools.items() if pool not in other_pools]
    return sorted(metrics, key=lambda metric: (pools[metric] != branch.pool, metric != name))
