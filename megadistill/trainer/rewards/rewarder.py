"""Scores a replica's rollouts with their branches' reward functions, and reports failures."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import TYPE_CHECKING

import numpy as np

from megadistill.algorithms.peers import Replicas
from megadistill.config import RunConfig
from megadistill.config.rewards import CustomReward, EnvironmentReward
from megadistill.data.records import accepted_answers
from megadistill.data.rows.begun_turns import is_in_thought
from megadistill.data.tokens.prefills import prefill_of
from megadistill.data.tokens.thoughts import THOUGHT, response_text, split_thought
from megadistill.inference.thought_limits import are_most
from megadistill.trainer.rewards.functions import Response, RewardResult
from megadistill.trainer.rewards.pool import RewardPool
from megadistill.types import Rollout

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

CHAT_HINT = '. Each completion is a list of messages, and its text is completion[0]["content"].'

Rewards = dict[int, dict[str, float | None]]
"""Each function's value, by the position of the response in the batch."""


@dataclass(slots=True)
class _Tally:
    """The outcomes of one function on one replica in one step."""

    count: int = 0
    num_scored: int = 0
    num_failed: int = 0
    num_cut_thoughts: int = 0
    """Responses that were truncated inside their thought."""
    is_first_step: bool = False
    first_error: str = ""
    metrics: dict[str, list[float]] = field(default_factory=dict)

    def add(self, outcome: RewardResult, prompt_id: str) -> None:
        self.count += 1
        self.num_scored += outcome.value is not None
        if outcome.error is not None:
            self.num_failed += 1
            self.first_error = self.first_error or f"On prompt {prompt_id!r}, {outcome.error}"
        for name, value in outcome.metrics.items():
            self.metrics.setdefault(name, []).append(value)


