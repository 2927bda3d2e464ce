"""Commands for campaigns, which run several stages as dependent jobs."""

import shutil
from typing import TYPE_CHECKING, Annotated

from typer import Argument

from megadistill.commands.cli import workflows
from megadistill.commands.cli.application import check_words, command, command_group, echo
from megadistill.commands.cli.arguments import Local, Overrides, Source
from megadistill.common.utils.escaping import shell_word

if TYPE_CHECKING:
    from megadistill.launch.workflow.campaign import Campaign

campaign = command_group(
    "campaign",
    "Run a pipeline of stages as dependent Slurm jobs.\n\n"
    "`campaign CONFIG` is short for `campaign submit CONFIG`. Follow a campaign with "
    "`megadistill status DIR`, and stop it with `megadistill cancel DIR`.",
    example="campaign configs/campaign/embedded_table.yaml",
    implied=True,
)

Directory = Annotated[
    str, Argument(metavar="DIR", help="The campaign's directory, such as runs/embedded_table.")
]


def check_stages(chosen: Campaign) -> None:
    """Raise `ValueError` for an invalid command line, or a bad import path in unfinished work."""
    from megadistill.commands.api.checks import custom_problems, work_custom_problems
    from megadistill.config import ConfigError
    from megadistill.launch.workflow.run_stage import Gang

    for name, commands in chosen.commands().items():
        for words in commands:
            check_words(f"stages.{name}", words)
    problems: list[str] = []
    for name, stage in chosen.stages.items():
        if stage.is_done:
            continue
        if isinstance(stage, Gang):
            lines = custom_problems(stage.config)
        else:
            lines = work_custom_problems(chosen.config.stages[name])
        problems += [f"stages.{name}: {line}" for line in lines]
    if problems:
        raise ConfigError.listing(chosen.config.name, problems)


@command(campaign, example="campaign submit configs/campaign/embedded_table.yaml")
def submit(config: Source, overrides: Overrides = None, local: Local = False) -> int:
    """Submit a campaign's unfinished stages.

    On a machine without Slurm the stages run here, one after another, unless the campaign was
    submitted to Slurm before. The results of its refinements and evaluations are printed at the
    end, and by `megadistill report DIR`.
    """
    from megadistill.migrations.directories.upgrade import open_campaign, upgrade_campaign

    loaded = open_campaign(config, overrides or ())
    check_stages(loaded)
    upgrade_campaign(loaded)
    if local or (shutil.which("sbatch") is None and not loaded.was_submitted):
        if not loaded.run_here():
            return 1
        if text := workflows.campaign_results(loaded.root):
            echo(f"\n{text}")
        return 0
    loaded.submit()
    echo(f"follow it with: megadistill status {shell_word(loaded.root)}")
    return 0


@command(campaign, example="campaign resume runs/embedded_table")
def resume(directory: Directory, overrides: Overrides = None, local: Local = False) -> int:
    """Resubmit the stages that are neither done nor queued."""
    return submit(directory, overrides, local)
