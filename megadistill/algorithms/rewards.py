"""Group-relative advantages from task rewards.

A group is the responses of one branch to the same task. Each reward function k adds
w_k (r_k - mean r_k) to a response's advantage, where the mean is over the responses of the group
that the function could score. The others get no term from it, so they are neither punished nor do
they raise the rest.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import fmean

from megadistill.algorithms.peers import Replicas, merge
from megadistill.config.rewards import BranchReward
from megadistill.types import Rollout, Scored


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewarded:
    """The reward terms of one branch's responses."""

    responses: Mapping[int, Scored] = field(default_factory=dict)
    """This replica's responses with their `reward_advantage`, by position in the batch."""
    nonzero: tuple[int, ...] = ()
    """The positions within the whole branch of the responses whose term is not 0."""
    metrics: Mapping[str, float] = field(default_factory=dict)


def with_reward_advantages(
    rewards: Mapping[str, BranchReward], local: Mapping[int, Scored], peers: Replicas
) -> Rewarded:
    """Compute the reward terms of a branch, whose groups may span replicas.

    Must be called on all ranks.
    """
    if not rewards:
        return Rewarded()
    responses = merge(peers, {i: (_task(s.rollout), dict(s.rewards)) for i, s in local.items()})
    advantages = dict.fromkeys(responses, 0.0)
    means: dict[str, float] = {}
    num_unscored = 0
    for name, reward in rewards.items():
        groups: dict[tuple[str, int], dict[int, float]] = {}
        for index, (task, values) in responses.items():
            if (value := values.get(name)) is None:
                num_unscored += 1
            else:
                groups.setdefault(task, {})[index] = value
        for group in groups.values():
            for index, difference in _centered(group).items():
                advantages[index] += reward.weight * difference
        if groups:
            means[name] = fmean(value for group in groups.values() for value in group.values())
    nonzero = tuple(position for position, value in enumerate(advantages.values()) if value)
    metrics = {f"reward/{name}": mean for name, mean in means.items()}
    if means:
        metrics["reward"] = math.fsum(rewards[name].weight * mean for name, mean in means.items())
    metrics["rewarded_fraction"] = len(nonzero) / len(responses)
    metrics["unscored_fraction"] = num_unscored / (len(responses) * len(rewards))
    return Rewarded(
        responses={i: replace(item, reward_advantage=advantages[i]) for i, item in local.items()},
        nonzero=nonzero,
        metrics=metrics,
    )


def _task(rollout: Rollout) -> tuple[str, int]:
    """Identify a response's group. A row that a step draws twice is reset with two seeds."""
    return rollout.prompt.id, rollout.episode.seed if rollout.episode else 0


def _centered(group: Mapping[int, float]) -> dict[int, float]:
    """Subtract the mean. Equal rewards give exactly 0, which their rounded mean would not."""
    first = next(iter(group.values()))
    mean = first + fmean(value - first for value in group.values())
    return {index: value - mean for index, value in group.items()}
