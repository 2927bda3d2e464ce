"""Lets the commands that inspect a stored run find its inputs from any directory."""

import os
from contextlib import AbstractContextManager, chdir, nullcontext

from megadistill.config import RunConfig
from megadistill.launch.run_inputs import inputs_of
from megadistill.launch.rundir import RunDir


def in_working_directory(run: RunDir | None, config: RunConfig) -> AbstractContextManager[None]:
    """Enter the directory that a stored run was started from, where its relative paths lead.

    Nothing changes without a run, or if an input is found only from the current directory, as
    after the run has been copied elsewhere.
    """
    if run is None:
        return nullcontext()
    start = run.working_directory(config)
    paths = [section.path for section in inputs_of(config).values()]
    has_moved = any(os.path.lexists(path) and not os.path.lexists(start / path) for path in paths)
    return nullcontext() if has_moved else chdir(start)
