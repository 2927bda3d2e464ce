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

from megadistill.config.environments import EnvironmentConfig
from megadistill.config.rows import Tool
from megadistill.environments.calls import as_output
from megadistill.environments.convention import Environment, Function, UserCode, load_code
from megadistill.support.extensions import ExtensionError, user_code
from megadistill.support.media_packages import PROBES


class _TimeLimit(BaseException):
    """The interruption of a slow call, which `except Exception` in a tool does not catch."""


class _Session:
    """The requests that a worker answers."""

    def __init__(self, config: EnvironmentConfig, code: UserCode | None) -> None:
        self._config = config
        self._code = code
        self._environments: dict[str | None, Environment] = {}
        self._name: str | None = None

    def describe(self) -> list[tuple[str | None, list[Tool], bool, bool]]:
        """List each environment's name and tools, and whether it has a text step and a reward."""
        environments = {name: self._get(name) for name in self._load().factories or [None]}
        return [
            (name, list(map(_schema, one.tools.values())), one.has_step, one.has_reward)
            for name, one in environments.items()
        ]

    def reset(self, name: str | None, row: Mapping[str, Any], seed: int) -> str:
        self._load()
        self._name = name
        seed_generators(seed + 1)
        environment = self._get(name)
        seed_generators(seed)  # `reset` draws the same numbers in a new instance and a reused one.
        with user_code("reset"):
            return as_output(environment.reset(row, seed))

    def call(self, name: str, arguments: Mapping[str, Any]) -> str:
        result = self._get(self._name).call(name, arguments)
        return as_output(result, self._config.max_output_chars)

    def step(self, text: str) -> str | None:
        with user_code("step"):
            reply = self._get(self._name).step(text)
        return None if reply is None else as_output(reply, self._config.max_output_chars)

    def reward(self, row: Mapping[str, Any]) -> float | None:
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


def _schema(function: Function) -> Tool:
    """Return the definition that transformers would pass to a chat template."""
    # transformers would spend seconds on importing these. This process plays no episode.
    for package in ("torch", *PROBES):
        sys.modules.setdefault(package, None)  # type: ignore[arg-type]
    os.environ["TRANSFORMERS_NO_ADVISORY_WARNINGS"] = "1"
    from transformers.utils.chat_template_utils import get_json_schema  # noqa: PLC0415

    try:
        return get_json_schema(function)
    except Exception as error:  # noqa: BLE001 - evaluating a type hint can raise anything
        key = "tools"
        advice = "A tool needs type hints and a docstring with an `Args:` section."
        if hasattr(function, "__self__"):
            key = "import_path"
            advice += " Every public method is a tool, except `reset`, `get_reward` and "
            advice += "`step(self, text: str) -> str | None`."
        reason = str(error).rstrip(".!")
        raise ExtensionError(f"{key}: tool {function.__name__!r}: {reason}. {advice}") from None
