"""Commands for studies, which are grids of runs."""

import shutil
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import command, command_group, echo
from megadistill.commands.cli.arguments import Local, Overrides
from megadistill.commands.cli.campaigns import check_stages
from megadistill.common.utils.escaping import shell_word

study = command_group(
    "study",
    "Run a grid of methods, seeds and settings.\n\n"
    "`study CONFIG` is short for `study run CONFIG`. Follow a study with `megadistill status DIR`, "
    "and stop it with `megadistill cancel DIR`.",
    example="study configs/studies/main_embedded.yaml",
    implied=True,
)

Source = Annotated[
    str, Argument(metavar="CONFIG", help="A YAML config file, or a study's directory.")
]


@command(study, example="study run configs/studies/main_embedded.yaml --local --minutes 110")
def run(
    config: Source,
    overrides: Overrides = None,
    local: Local = False,
    minutes: Annotated[
        float | None,
        Option(
            min=1,
            metavar="N",
            help="Run on this machine with a time budget in minutes, and start no run that would "
            "exceed it. Rerun the command to continue.",
        ),
    ] = None,
) -> int:
    """Submit a study's unfinished runs, followed by its report.

    On a machine without Slurm they run here, one after another, unless the study was submitted to
    Slurm before.
    """
    from megadistill.commands.api.checks import check_run
    from megadistill.migrations.directories.saved_results import open_study

    loaded = open_study(config, overrides or ())
    check_stages(loaded.campaign)
    for stage in loaded.ready():
        check_run(str(stage.config), stage.args)
    if local or minutes or (shutil.which("sbatch") is None and not loaded.campaign.was_submitted):
        return 0 if loaded.run_here(minutes) else 1
    loaded.submit()
    echo(f"follow it with: megadistill status {shell_word(loaded.root)}")
    return 0


@command(study, example="study report runs/main_embedded")
def report(study: Source, overrides: Overrides = None) -> None:
    """Write tables, plots and an HTML page for the finished runs.

    Given a config file, the report covers the runs whose results are saved in its `results_dir`.
    """
    from megadistill.evaluate.study.work import write_report
    from megadistill.migrations.directories.saved_results import open_study

    echo(write_report(study, overrides or (), open_study))
