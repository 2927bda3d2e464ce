"""Gathers the logs of a job's processes, and finds the exceptions in them."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

PATTERNS = ("*.log", "metrics.jsonl")
MAX_LOG_CHARACTERS = 200_000
"""Only this much of the end of each file is kept."""
HEADER = re.compile(r"Traceback \(most recent call last\):|Fatal Python error: ")
CHAINED = ("During handling of the above exception", "The above exception was the direct cause")
MAX_FRAME_LINES = 12
MAX_MESSAGE_LINES = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """An exception, or the signal that ended a process."""

    log: str
    error: str
    traceback: str
    """The innermost frames and the message, after those of the exception that first caused it."""


def read_logs(folders: Sequence[Path]) -> dict[str, str]:
    """Read the logs and metrics under a job's folders, by their relative paths."""
    texts = {}
    for folder in folders:
        for file in sorted(file for pattern in PATTERNS for file in folder.rglob(pattern)):
            try:
                text = file.read_text(encoding="utf-8", errors="replace")
            except FileNotFoundError:  # A running job has just replaced it.
                continue
            texts[str(file.relative_to(folder.parent))] = text[-MAX_LOG_CHARACTERS:]
    return texts


def crashes(logs: dict[str, str]) -> list[Crash]:
    """Return the last exception of each process, and then all that the job itself has caught."""
    found: dict[str, Crash] = {}
    for name in sorted(logs, key=lambda name: name.endswith("stage.log")):
        own = list(_crashes(name.partition("/")[2], logs[name].splitlines()))
        for crash in own if name.endswith("stage.log") else own[-1:]:
            # A launcher repeats its processes' errors. Stacks of a hang all have the same error.
            found.setdefault(crash.traceback if "Fatal" in crash.error else crash.error, crash)
    return list(found.values())


def _crashes(name: str, lines: Sequence[str]) -> Iterator[Crash]:
    cause = ""
    for index, line in enumerate(lines):
        if not (header := HEADER.search(line)):
            continue
        # torch and vLLM put the same prefix before every line.
        rest = [later[header.start() :] for later in lines[index + 1 : index + 1000]]
        if header[0].startswith("Fatal"):  # Its innermost frames come first.
            threads = "\n".join(rest).partition("Current thread's C stack")[0]
            stack = threads[max(threads.find("Current thread"), 0) :].splitlines()
            error = line[header.start() :]
            yield Crash(log=name, error=error, traceback="\n".join(stack[:MAX_FRAME_LINES]))
            continue
        frames = list(takewhile(lambda text: text.startswith(" "), rest))
        after = rest[len(frames) :]
        message = list(takewhile(lambda text: text and not HEADER.search(text), after))
        frames = [frame for frame in frames if frame.strip(" ^~")]
        text = "\n".join([*frames[-MAX_FRAME_LINES:], *message[:MAX_MESSAGE_LINES]])
        following = " ".join(after[len(message) :][:2])
        if any(phrase in following for phrase in CHAINED):
            cause = cause or f"{text}\n\nwhich caused:\n"
        elif message:
            yield Crash(log=name, error=message[0], traceback=cause + text)
            cause = ""
