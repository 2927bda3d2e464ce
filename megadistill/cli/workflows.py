"""`status` and `cancel` for the directories that hold stages."""

import sys
from pathlib import Path

from megadistill.cli.application import echo


def show(root: Path, *, watch: bool) -> None:
    """Show the progress of a workflow, once or until it ends."""
    from megadistill.compat.upgrade import read_plan
    from megadistill.launch.workflow import status
    from megadistill.report.alarms import read_recipe_alarms
    from megadistill.support.terminal import plain_console

    if watch:
        status.watch(root, plain_console(), read_recipe_alarms, read_plan)
    else:
        status.WorkflowState.of(root, read=read_plan).show(plain_console(), read_recipe_alarms)


def cancel(directory: str) -> int:
    """Cancel a workflow's jobs, or stop its process. Return 1 if a stage is out of reach."""
    from megadistill.compat.upgrade import read_plan
    from megadistill.launch.workflow import status

    root = Path(directory).absolute()
    jobs, was_running = status.cancel(root, read_plan)
    if jobs:
        echo(f"{directory}: cancelled Slurm job{'s' if jobs[1:] else ''} {', '.join(jobs)}")
    elif was_running:
        echo(f"{directory}: its process will save the work in progress and stop")
    elif running := [s.name for s in status.read_states(root, read_plan) if s.status == "running"]:
        echo(
            f"megadistill: {directory}: stage {', '.join(running)} is running outside Slurm. "
            "Press Ctrl-C in the terminal that started it.",
            file=sys.stderr,
        )
        return 1
    else:
        echo(f"{directory}: nothing to cancel, the work is neither queued nor running")
    return 0
