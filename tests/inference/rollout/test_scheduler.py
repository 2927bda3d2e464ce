"""The scheduling policy, driven without engines or a clock."""

import random
from dataclasses import replace
from itertools import chain

import pytest

from megadistill.config.rollout import RolloutConfig
from megadistill.inference.rollout.pool.dispatch import Dispatcher
from megadistill.inference.rollout.scheduler import Scheduler


def camopd(step):
    return {"medical" if step % 4 == 3 else "general"}


def continuous(staleness, most=2, after=0.5, num_steps=20):
    config = RolloutConfig(
        tail="carry", max_staleness=staleness, carry={"after": after, "max_carries": most}
    )
    return Scheduler(config, num_steps, camopd)


def ages_of_run(scheduler, num_steps, choose):
    """Finish only what each step needs, and return the worst-case age of every trained job."""
    admitted_at = {}
    ages = []
    for step in range(num_steps):
        for later in chain(*scheduler.admissions(step)):
            admitted_at |= dict.fromkeys(
                scheduler.admit(later, [(name, name) for name in camopd(later)] * 8), step
            )
        while not scheduler.is_complete(step):
            scheduler.finish(choose(scheduler, step))
        for job in scheduler.close(step).values():
            assert {job.pool} == camopd(step)
            ages.append(step - admitted_at.pop(job))
    assert admitted_at == {}, "every admitted response is trained on exactly once"
    return ages


@pytest.mark.parametrize("seed", range(20))
def test_no_response_is_dropped_or_older_than_the_bound(seed):
    dice = random.Random(seed)
    num_steps = dice.randint(1, 20)
    scheduler = continuous(dice.randint(1, 4), dice.randint(1, 3), dice.uniform(0.1, 1), num_steps)

    def any_job(scheduler, step):
        return dice.choice([job for job in scheduler.jobs() if not job.is_finished])

    assert max(ages_of_run(scheduler, num_steps, any_job)) <= scheduler.max_age()


@pytest.mark.parametrize(("settings", "bound"), [((1, 1), 5), ((2, 2), 10), ((3, 2, 1.0), 3)])
def test_the_bound_is_reached_by_the_slowest_response_of_the_rarest_pool(settings, bound):
    def newest(scheduler, step):
        return next(iter(scheduler.required(step) or scheduler.unfinished(step).values()))

    scheduler = continuous(*settings)
    assert max(ages_of_run(scheduler, 20, newest)) == scheduler.max_age() == bound


def test_the_window_slides_only_if_rollouts_are_carried():
    blocks = Scheduler(RolloutConfig(max_staleness=2), 5, camopd)
    assert [list(blocks.steps_ahead(step)) for step in range(4)] == [[1, 2], [], [3, 4], []]
    sliding = continuous(2, num_steps=5)
    assert [list(sliding.steps_ahead(step)) for step in range(4)] == [[1, 2], [2, 3], [3, 4], [4]]
    assert all(sliding.syncs_after(step) for step in range(5))


def test_the_longest_prompts_of_the_oldest_step_go_to_the_least_loaded_engine():
    dispatcher = Dispatcher(2, room=2)
    dispatcher.add("abcde", [1, 9, 4, 3, 2])
    dispatcher.add("z", [100])
    assert dispatcher.assign() == {0: ["b", "e"], 1: ["c", "d"]}
    dispatcher.finish("d")
    assert dispatcher.assign() == {1: ["a"]}
    assert dispatcher.clear() == ["z"]


def test_a_large_engine_is_refilled_with_several_prompts_at_once():
    dispatcher = Dispatcher(1, room=64)
    dispatcher.add(range(100), [1] * 100)
    refills = []
    for job in dispatcher.assign()[0][:8]:
        dispatcher.finish(job)
        refills.append(len(dispatcher.assign().get(0, [])))
    assert refills == [0, 0, 0, 4, 0, 0, 0, 4]


def test_a_group_joins_a_step_only_as_a_whole():
    config = RolloutConfig(tail="carry", carry={"after": 0.5})
    scheduler = Scheduler(config, 3, lambda _: {"task", "general"}, group_sizes={"task": 2})
    jobs = scheduler.admit(0, [("task", "task")] * 4 + [("general", "general")] * 2)
    for job in (jobs[0], jobs[2], jobs[4]):
        scheduler.finish(job)
    assert list(scheduler.finished(0)) == [4]
    assert scheduler.num_missing(0) == 2
    assert scheduler.finish(jobs[3]) == jobs[2:4]
    assert list(scheduler.close(0)) == [2, 3, 4]

    # A checkpoint stores the jobs without their groups.
    resumed = Scheduler(config, 3, lambda _: {"task", "general"}, group_sizes={"task": 2})
    carried = [replace(job, group=[]) for job in scheduler.carried]
    resumed.restore(1, carried)
    resumed.admit(1, [("task", "task")] * 2)
    assert not resumed.finished(1)
    resumed.finish(carried[1])
    assert list(resumed.finished(1).values()) == carried[:2]


def test_a_carried_job_waits_for_its_own_branch_when_branches_share_a_pool():
    config = RolloutConfig(tail="carry", max_staleness=1, carry={"after": 0.5, "max_carries": 2})
    order = "abab"
    scheduler = Scheduler(config, len(order), lambda step: {order[step]})
    for step in (0, 1):
        first, _ = scheduler.admit(step, [("shared", order[step])] * 2)
        scheduler.finish(first)
        assert len(scheduler.members(step)) == 2
        assert scheduler.is_complete(step)
        scheduler.close(step)
    scheduler.admit(2, [("shared", "a")] * 2)
    assert [job.branch for job in scheduler.members(2).values()] == ["a"] * 3
    assert len(scheduler.required(2)) == 3  # It is the branch's last step, but not the pool's.
