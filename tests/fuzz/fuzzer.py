"""Checks that every input gives a parser's result or a `ValueError` with a message, quickly.

Run it as `python -m tests.fuzz.fuzzer --minutes 10`. A failure names its target and seed, and
`--target NAME --seed N --minutes 0` repeats it.
"""

import argparse
import logging
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from tests.fuzz.targets import TARGETS

MAX_CPU_SECONDS = 3
"""The time for one input, which is at most about 100 kB."""


class TooSlow(BaseException):
    """Interrupts a parser, which must not catch it as one of its own errors."""


@contextmanager
def cpu_limit() -> Iterator[None]:
    """Raise `TooSlow` in a block that computes for too long. Time spent waiting does not count."""

    def interrupt(*_: object) -> None:
        raise TooSlow(f"took more than {MAX_CPU_SECONDS} CPU seconds")

    previous = signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, MAX_CPU_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)


def try_input(target: str, seed: int, folder: Path) -> None:
    """Parse one input, and raise whatever is not a `ValueError` with a message."""
    trial = TARGETS[target](Random(seed), folder)
    try:
        with cpu_limit():
            trial()
    except (Exception, TooSlow) as error:
        if not (isinstance(error, ValueError) and str(error)):
            error.add_note(f"--target {target} --seed {seed}: {trial.args!r:.600}")
            raise


def fuzz(target: str, seed: int, cpu_seconds: float, folder: Path) -> int:
    """Try the seeds from `seed` on, and print each kind of failure once. Return their number."""
    deadline = time.process_time() + cpu_seconds
    failures: Counter[object] = Counter()
    num_inputs = 0
    while not num_inputs or time.process_time() < deadline:
        try:
            try_input(target, seed + num_inputs, folder)
        except (Exception, TooSlow) as error:  # noqa: BLE001 - it is reported
            frames = traceback.extract_tb(error.__traceback__)
            ours = [frame for frame in frames if "/megadistill/" in frame.filename] or frames
            kind = (type(error), ours[-1].filename, ours[-1].lineno)
            failures[kind] += 1
            if failures[kind] == 1:
                sys.stdout.writelines(traceback.format_list(ours[-2:]))
                sys.stdout.writelines(traceback.format_exception_only(error))
        num_inputs += 1
    sys.stdout.write(f"{target}: {failures.total()} of {num_inputs:,} inputs failed\n")
    sys.stdout.flush()
    return failures.total()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1, help="CPU minutes for all targets")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first input")
    parser.add_argument("--target", choices=TARGETS, action="append", help="default: all")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    targets = options.target or list(TARGETS)
    seconds = 60 * options.minutes / len(targets)
    with tempfile.TemporaryDirectory() as folder:
        return int(sum(fuzz(name, options.seed, seconds, Path(folder)) for name in targets) > 0)


if __name__ == "__main__":
    raise SystemExit(main())
