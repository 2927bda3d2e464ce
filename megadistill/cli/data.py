"""Commands that build and inspect training data."""

import logging
from pathlib import Path
from typing import Annotated

from typer import Option

from megadistill.cli.application import app, command, command_group, echo
from megadistill.cli.arguments import Overrides, RunOrSource, Source, Wait
from megadistill.config import PrepareConfig, RefineConfig, load, resolve_path

data = command_group(
    "data",
    "Show a run's training data as the model sees it.",
    example="data show configs/embedded/sft_medical.yaml",
)


@command(data, example="data show my.yaml --pool domain --count 5")
def show(
    config: RunOrSource,
    overrides: Overrides = None,
    pool: Annotated[str | None, Option(metavar="NAME", help="Show only this pool.")] = None,
    count: Annotated[int, Option(min=0, metavar="N", help="Examples to show per pool.")] = 3,
    full: Annotated[bool, Option("--full", help="Do not shorten long passages.")] = False,
) -> None:
    """Print training examples with their trained tokens highlighted, and length statistics.

    The statistics include the number of examples that were dropped, by reason. Only the student's
    tokenizer and config are needed, not its weights.
    """
    from megadistill.api.inputs import load_run
    from megadistill.cli.show_data import show_data

    settings, run = load_run(config, overrides or ())
    logging.basicConfig(format="warning: %(message)s")
    show_data(run.as_begun(settings), pool, count, full=full)


@command(app, example="prepare configs/prepare/nemotron_10k.yaml --download-only")
def prepare(
    config: Source,
    overrides: Overrides = None,
    download_only: Annotated[
        bool,
        Option("--download-only", help="Only download the inputs, to run offline later."),
    ] = False,
) -> None:
    """Build training sets from published datasets."""
    from megadistill.launch.allowed_paths import check_root
    from megadistill.prepare.pipeline import run_preparation

    settings = load(PrepareConfig, config, overrides or ())
    check_root("output_dir", Path(resolve_path(settings.output_dir)))
    logging.basicConfig(format="%(message)s")
    logging.getLogger("megadistill.prepare").setLevel(logging.INFO)
    echo(run_preparation(settings, download_only=download_only))


@command(app, example="refine configs/embedded/raft_refine.yaml")
def refine(config: Source, overrides: Overrides = None, wait: Wait = False) -> None:
    """Rewrite, filter and fuse answers (stage 1 of RAFT).

    If the config has a `cluster` section, the work is submitted to Slurm. Otherwise it runs on this
    machine. Rerunning skips completed shards.
    """
    from megadistill.refine.pipeline import run_refinement

    echo(run_refinement(load(RefineConfig, config, overrides or ()), wait=wait))
