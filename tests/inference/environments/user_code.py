"""Tools and environments as users write them, including faulty ones. Workers import this module."""

import asyncio
import multiprocessing
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Literal

import numpy as np


def misbehave(how: str) -> object:
    """Fail, or return something awkward.

    Args:
        how: A key of `FAULTS`.
    """
    return FAULTS[how]()


def _hang_for_good():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    time.sleep(600)


def _start_daemon():
    command = "sleep 600 >/dev/null & echo $!"
    return int(subprocess.check_output(command, shell=True, start_new_session=True))


def _terminate_children():
    program = subprocess.Popen(["sleep", "600"])
    program.terminate()
    fork = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    fork.start()
    fork.terminate()
    fork.join()
    return program.wait(), fork.exitcode


FAULTS = {
    "terminate": _terminate_children,
    "raise": lambda: 1 / 0,
    "exit": lambda: sys.exit("bye"),
    "input": input,
    "hang": lambda: time.sleep(600),
    "hang_for_good": _hang_for_good,
    "crash": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "print": lambda: sys.stdout.write("x" * 2**22),
    "fork": lambda: os.fork() > 0,
    "daemon": _start_daemon,
    "pid": os.getpid,
    "long": lambda: "y" * 10**6,
    "surrogate": lambda: "a\ud800",
    "blocks": lambda: [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}],
    "image": lambda: [{"type": "image", "image": None}],
    "rows": lambda: [("pear", np.int64(3), Path("crate"))] * 4,
    "list": lambda: [{"type": "fruit"}],
}


async def convert(value: float, unit: Literal["km", "m"] = "m", note: str | None = None) -> float:
    """Convert a length to meters.

    Args:
        value: The length. A negative one hangs.
        unit: Its unit.
        note: Any text.

    Returns:
        The length in meters.
    """
    await asyncio.sleep(600 if value < 0 else 0)
    return value * 1000 if unit == "km" else value


def meet(file: str, count: int) -> str:
    """Wait until several calls are running at once.

    Args:
        file: A file that counts the calls.
        count: Their number.
    """
    with Path(file).open("a") as stream:
        stream.write(".")
    while Path(file).stat().st_size < count:
        time.sleep(0.5)
    return "met"


class Counter:
    """An environment in TRL's convention, with a tool named `step`."""

    misbehave = staticmethod(misbehave)

    def __init__(self):
        self.num_resets = 0
        self.row = {}

    def reset(self, **row):
        self.num_resets += 1
        self.row = row
        self.count = 0
        self._fail_in("reset")
        return f" Reset {self.num_resets} with {sorted(row)}."

    def step(self, text: str) -> int:
        """Count characters.

        Args:
            text: The characters.
        """
        self.count += len(text)
        return self.count

    async def get_reward(self):
        self._fail_in("reward")
        return self.row.get("value", self.count)

    @property
    def unreadable(self):
        raise AssertionError

    def _fail_in(self, method):
        if method in self.row:
            misbehave(self.row[method])

    def __del__(self):
        if "farewell" in self.row:
            Path(self.row["farewell"]).touch()


class Dice:
    def reset(self, seed=None, flaky=None):
        if flaky and not Path(flaky).exists():
            Path(flaky).touch()
            raise ConnectionError
        return f" {seed} {np.random.randint(1000)} {random.random()}"

    def step(self, text: str) -> str | None:
        """Roll again.

        Args:
            text: The model's turn.
        """
        if text in FAULTS:
            return misbehave(text)
        return None if text == "stop" else str(random.random())


class Unseeded:
    def reset(self):
        return os.urandom(8).hex()


class Undocumented(Unseeded):
    def step(self, action: str) -> str | None:
        return action


ENVIRONMENTS = {"counter": Counter, "dice": Dice}


def count_rows(completions, **kwargs):
    assert completions[0][-1]["role"] == "assistant"
    results = [turn["content"] for turn in completions[0] if turn["role"] == "tool"]
    return [sum(rows.count(("pear", 3, Path("crate"))) for rows in results)]


def bonus(environments, completions, completion_ids, **kwargs):
    if "bonus" not in kwargs:
        return [None]
    assert [turn["role"] for turn in completions[0]] == ["assistant", "tool", "assistant"]
    assert completions[0][0]["tool_calls"][0]["function"]["name"] == "step"
    return [environments[0].count * kwargs["bonus"][0] + len(completion_ids[0])]
