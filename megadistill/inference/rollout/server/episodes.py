"""An engine's environments, and the exchange between one trajectory and its episode.

No method of `Play` waits: each one starts a call, or reads the result of one that has ended.

Shape suffixes: P prompt tokens, R response tokens.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Self

import numpy as np

from megadistill.config import RunConfig
from megadistill.config.environments import EnvironmentConfig
from megadistill.data.tokens.prefills import with_prefill
from megadistill.inference.environments.checks import columns_of
from megadistill.inference.environments.pool import EnvironmentPool, Episode
from megadistill.inference.environments.protocol import EpisodeResult, Opening, Reply
from megadistill.inference.environments.trajectory import TokenLimits, Trajectory, TurnFormat
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.notes import note_of, prompt_of
from megadistill.inference.rollout.pool.responses import played_of
from megadistill.models.tokenizers import load_tokenizer
from megadistill.types import EpisodeSummary


class Environments:
    """The worker pools of a run's environments, by branch."""

    def __init__(
        self,
        configs: Mapping[str, EnvironmentConfig],
        turn_format: TurnFormat,
        *,
        context: int,
        num_slots: int,
        key_of: Callable[[str], str] = str,
    ) -> None:
        """Start the pools of an engine that decodes `num_slots` sequences at once.

        `key_of` returns the config key of a branch's environment, for error messages.
        """
        self.configs = configs
        self.turn_format = turn_format
        self.context = context
        self.num_slots = num_slots
        self.max_open = wire.EPISODES_PER_SLOT * num_slots
        """The limit on the open episodes of all branches together."""
        self.branch_limits = {name: config.max_concurrent for name, config in configs.items()}
        """The limit of each branch's pool. Above it, a stalled decoder could wait forever."""
        self.pools = {name: EnvironmentPool(one, key_of(name)) for name, one in configs.items()}

    @classmethod
    def of(cls, config: RunConfig, stop_ids: Collection[int]) -> Self | None:
        """Start the environments of a run, or return None if it has none."""
        assert config.rollout is not None, "an engine needs config.rollout"
        if not config.algorithm.environments:
            return None
        return cls(
            config.algorithm.environments,
            TurnFormat(load_tokenizer(config.student.path), stop_ids),
            context=config.context,
            num_slots=config.rollout.max_num_seqs,
            key_of=config.algorithm.environment_key,
        )

    def wait_until_ready(self) -> None:
        """Raise `ValueError` if an environment cannot be loaded, or the model cannot play it."""
        for pool in self.pools.values():
            self.turn_format.check(tools=bool(pool.wait_until_ready().tools))

    def close(self) -> None:
        """Stop all workers."""
        for pool in self.pools.values():
            pool.close()


