"""The process that runs one node's part of a training run within a pipeline's job."""

import signal
import sys
from pathlib import Path

from megadistill.launch.runtime.node import run_node
from megadistill.launch.runtime.processes import ERROR_PREFIX, MISTAKE, say
from megadistill.launch.runtime.stopping import STOP_SIGNALS
from megadistill.recipes.scheduler.allocation.assignments import RunWork, read_work


def main() -> int:
    """Run the assignment whose file is the only argument."""
    work = read_work(Path(sys.argv[1]))
    assert isinstance(work, RunWork)
    STOP_SIGNALS[signal.SIGINT] = "the pipeline's job is stopping"  # It has no terminal.
    try:
        return run_node(work.run, context=work.context)
    except ValueError as error:
        say(f"{ERROR_PREFIX}{error}")
        return MISTAKE


if __name__ == "__main__":
    sys.exit(main())
