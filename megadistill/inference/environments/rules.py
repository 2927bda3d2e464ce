"""The rules of one episode: how a turn is answered, when it ends, and what follows a failure."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from megadistill.config.environments import EnvironmentConfig
from megadistill.config.rows import Message
from megadistill.data.readers.raw_rows import match_fields
from megadistill.inference.environments.calls import call_problem, typed_arguments
from megadistill.inference.environments.client import Worker, WorkerError
from megadistill.inference.environments.protocol import (
    Call,
    Description,
    EpisodeResult,
    Opening,
    Reply,
)
from megadistill.inference.environments.results import as_output, error_result

RESET_DELAYS_S = (0.0, 0.25, 1.0)
"""The pause before each attempt to reset."""
MAX_OUTCOME_CHARS = 200
"""Length of a tool's error that is kept for the trainer's warning."""
NAME_COLUMN = "environment"
"""The field of a row that chooses from a dictionary of environments."""


class EpisodeState:
    """The conversation and the worker of one episode. Its methods must not run concurrently."""

    def __init__(
        self,
        config: EnvironmentConfig,
        get_worker: Callable[[], Awaitable[Worker]],
        messages: Sequence[Message],
        columns: Mapping[str, Any],
        seed: int,
    ) -> None:
        self._config = config
        self._get_worker = get_worker
        self._prompt = [dict(message) for message in messages]
        self._columns = dict(columns)
        self._seed = int(seed) % (2**31 - 1)  # Many generators take only 32-bit seeds.
        self._name: str | None = None
        self._description = Description(tools=(), has_step=False, has_reward=False)
        self._completion: list[Message] = []
        self._replies: list[Message] = []
        """The replies to the last turn, which join the completion once the model has seen them."""
        self._outcomes: dict[str, list[str | None]] = {}
        self._num_turns = 0
        self._num_calls = 0
        self._num_errors = 0
        self.worker: Worker | None = None
        self.error: str | None = None

    async def open(self, descriptions: Mapping[str | None, Description]) -> Opening:
        """Choose the row's environment and reset it."""
        if None not in descriptions:
            self._columns = match_fields(self._columns, [NAME_COLUMN])
            self._name = str(self._columns.get(NAME_COLUMN)).strip()
        if self._name in descriptions:
            self._description = descriptions[self._name]
            if observation := await self._reset():
                self._prompt[-1]["content"] += observation
        else:
            self.error = (
                f"the row's field `{NAME_COLUMN}` is {self._columns.get(NAME_COLUMN)!r}, expected "
                f"one of {list(descriptions)}"
            )
        messages = tuple(dict(message) for message in self._prompt)
        return Opening(messages=messages, tools=self._description.tools, error=self.error)

    async def answer(self, text: str, calls: Sequence[Call]) -> Reply:
        """Play a turn. The last turn takes effect too, although the model sees no reply."""
        self._num_turns += 1
        calls = calls if self._description.tools else ()
        self._completion += [*self._replies, _assistant_turn(text, calls)]
        self._replies = []
        messages: list[Message] = []
        for index, call in enumerate(calls):
            if self.error is None:
                content, value = await self._call(call, index)
                messages.append({"role": "tool", "name": as_output(call.name), "content": content})
                self._replies.append({**messages[-1], "content": value})
        if not calls and self._description.has_step:
            reply = await self._require("step", text, "step")
            messages = [] if reply is None else [{"role": "user", "content": reply}]
            self._replies = messages
        if self.error is not None:
            return Reply(end="error")
        if not messages:
            return Reply(end="done")
        if self._num_turns >= self._config.max_turns:
            return Reply(end="max_turns")
        return Reply(messages=tuple(messages), for_rewards=tuple(self._replies))

    async def score(self, token_ids: Sequence[int]) -> EpisodeResult:
        """Compute the reward, unless the episode has failed."""
        row = {}
        if self._config.reward_functions:
            row = self._columns | {
                "prompts": self._prompt,
                "completions": self._completion or [_assistant_turn("", ())],
                "completion_ids": list(map(int, token_ids)),
            }
        has_reward = self._description.has_reward
        reward = await self._require("reward", row, "the reward") if has_reward else None
        return EpisodeResult(
            reward=reward,
            num_calls=self._num_calls,
            num_errors=self._num_errors,
            tool_outcomes=self._outcomes,
            error=self.error,
        )

    async def _reset(self) -> str:
        """Reset the environment in another process after each failure, within the time limit."""
        row = self._columns | {"prompt": self._prompt}
        if self._name is not None:
            row.pop(NAME_COLUMN, None)
        timeout_s = self._config.start_timeout_s
        deadline = time.monotonic() + timeout_s
        for delay_s in RESET_DELAYS_S:
            await asyncio.sleep(delay_s)
            try:
                self.worker = await self._get_worker()
                observation: str = await self.worker.request(
                    "reset", self._name, row, self._seed, timeout_s=timeout_s, subject="reset"
                )
            except WorkerError as error:
                self._fail(error)
            else:
                self.error = None
                return observation
            if self.worker is not None:
                await self.worker.close(self._config.timeout_s)
            if time.monotonic() > deadline:
                break
        return ""

    async def _call(self, call: Call, index: int) -> tuple[str, Any]:
        """Return a call's result or error, for the model and for reward functions."""
        assert self.worker is not None
        self._num_calls += 1
        problem = call_problem(call, self._description.checked_tools)
        if index >= self._config.max_calls_per_turn:
            problem = f"A turn can have at most {self._config.max_calls_per_turn} tool calls."
        if problem is None:
            arguments = typed_arguments(call, self._description.checked_tools)
            position = len(self._completion) + index
            outcomes = self._outcomes.setdefault(call.name, [])
            try:
                text, value = await self._request(
                    "call", call.name, arguments, position, subject=f"Tool {call.name}"
                )
            except WorkerError as error:
                problem = str(error)
                outcomes.append(problem[:MAX_OUTCOME_CHARS])
            else:
                outcomes.append(None)
                return text, value
        self._num_errors += 1
        if not self.worker.is_alive:
            if self._config.import_path is None:
                await self._reset()  # Plain functions have no instance to lose.
            else:
                self.error = f"{problem}, and the environment's state was lost"
        return error_result(problem), error_result(problem)

    async def _require(self, method: str, argument: object, subject: str) -> Any:
        """Send a request whose failure fails the episode. A failed episode gives None."""
        if self.error is None:
            try:
                return await self._request(method, argument, subject=subject)
            except WorkerError as error:
                self._fail(error)
        return None

    async def _request(self, method: str, *arguments: object, subject: str) -> Any:
        assert self.worker is not None
        timeout_s = self._config.timeout_s
        return await self.worker.request(method, *arguments, timeout_s=timeout_s, subject=subject)

    def _fail(self, error: WorkerError) -> None:
        self.error = str(error).removeprefix("import_path: ")


def _assistant_turn(text: str, calls: Sequence[Call]) -> Message:
    turn: dict[str, Any] = {"role": "assistant", "content": text}
    for call in calls:
        if not isinstance(call.arguments, str):
            function = {"name": call.name, "arguments": call.arguments}
            turn.setdefault("tool_calls", []).append({"type": "function", "function": function})
    return turn
