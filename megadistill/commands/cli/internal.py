"""Commands that job scripts and the API call. They are hidden from the list of commands."""

import os
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import app, check_words, command
from megadistill.commands.cli.arguments import Overrides, RunOrSource


@command(app, hidden=True, example="node configs/camopd/medical.yaml")
def node(config: RunOrSource, overrides: Overrides = None) -> int:
    """Run this node's part of a training run.

    Call it from an sbatch script through srun, with one task per node.
    """
    from megadistill.commands.api.checks import check_run
    from megadistill.commands.api.inputs import load_run
    from megadistill.launch.foreign_jobs import prepare_task
    from megadistill.launch.job_shape import with_job_shape
    from megadistill.launch.runtime.node import run_node
    from megadistill.launch.runtime.node_context import slurm_context

    context = slurm_context()
    changes = with_job_shape(config, overrides or (), context.num_nodes, context.second_component)
    prepare_task(load_run(config, changes)[0].cluster, context.num_nodes)
    check_run(config, changes, context)
    return run_node(config, changes, context=context)


@command(app, "job-config", hidden=True, example="job-config configs/camopd/medical.yaml --setup")
def job_config(
    config: RunOrSource,
    overrides: Overrides = None,
    setup: Annotated[
        bool,
        Option("--setup", help="After a line `...`, add shell code that applies its `cluster`."),
    ] = False,
) -> None:
    """Print a run's resolved config for the nodes of this batch job."""
    from megadistill.commands.api.inputs import load_run
    from megadistill.config import dump
    from megadistill.launch.foreign_jobs import script_setup
    from megadistill.launch.job_shape import batch_shape, with_job_shape

    nodes, second_component = batch_shape(os.environ)
    resolved, _ = load_run(config, with_job_shape(config, overrides or (), nodes, second_component))
    print(dump(resolved), end="")
    if setup:
        print("...")  # The end of a YAML document.
        print(script_setup(resolved.cluster.model_copy(update={"nodes": nodes})))


@command(app, "check-words", hidden=True, example="check-words KEY -- eval eval.yaml")
def check_command_line(
    key: Annotated[str, Argument(metavar="KEY", help="The setting that holds the command line.")],
    words: Annotated[list[str], Argument(metavar="WORDS", help="The command line, after `--`.")],
) -> None:
    """Parse a command line without running it."""
    check_words(key, words)


@command(app, hidden=True, example="shard runs/NAME/stages/STAGE/shards/KEY")
def shard(
    directory: Annotated[
        str, Argument(metavar="DIR", help="The shard's directory, which describes its work.")
    ],
) -> None:
    """Make one attempt at one shard of a stage."""
    from megadistill.common.utils.signal_mask import keep_sigterm_blocked
    from megadistill.migrations.directories.upgrade import run_shard

    keep_sigterm_blocked()
    run_shard(Path(directory))
