"""Commands that build training data."""

import logging
from pathlib import Path
from typing import Annotated

from typer import Option

from megadistill.cli.application import app, command
from megadistill.cli.arguments import Overrides, Source, Wait
from megadistill.config import PrepareConfig, RefineConfig, load, resolve_path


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
    print(run_preparation(settings, download_only=download_only))


@command(app, example="refine configs/embedded/raft_refine.yaml")
def refine(config: Source, overrides: Overrides = None, wait: Wait = False) -> None:
    """Rewrite, filter and fuse answers (stage 1 of RAFT).

    If the config has a `cluster` section, the work is submitted to Slurm. Otherwise it runs on this
    machine. Rerunning skips completed shards.
    """
    from megadistill.refine.pipeline import run_refinement

    print(run_refinement(load(RefineConfig, config, overrides or ()), wait=wait))
