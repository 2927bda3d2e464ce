"""Checks that a run's prompts have what its reward functions read."""

from collections.abc import Mapping, Sequence

from megadistill.common.utils.extensions import under_key
from megadistill.common.utils.reward_convention import named_parameters
from megadistill.config import ConfigError, RunConfig
from megadistill.config.rewards import CustomReward, RewardConfig
from megadistill.data.pools import PromptPool
from megadistill.trainer.rewards.functions import (
    IFEVAL_COLUMNS,
    STANDARD_ARGUMENTS,
    load_custom,
    stated_letter,
)
from megadistill.trainer.rewards.rewarder import reward_key
from megadistill.types import Prompt

MAX_INSPECTED = 1000
"""The approximate number of prompts, evenly spaced, that are inspected."""


def check_rewards(config: RunConfig, pools: Mapping[str, PromptPool]) -> None:
    """Raise `ConfigError` if a reward function could score no prompt of its pool."""
    for branch, settings in config.algorithm.all_branches().items():
        for name, reward in settings.reward_functions.items():
            train = pools[settings.pool].train
            prompts = train[:: max(1, len(train) // MAX_INSPECTED)]
            key = reward_key(branch, name)
            with under_key(key):
                problem = _problem(reward, prompts)
            if problem:
                raise ConfigError(f"{key}: the prompts of pool {settings.pool!r} {problem}")


def _problem(reward: RewardConfig, prompts: Sequence[Prompt]) -> str | None:
    columns = {name for prompt in prompts for name in prompt.columns}
    needed: set[str] = set()
    if isinstance(reward, CustomReward):
        named, _ = named_parameters(load_custom(reward))
        needed = {name for name, is_required in named.items() if is_required}
        needed.difference_update(STANDARD_ARGUMENTS)
    elif reward.kind == "ifeval":
        needed = set(IFEVAL_COLUMNS)
    elif reward.kind != "reasoning_gym" and not any(prompt.answer for prompt in prompts):
        return (
            f"have no reference answers, which kind {reward.kind} needs. Name their field in the "
            f"source's `answer`; the rows have {sorted(columns)}."
        )
    elif reward.kind == "choice" and not any(stated_letter(p.answer, p.columns) for p in prompts):
        return "have no answer that names an option, which kind choice needs"
    if missing := sorted(needed - columns):
        return (
            f"have no field {missing[0]!r}, which this function needs; found {sorted(columns)}. "
            "The source's `prompt` field is passed as `prompts`, and those in `ignore` are dropped."
        )
    return None
