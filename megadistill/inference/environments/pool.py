"""Plays many episodes of one environment at once, behind a thread-safe, non-blocking interface.

Each episode has its own process, so a slow, crashing or random tool affects no other episode. One
background thread waits for all of them, and also runs the callbacks of the futures.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Any

from megadistill.config.environments import EnvironmentConfig
from megadistill.config.rows import Message
from megadistill.inference.environments.client import Worker, WorkerError, Workers
from megadistill.inference.environments.protocol import (
    Call,
    Description,
    EpisodeResult,
    Opening,
    Reply,
)
from megadistill.inference.environments.rules import EpisodeState

_Descriptions = Mapping[str | None, Description]
_Slot = AbstractAsyncContextManager[_Descriptions]
_Turn = tuple[str, Sequence[Call], Future[Reply]]


class Episode:
    """One episode, which holds a process until `finish` or `abort` is called.

    A failure of the user's code is part of the results. The futures raise `ValueError` only if
    that code cannot be loaded.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, state: EpisodeState, slot: _Slot) -> None:
        self.opening: Future[Opening] = Future()
        self._loop = loop
        self._turns: asyncio.Queue[_Turn | None] = asyncio.Queue()
        self._token_ids: Sequence[int] = ()
        self._task = asyncio.run_coroutine_threadsafe(self._play(state, slot), loop)
        self._tie_to_task(self.opening)

    def send(self, text: str, calls: Sequence[Call] = ()) -> Future[Reply]:
        """Play a turn: its text without the thought, and the tool calls that were parsed."""
        reply: Future[Reply] = Future()
        self._tie_to_task(reply)
        self._put((text, tuple(calls), reply))
        return reply

    def finish(self, token_ids: Sequence[int] = ()) -> Future[EpisodeResult]:
        """End the episode and compute its reward. Reward functions may read the `token_ids`."""
        self._token_ids = token_ids
        self._put(None)
        return self._task

    def abort(self) -> None:
        """Kill the episode's process and cancel its futures, unless it has already finished."""
        self._task.cancel()

    async def _play(self, state: EpisodeState, slot: _Slot) -> EpisodeResult:
        async with slot as descriptions:
            _resolve(self.opening, await state.open(descriptions))
            while turn := await self._turns.get():
                text, calls, reply = turn
                _resolve(reply, await state.answer(text, calls))
            return await state.score(self._token_ids)

    def _put(self, turn: _Turn | None) -> None:
        with suppress(RuntimeError):  # The pool is closed, so the futures are canceled.
            self._loop.call_soon_threadsafe(self._turns.put_nowait, turn)

    def _tie_to_task(self, future: Future[Any]) -> None:
        """Fail or cancel a future if the episode ends without resolving it."""

        def settle(task: Future[EpisodeResult]) -> None:
            if task.cancelled() or task.exception() is None:
                future.cancel()
            else:
                with suppress(InvalidStateError):
                    future.set_exception(task.exception())

        self._task.add_done_callback(settle)


def _resolve(future: Future[Any], value: object) -> None:
    with suppress(InvalidStateError):  # Another thread has canceled it.
        future.set_result(value)


class EnvironmentPool:
    """The worker processes of one environment."""

    def __init__(self, config: EnvironmentConfig, key: str) -> None:
        """Start loading the user's code in the background. `key` is the config's, for errors."""
        self._config = config
        self._key = key
        self._workers = Workers(config)
        self._idle: list[Worker] = []
        self._slots = asyncio.Semaphore(config.max_concurrent)
        self._close_lock = threading.Lock()
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name=key, daemon=True)
        self._thread.start()
        self._descriptions = asyncio.run_coroutine_threadsafe(self._describe(), self._loop)

    def wait_until_ready(self) -> Description:
        """Wait for the user's code, and describe it. Raises `ValueError` if it cannot be loaded.

        A dictionary of environments is described as their union.
        """
        parts = self._descriptions.result().values()
        tools = {tool["function"]["name"]: tool for part in parts for tool in part.tools}
        return Description(
            tools=tuple(tools.values()),
            has_step=any(part.has_step for part in parts),
            has_reward=any(part.has_reward for part in parts),
        )

    def start(self, messages: Sequence[Message], columns: Mapping[str, Any], seed: int) -> Episode:
        """Start an episode on a row. The same row and seed give the same task.

        If `max_concurrent` episodes are open, it waits for one to end, with no time limit.
        """
        state = EpisodeState(self._config, self._get_worker, messages, columns, seed)
        return Episode(self._loop, state, self._slot(state))

    def close(self) -> None:
        """Cancel the open episodes, and end all processes."""
        with self._close_lock:
            if self._loop.is_closed():
                return
            asyncio.run_coroutine_threadsafe(self._cancel_all(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()
            self._workers.close()

    async def _describe(self) -> _Descriptions:
        subject = f"{'import_path' if self._config.import_path else 'tools'}: loading the code"
        timeout_s = self._config.start_timeout_s
        try:
            worker = await self._workers.new()
        except WorkerError as error:
            raise ValueError(f"{self._key}: {error}") from None
        try:
            parts = await worker.request("describe", timeout_s=timeout_s, subject=subject)
            await worker.close(self._config.timeout_s)
        except WorkerError as error:
            raise ValueError(f"{self._key}.{error}") from None
        finally:
            worker.kill()
        return {
            name: Description(
                tools=tuple(tools),
                checked_tools=tuple(checked),
                has_step=has_step,
                has_reward=has_reward,
            )
            for name, tools, checked, has_step, has_reward in parts
        }

    async def _get_worker(self) -> Worker:
        while self._idle:
            worker = self._idle.pop()
            if not worker.has_exited():
                return worker
            worker.kill()
        return await self._workers.new()

    @asynccontextmanager
    async def _slot(self, state: EpisodeState) -> AsyncIterator[_Descriptions]:
        """Wait until an episode may start, and afterward keep or end its worker."""
        descriptions = await asyncio.shield(asyncio.wrap_future(self._descriptions))
        async with self._slots:
            try:
                yield descriptions
                if state.worker and self._config.reuse_instances and state.error is None:
                    self._idle.append(state.worker)
                    state.worker = None
            finally:
                if state.worker:
                    await state.worker.close(self._config.timeout_s)

    async def _cancel_all(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        closing = [worker.close(self._config.timeout_s) for worker in self._idle]
        await asyncio.gather(*tasks, *closing, return_exceptions=True)
