"""A helper process that kills a node's roles when the node process itself is killed.

It is run by file path and reads `add PID` and `drop PID` lines from the node process. At end of
input, which also follows a SIGKILL of the node process, it sends SIGKILL to every process group
that it still tracks. Parent-death signals would miss an engine's children.
"""

import os
import signal
import sys


def main() -> None:
    """Read stdin until it closes, then kill the remaining process groups."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    groups: set[int] = set()
    for line in sys.stdin:
        action, _, group = line.partition(" ")
        if action == "add":
            groups.add(int(group))
        else:
            groups.discard(int(group))
    for group in groups:
        try:
            os.killpg(group, signal.SIGKILL)
        except ProcessLookupError:
            continue


if __name__ == "__main__":
    main()
