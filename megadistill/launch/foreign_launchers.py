"""Environment variables inherited from other launchers, such as torchrun and srun."""

import re
from collections.abc import Mapping

LAUNCHER_VARIABLE = re.compile(
    r"((LOCAL|GROUP|ROLE)_)?(RANK|WORLD_SIZE)|ROLE_NAME|MASTER_(ADDR|PORT)|TORCHELASTIC_\w+"
)
"""Matches the variables with which a launcher makes a process a rank of torch.distributed."""
WANDB_SERVICE = "WANDB_SERVICE"
"""The socket of a program that has called `wandb.init`. A job on another node cannot reach it."""


def without_launcher(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a child process, which belongs to no other program's ranks.

    Job scripts and Enroot's PyTorch hook export RANK and WORLD_SIZE for each task of a job.
    """
    return {
        name: value
        for name, value in environment.items()
        if name != WANDB_SERVICE and not LAUNCHER_VARIABLE.fullmatch(name)
    }


def local_run_warning(environment: Mapping[str, str]) -> str | None:
    """Say why a run on this machine alone may not be what a job's author meant, or return None.

    This is no error, because each task may train a run of its own.
    """

    def count(name: str) -> int:
        return int(text) if (text := environment.get(name, "")).isdigit() else 1

    is_task = "SLURM_STEP_NUM_TASKS" in environment
    copies = count("SLURM_STEP_NUM_TASKS")
    if "TORCHELASTIC_RUN_ID" in environment:
        copies = max(copies, count("WORLD_SIZE"))
    nodes = count("SLURM_JOB_NUM_NODES")
    if copies > 1:
        problem = f"This is one of {copies} launched copies, and each starts a separate run."
    elif nodes > 1 and not is_task:
        problem = f"This run uses only one of the job's {nodes} nodes."
    else:
        return None
    return (
        f"{problem} To train one run on all nodes, use `srun --ntasks-per-node=1 megadistill node "
        "CONFIG` or `megadistill submit CONFIG`, without torchrun."
    )
