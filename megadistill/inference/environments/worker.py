"""The process of one episode, which runs the user's code.

Each request is a line of JSON with a method of `_Session`, its arguments and a time limit. Each
answer is a line with a `value` or an `error`.
"""

import gc
import json
import os
import random
import signal
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NoReturn

import numpy.random

from megadistill.common.utils.extensions import user_code
from megadistill.config.environments import EnvironmentConfig
from megadistill.config.rows import Tool
from megadistill.inference.environments.convention import Environment, UserCode, as_text, load_code
from megadistill.inference.environments.definitions import checked_definition, definition
from megadistill.inference.environments.results import as_json_list, as_output


class _TimeLimit(BaseException):
    """The interruption of a slow call, which `except Exception` in a tool does not catch."""


class _Session:
    """The requests that a worker answers."""

    def __init__(self, config: EnvironmentConfig, code: UserCode | None) -> None:
        self._config = config
        self._code = code
        self._environments: dict[str | None, Environment] = {}
        self._name: str | None = None
        self._lists: dict[int, list[Any]] = {}
        """The lists that this episode's tools returned, by their position in the completion."""

    def describe(self) -> list[tuple[str | None, list[Tool], list[Tool], bool, bool]]:
        """List each environment's name and the fields of its `Description`."""
        environments = {name: self._get(name) for name in self._load().factories or [None]}
        return [
            (
                name,
                list(map(definition, one.tools.values())),
                list(map(checked_definition, one.tools.values())),
                one.has_step,
                one.has_reward,
            )
            for name, one in environments.items()
        ]

    def reset(self, name: str | None, row: Mapping[str, Any], seed: int) -> str:
        self._load()
        self._name = name
        self._lists = {}
        seed_generators(seed + 1)
        environment = self._get(name)
        seed_generators(seed)  # `reset` draws the same numbers in a new instance and a reused one.
        with user_code("reset"):
            return as_output(environment.reset(row, seed))

    def call(self, name: str, arguments: Mapping[str, Any], position: int) -> tuple[str, Any]:
        """Return the result for the model and for rewards, to which TRL passes a list as it is."""
        result = self._get(self._name).call(name, arguments)
        text = as_output(as_text(result), self._config.max_output_chars)
        if not isinstance(result, list):
            return text, text
        if self._config.reward_functions:
            self._lists[position] = list(result)
        return text, as_json_list(result)

    def step(self, text: str) -> str | None:
        with user_code("step"):
            reply = self._get(self._name).step(text)
        return None if reply is None else as_output(reply, self._config.max_output_chars)

    def reward(self, row: Mapping[str, Any]) -> float | None:
        for position, message in enumerate(row.get("completions", ())):
            message["content"] = self._lists.get(position, message["content"])
        with user_code("the reward"):
            return self._get(self._name).reward(row)

    def close(self) -> None:
        """Drop the instances, so that their finalizers can delete files or end remote sessions."""
        self._environments.clear()
        gc.collect()

    def _load(self) -> UserCode:
        if self._code is None:
            seed_generators(0)
            self._code = load_code(self._config)
        return self._code

    def _get(self, name: str | None) -> Environment:
        if name not in self._environments:
            with user_code("creating the environment"):
                self._environments[name] = Environment(self._load(), name)
        return self._environments[name]


def serve(link: socket.socket, config: EnvironmentConfig, code: UserCode | None) -> None:
    """Answer requests until the socket is closed. `code` is None if it is not imported yet."""
    session = _Session(config, code)
    pid = os.getpid()
    for line in link.makefile("rb"):
        method, arguments, timeout_s = json.loads(line)
        answer: dict[str, Any]
        try:
            with _time_limit(timeout_s):
                answer = {"value": getattr(session, method)(*arguments)}
        except _TimeLimit:
            answer = {"timed_out": True}
        except BaseException as error:  # noqa: BLE001 - a tool may even call sys.exit
            limit = config.max_output_chars if method == "call" else None
            answer = {"error": as_output(str(error) or type(error).__name__, limit)}
        if os.getpid() != pid:  # The user's code forked, and its child returned too.
            return
        link.sendall(json.dumps(answer).encode() + b"\n")


def seed_generators(seed: int) -> None:
    """Seed the global generators of Python, NumPy and, if the user's code imported it, PyTorch."""
    random.seed(seed)
    numpy.random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.manual_seed(seed)


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    def interrupt(*_: object) -> NoReturn:
        raise _TimeLimit

    signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
