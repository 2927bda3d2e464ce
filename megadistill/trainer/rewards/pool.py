"""The worker processes of one reward function, which are replaced if they hang or crash.

Only a process can be stopped reliably: math-verify's own time limit works in the main thread only,
and a regular expression or a big integer can ignore any signal handler.

Each call scores one response, so that a timeout affects only that response and no result depends on
the parallel layout.
"""

import os
import queue
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing import Pipe

import psutil

from megadistill.config.rewards import RewardConfig
from megadistill.trainer.rewards.functions import Response, RewardResult

START_TIMEOUT_S = 600.0
"""Time limit for a worker to import its function."""


class RewardPool:
    """Scores responses in the background, one per call of the function."""

    def __init__(self, config: RewardConfig, key: str) -> None:
        """Start the workers, without waiting for them. `key` is the config's, for errors."""
        self._workers = [_Worker(config, key) for _ in range(config.workers)]
        self._idle: queue.SimpleQueue[_Worker] = queue.SimpleQueue()
        for worker in self._workers:
            self._idle.put(worker)
        self._threads = ThreadPoolExecutor(config.workers, thread_name_prefix="reward")

    def wait_until_ready(self) -> None:
        """Wait for the workers' imports. Raises `ValueError` if the function cannot be loaded."""
        for worker in self._workers:
            worker.wait_until_ready()

    def submit(self, response: Response) -> Future[RewardResult]:
        """Queue a response. Its time limit starts when a worker takes it."""
        return self._threads.submit(self._score, response)

    def close(self) -> None:
        """Drop the queued responses and stop the workers."""
        self._threads.shutdown(cancel_futures=True)
        for worker in self._workers:
            worker.stop()

    def _score(self, response: Response) -> RewardResult:
        worker = self._idle.get()
        try:
            return worker.score(response)
        finally:
            self._idle.put(worker)


class _Worker:
    """One worker process. It stays in the trainer's process group, which the launcher ends."""

    def __init__(self, config: RewardConfig, key: str) -> None:
        self._config = config
        self._key = key
        self._is_ready = False
        self._start()

    def wait_until_ready(self) -> None:
        if self._is_ready:
            return
        if error := self._receive(START_TIMEOUT_S).error:
            raise ValueError(f"{self._key}: the function could not be loaded: {error}")
        self._is_ready = True

    def score(self, response: Response) -> RewardResult:
        if self._process.poll() is not None:
            self._link.close()
            self._start()
        self.wait_until_ready()
        with suppress(ConnectionError):  # The receive reports that the process has ended.
            self._link.send(response)
        return self._receive(self._config.timeout_s)

    def stop(self) -> None:
        """Kill the process and any that the function has started."""
        if self._process.returncode is None:
            for child in psutil.Process(self._process.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    child.kill()
            self._process.kill()
            self._process.wait()
        self._link.close()

    def _start(self) -> None:
        self._link, other = Pipe()
        with other:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "megadistill.trainer.rewards.worker", str(other.fileno())],
                pass_fds=[other.fileno()],
                stdin=subprocess.DEVNULL,
                env=os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""},
            )
        self._link.send(self._config)
        self._is_ready = False

    def _receive(self, timeout_s: float) -> RewardResult:
        try:
            if self._link.poll(timeout_s):
                outcome: RewardResult = self._link.recv()
                return outcome
        except EOFError, ConnectionError:
            self.stop()
            return RewardResult(error=f"its process ended with code {self._process.returncode}")
        self.stop()
        return RewardResult(error=f"it took more than {timeout_s:g} s")
