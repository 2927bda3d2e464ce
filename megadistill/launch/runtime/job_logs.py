"""The logs of submitted jobs, which are all that a job leaves if it crashes early."""

from pathlib import Path

from megadistill.launch.runtime.processes import last_lines

SUCCESS = "Job completed successfully"
"""submitit's log message for a task whose function has returned."""


def unfinished_log(root: Path, job: str) -> Path | None:
    """Return the log of the first task that did not succeed, of a job submitted from `root`."""
    for log in sorted(root.glob(f"jobs/*/{job}_*log.out")):
        tail = "".join(last_lines(log))
        if tail and SUCCESS not in tail:
            return log
    return None
