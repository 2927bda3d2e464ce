"""The functions that ran, showed and canceled stages in 0.2 and 0.3, before they had one driver."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console, Group

from megadistill.cli import workflows
from megadistill.compat.upgrade import read_plan
from megadistill.launch.runtime.processes import say
from megadistill.launch.slurm import SlurmSilentError
from megadistill.launch.workflow import local, status, submit
from megadistill.launch.workflow.phase_records import PHASES
from megadistill.launch.workflow.records import Stage
from megadistill.launch.workflow.stages import StageState
from megadistill.support.terminal import plain_text


@dataclass(slots=True, kw_only=True)
class LocalStages:
    """Runs stages with their output in log files. None starts after a failure."""

    stages: Sequence[Stage]
    side_by_side: int

    def run(self, poll: local.Poll) -> list[Stage]:
        return local.LocalStages.of_phase(self.stages, self.side_by_side).run(poll)


def run_each(stages: Sequence[Stage]) -> Iterator[tuple[Stage, bool]]:
    """Run the stages lazily, yielding each one and whether it is done."""
    done: set[str] = set()
    for stage in stages:
        missing = [need for need in stage.needs if need not in done]
        if missing and not stage.is_done:
            say(f"{stage.name}: not run, it needs {', '.join(missing)}")
        elif local.run_stages([stage]):
            done.add(stage.name)
        yield stage, stage.name in done


def read_states(root: Path) -> list[StageState]:
    """Return the state of every stage. Raises `SlurmSilentError` if Slurm does not answer."""
    state = status.WorkflowState.of(root, read=read_plan)
    if state.slurm_error:
        raise SlurmSilentError(state.slurm_error)
    return state.states()


def table(states: Sequence[StageState]) -> Group:
    """Build a table with one row per stage, followed by each stage's last error."""
    errors = [plain_text(f"{state.name}: {state.detail}") for state in states if state.detail]
    return Group(status.stage_table(states), *errors)


def show(root: Path, console: Console, read_alarms: status.ReadAlarms = status.no_alarms) -> None:
    """Print the state of a workflow."""
    status.WorkflowState.of(root, read=read_plan).show(console, read_alarms)


def cancel_planned(root: Path) -> list[str]:
    """Cancel the Slurm jobs of every stage in a directory, and return their IDs."""
    return submit.cancel(submit.job_folders(read_plan(root).stages))


def is_pipeline(directory: str) -> bool:
    """Return whether a directory is the output of `recover` or `specialize`."""
    return (Path(directory) / PHASES).exists()


def pipeline_status(directory: str, *, watch: bool) -> None:
    """Show the progress of a pipeline, once or until it ends."""
    workflows.show(Path(directory).absolute(), watch=watch)