class Rewarder:
    """A run's reward functions. Only a replica's leader runs them."""

    def __init__(
        self, config: RunConfig, tokenizer: PreTrainedTokenizerBase, *, is_leader: bool = True
    ) -> None:
        """Start the workers in the background."""
        self._tokenizer = tokenizer
        self._num_steps = config.steps
        self._max_tokens = None if config.rollout is None else config.rollout.max_tokens
        self._reads_thoughts = {
            branch: any(isinstance(reward, CustomReward) for reward in settings.rewards.values())
            for branch, settings in config.algorithm.all_branches().items()
        }
        self._from_environment = {
            branch: [n for n, r in settings.rewards.items() if isinstance(r, EnvironmentReward)]
            for branch, settings in config.algorithm.all_branches().items()
        }
        self._pools = {
            (branch, name): RewardPool(reward, reward_key(branch, name))
            for branch, settings in config.algorithm.all_branches().items()
            for name, reward in settings.reward_functions.items()
            if is_leader
        }
        self._tallies: dict[tuple[str, str], _Tally] = {}

    def wait_until_ready(self) -> None:
        """Wait for the workers. Raises `ValueError` if a function cannot be loaded."""
        for pool in self._pools.values():
            pool.wait_until_ready()

    def submit(
        self, rollouts: Mapping[int, Rollout], branch_of: Mapping[int, str], step: int
    ) -> Callable[[], Rewards]:
        """Start scoring, and return a function that waits for the rewards."""
        rewarded = {branch for branch, _ in self._pools}
        responses = {
            index: self._response(rollout, step)
            for index, rollout in rollouts.items()
            if branch_of[index] in rewarded
        }
        futures = {
            (index, branch, name): pool.submit(response)
            for index, response in responses.items()
            for (branch, name), pool in self._pools.items()
            if branch == branch_of[index]
        }

        def wait() -> Rewards:
            rewards: Rewards = {
                index: dict.fromkeys(self._from_environment[branch_of[index]], episode.reward)
                for index, rollout in rollouts.items()
                if (episode := rollout.episode) is not None
            }
            for (index, branch, name), future in futures.items():
                outcome = future.result()
                rewards.setdefault(index, {})[name] = outcome.value
                tally = self._tallies.setdefault((branch, name), _Tally())
                tally.add(outcome, rollouts[index].prompt.id)
                tally.num_cut_thoughts += _is_cut_in_thought(responses[index])
                tally.is_first_step = step == 0
            return rewards

        return wait

    def report(self, peers: Replicas, *, logs: bool) -> dict[str, float]:
        """Return the functions' own metrics since the last call, and warn of failures if `logs`.

        Raises `ValueError` if a function failed on every response, or if no response of a branch
        with only built-in rewards finished its thought in the first step. Must be called on all
        ranks.
        """
        by_function: dict[tuple[str, str], list[_Tally]] = {}
        for part in peers.gather(self._tallies):
            for function, tally in part.items():
                by_function.setdefault(function, []).append(tally)
        self._tallies = {}
        # All functions of a branch see the same responses.
        by_branch = {branch: tallies for (branch, _), tallies in by_function.items()}
        for branch, tallies in by_branch.items():
            self._check_thoughts(branch, tallies, logs=logs)
        metrics: dict[str, float] = {}
        for (branch, name), tallies in by_function.items():
            count = sum(tally.count for tally in tallies)
            num_failed = sum(tally.num_failed for tally in tallies)
            example = next(filter(None, (tally.first_error for tally in tallies)), "")
            failed = f"{reward_key(branch, name)}: failed on {num_failed} of {count} responses"
            if num_failed == count:
                raise ValueError(f"{failed}. {example}{CHAT_HINT if 'list' in example else ''}")
            if num_failed and logs:
                log.warning("%s, which stay unscored. %s", failed, example)
            elif logs and not any(tally.num_scored for tally in tallies):
                key = reward_key(branch, name)
                log.warning("%s: scored none of the %d responses of this step", key, count)
            for label in sorted({label for tally in tallies for label in tally.metrics}):
                values = [value for tally in tallies for value in tally.metrics.get(label, ())]
                metrics[f"{branch}/reward/{name}/{label}"] = fmean(values)
        return metrics

    def close(self) -> None:
        """Stop the workers."""
        for pool in self._pools.values():
            pool.close()

    def _check_thoughts(self, branch: str, tallies: Sequence[_Tally], *, logs: bool) -> None:
        """Warn if most thoughts were truncated. Rewards can teach brevity while some finish."""
        count = sum(tally.count for tally in tallies)
        num_cut = sum(tally.num_cut_thoughts for tally in tallies)
        problem = (
            f"rollout.max_tokens: found {self._max_tokens}, but {num_cut} of the {count} responses "
            f"of the branch {branch!r} were truncated inside their thought, so they have no answer "
            "to reward. Raise it, or set data.enable_thinking to false."
        )
        if num_cut == count and tallies[0].is_first_step and not self._reads_thoughts[branch]:
            raise ValueError(problem)
        if are_most(num_cut, count) and logs:
            log.warning("%s", problem)

    def _response(self, rollout: Rollout, step: int) -> Response:
        prompt = rollout.prompt
        token_ids = rollout.response_ids_R.tolist()
        start = _last_turn_start(rollout)
        context_ids = [*prompt.token_ids, *token_ids[:start]]
        text = response_text(self._tokenizer, context_ids, token_ids[start:])
        if is_in_thought(prefill_of(prompt.chat)) and not text.startswith(THOUGHT):
            text = THOUGHT + text  # Otherwise, a truncated thought would be scored as an answer.
        return Response(
            messages=prompt.messages,
            text=text,
            turns=rollout.episode.messages if rollout.episode else (),
            token_ids=token_ids,
            finish_reason=rollout.finish_reason,
            answer=prompt.answer,
            accepted_answers=accepted_answers(prompt.answer, prompt.answer_fields),
            columns=prompt.columns,
            step=step,
            num_steps=self._num_steps,
        )


def _last_turn_start(rollout: Rollout) -> int:
    """Return the index in the response of the first token of the model's last turn."""
    if rollout.sampled_R is None:
        return 0
    return int(np.flatnonzero(~rollout.sampled_R).max(initial=-1)) + 1


def _is_cut_in_thought(response: Response) -> bool:
    return response.finish_reason == "length" and split_thought(response.text).is_unfinished


def reward_key(branch: str, name: str) -> str:
    """Return the config key of a reward function."""
    return f"algorithm.branches.{branch}.rewards.{name}"