class Play:
    """One episode and its trajectory, from the reset to the reward."""

    trajectory: Trajectory
    """It exists after the first `begin_turn`."""

    def __init__(
        self, environments: Environments | None, start: wire.Start, notify: Callable[[], None]
    ) -> None:
        """Raise `RequestError` if `start` is invalid. Each answer calls `notify`, on any thread."""
        assert start.episode is not None
        branch = start.episode.branch
        if environments is None or branch not in environments.pools:
            raise wire.RequestError(
                f"request {start.id}: branch {branch!r} has no environment in the run's config"
            )
        try:
            self._prompt = prompt_of(start.note, start.prompt_ids_P)
        except (ValueError, LookupError, TypeError) as error:
            raise wire.RequestError(
                f"request {start.id}: an episode needs its prompt in the note: {error!r}"
            ) from error
        self.branch = branch
        self.turn_format = environments.turn_format
        self._pool = environments.pools[branch]
        self._seed = start.episode.seed
        self._limits = TokenLimits(
            turn=environments.configs[branch].max_turn_tokens or start.max_tokens,
            total=start.max_tokens,
            context=environments.context,
        )
        self._notify = notify
        self._episode: Episode | None = None
        self._answer: Future[Any] = Future()  # An `Opening`, a `Reply` or an `EpisodeResult`.
        self._end_reason = ""
        self._error: str | None = None

    @property
    def is_ready(self) -> bool:
        """Whether the environment has answered the last call."""
        return self._answer.done()

    def open(self) -> None:
        """Start resetting the environment."""
        prompt = self._prompt
        self._episode = self._pool.start(prompt.messages, columns_of(prompt), self._seed)
        self._expect(self._episode.opening)

    def begin_turn(self) -> bool:
        """Read the opening or the reply, and return whether a turn follows instead of the reward.

        Raises `ValueError` if the environment's code cannot be loaded.
        """
        answer: Opening | Reply = self._answer.result()
        if isinstance(answer, Opening):
            self._render(answer)
        elif answer.end == "done" and self.trajectory.finish_reason == "length":
            self._finish("length")
        elif answer.end is not None:
            self._finish(answer.end)
        else:
            self._add_reply(answer)
        return not self._end_reason

    def end_turn(self, token_ids: Sequence[int], reason: wire.FinishReason) -> bool:
        """Pass on a sampled turn, and return whether a reply follows instead of the reward."""
        assert self._episode is not None
        turn = self.trajectory.add_turn(token_ids)
        if self._error is not None:
            self._finish("error")
        elif reason == "loop":
            self._finish("loop")
        else:
            self._expect(self._episode.send(turn.text, turn.calls))
        return not self._end_reason

    def result(self, sampled: wire.Tokens, version: int) -> wire.Held:
        """Build the finished sequence from the model's own tokens, once the reward is there."""
        result: EpisodeResult = self._answer.result()
        trajectory = self.trajectory
        summary = EpisodeSummary(
            seed=self._seed,
            reward=None if self._error else result.reward,
            num_turns=trajectory.num_turns,
            num_calls=result.num_calls,
            num_errors=result.num_errors,
            tool_outcomes=result.tool_outcomes,
            end_reason=self._end_reason,
            error=self._error or result.error,
            messages=tuple(trajectory.messages),
        )
        sampled_R = np.array(trajectory.mask, dtype=np.bool_)
        return wire.Held(
            note=note_of(self._prompt),
            prompt_ids_P=np.array(trajectory.prompt_ids, dtype=np.int32),
            response=wire.Tokens(
                ids_R=np.array(trajectory.response_ids, dtype=np.int32),
                logprobs_R=np.array(trajectory.spread(sampled.logprobs_R, 0.0), dtype=np.float32),
                # A reply takes the version of the token before it.
                versions_R=sampled.versions_R[sampled_R.cumsum() - 1],
            ),
            finish_reason="loop" if self._end_reason == "loop" else trajectory.finish_reason,
            version=version,
            played=played_of(sampled_R, summary),
        )

    def abort(self) -> None:
        """End the episode without a reward, whatever it is doing."""
        if self._episode is not None:
            self._episode.abort()

    def _render(self, opening: Opening) -> None:
        """Start the trajectory. An opening that cannot be used counts as a failed reset."""
        try:
            self._start_with(opening)
        except ValueError as error:
            self._error = f"the prompt cannot be used after reset: {error}"
            self._start_with(Opening(messages=self._prompt.messages))

    def _start_with(self, opening: Opening) -> None:
        chat = replace(with_prefill(self._prompt.chat, ""), tools=opening.tools)
        self.trajectory = Trajectory(self.turn_format, opening.messages, chat, self._limits)
        self._prompt = replace(self._prompt, messages=opening.messages, chat=chat, target=None)

    def _add_reply(self, reply: Reply) -> None:
        try:
            if not self.trajectory.add_reply(reply.messages, reply.for_rewards):
                self._finish("length")
        except ValueError as error:
            self._error = f"the environment's reply cannot be rendered: {error}"
            self._finish("error")

    def _finish(self, reason: str) -> None:
        assert self._episode is not None
        self._end_reason = reason
        self._expect(self._episode.finish(self.trajectory.response_ids))

    def _expect(self, answer: Future[Any]) -> None:
        self._answer = answer
        notify = self._notify  # A reference to `self` would keep the tokens until a full GC.
        answer.add_done_callback(lambda _: notify())
