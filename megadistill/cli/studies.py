"""Verbs of a study: a grid of runs and the work that they share."""

import shutil
from typing import Annotated

from typer import Argument, Option

from megadistill.cli.campaigns import Local, check_stages
from megadistill.cli.verbs import Overrides, family, verb

study = family(
    "study",
    "Grids of runs, method x seed x any setting. `study CONFIG` is short for `study run CONFIG`.",
    example="study configs/studies/main_embedded.yaml",
    implied=True,
)

Source = Annotated[str, Argument(metavar="CONFIG", help="YAML file, or a study's directory")]


@verb(study, example="study run configs/studies/main_embedded.yaml --local --minutes 110")
def run(
    config: Source,
    overrides: Overrides = None,
    local: Local = False,
    minutes: Annotated[
        float | None,
        Option(
            min=1, help="Run here, and begin no run that would not end within so many; go on later."
        ),
    ] = None,
) -> int:
    """Submit what is not done, and the page behind it; without Slurm, run it here."""
    from megadistill.cli.check import check_run
    from megadistill.study.work import Study

    chosen = Study.load(config, overrides or ())
    check_stages(chosen.campaign)
    for stage in chosen.ready():
        check_run(str(stage.config), stage.args)
    if local or minutes or (shutil.which("sbatch") is None and not chosen.campaign.was_submitted):
        return 0 if chosen.run_here(minutes) else 1
    chosen.submit()
    print(f"follow it with: megadistill campaign status {chosen.root}")
    return 0


@verb(study, example="study report runs/main_embedded")
def report(study: Source, overrides: Overrides = None) -> None:
    """Tables, pictures and page of what is finished by now, or of a file's study whose figures are kept."""
    from megadistill.study.work import write_report

    print(write_report(study, overrides or ()))
