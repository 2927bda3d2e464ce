"""Commands that job scripts call. They are hidden from the list of commands."""

from pathlib import Path
from typing import Annotated

from typer import Argument

from megadistill.cli.application import app, command
from megadistill.cli.arguments import Overrides, RunOrSource


@command(app, hidden=True, example="node configs/camopd/medical.yaml")
def node(config: RunOrSource, overrides: Overrides = None) -> int:
    """Run this node's part of a training run.

    Call it from an sbatch script through srun, with one task per node.
    """
    from megadistill.api.checks import check_run
    from megadistill.launch.runtime.node import run_under_slurm
    from megadistill.launch.runtime.node_context import slurm_context

    check_run(config, overrides or (), slurm_context())
    return run_under_slurm(config, overrides or ())


@command(app, hidden=True, example="shard runs/NAME/stages/STAGE/shards/KEY")
def shard(
    directory: Annotated[
        str, Argument(metavar="DIR", help="The shard's directory, which describes its work.")
    ],
) -> None:
    """Make one attempt at one shard of a stage."""
    from megadistill.compat.upgrade import run_shard
    from megadistill.support.signal_mask import keep_sigterm_blocked

    keep_sigterm_blocked()
    run_shard(Path(directory))
