"""Arguments and options that several commands share."""

from typing import Annotated

from typer import Argument, Option

Source = Annotated[str, Argument(metavar="CONFIG", help="A YAML config file.")]
RunOrSource = Annotated[
    str, Argument(metavar="CONFIG", help="A YAML config file, or a run directory.")
]
Overrides = Annotated[
    list[str] | None,
    Argument(
        metavar="KEY=VALUE",
        help="Config overrides, such as batch.size=64, or YAML files to merge into the config.",
    ),
]
Run = Annotated[str, Argument(metavar="RUN", help="A run directory, such as runs/camopd_medical.")]
WorkDirectory = Annotated[
    str,
    Argument(
        metavar="DIR", help="The directory of a run, campaign, study, evaluation or refinement."
    ),
]
Wait = Annotated[bool, Option("--wait", help="Wait for the submitted Slurm jobs to end.")]
Local = Annotated[bool, Option("--local", help="Run on this machine, even if Slurm is available.")]
