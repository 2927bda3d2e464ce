"""Commands that show and validate configs, and that copy the packaged ones."""

import json
import sys
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import command, command_group, echo
from megadistill.commands.cli.arguments import Overrides, Source
from megadistill.config import KINDS, KindName, json_schema, kind_of, load
from megadistill.config import shipped as shipped
from megadistill.config.core_yaml import write_yaml
from megadistill.config.credentials import hide_secrets

config = command_group(
    "config",
    "Show or validate a config, or print the config schema.",
    example="config show configs/camopd/medical.yaml",
)
shipped_files = command_group(
    "recipes", "List or copy the packaged configs and job scripts.", example="recipes list"
)


@command(config, example="config show configs/camopd/medical.yaml batch.size=64")
def show(file: Source, overrides: Overrides = None) -> None:
    """Print a config with its includes, defaults and overrides applied."""
    settings = load(KINDS[kind_of(file)], file, overrides or ()).model_dump(mode="json")
    print(write_yaml(hide_secrets(settings)), end="")


@command(
    config,
    example=["config check my.yaml batch.size=64 --models", "config check configs/*/[!_]*.yaml"],
)
def check(
    words: Annotated[
        list[str],
        Argument(
            metavar="CONFIG",
            help="Config files or run directories. KEY=VALUE overrides apply to all of them.",
        ),
    ],
    models: Annotated[
        bool, Option("--models", help="Also check the models, data and disk space.")
    ] = False,
    endpoints: Annotated[
        bool, Option("--endpoints", help="Also send a small request to each endpoint.")
    ] = False,
) -> int:
    """Validate configs and list all of their problems.

    Each reward function is called once. The exit code is 1 if any config is invalid.
    """
    from megadistill.commands.cli.check import problem_of

    overrides = [word for word in words if "=" in word and not _path_exists(word)]
    files = [word for word in words if word not in overrides]
    if not files:
        raise ValueError(f"CONFIG: found only {' '.join(overrides)}, expected a file to check")
    reports = (
        problem_of(file, overrides, with_models=models, with_endpoints=endpoints) for file in files
    )
    problems = [report for report in reports if report]
    for problem in problems:
        echo(problem, file=sys.stderr)
    echo(f"{len(files) - len(problems)} of {len(files)} files are valid")
    return 1 if problems else 0


def _path_exists(word: str) -> bool:
    try:
        return Path(word).exists()
    except OSError:  # an override can be longer than any file name
        return False


@command(config, example="config schema --kind campaign")
def schema(
    kind: Annotated[KindName, Option(help="The kind of config.")] = "run",
    write: Annotated[
        str | None, Option(metavar="DIR", help="Write the schemas of all kinds to DIR instead.")
    ] = None,
) -> None:
    """Print the JSON schema of a config, for use in editors.

    These are the schemas in configs/schemas.
    """
    texts = {name: json.dumps(json_schema(KINDS[name]), indent=2) + "\n" for name in KINDS}
    if write is None:
        print(texts[kind], end="")
    else:
        for name, text in texts.items():
            (Path(write) / f"{name}.json").write_text(text, encoding="utf-8")


@command(shipped_files, "list", example="recipes list")
def list_shipped() -> None:
    """List the packaged configs and job scripts."""
    from rich.console import Console
    from rich.table import Table

    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(no_wrap=True, overflow="ignore")  # keep names whole, so they can be copied
    table.add_column(overflow="fold")
    for name, sentence in shipped.descriptions().items():
        table.add_row(name, sentence)
    Console().print(table)


@command(shipped_files, "copy", example="recipes copy camopd/medical .")
def copy_shipped(
    name: Annotated[
        str, Argument(metavar="NAME", help="A name from `recipes list`, or a folder of them.")
    ],
    directory: Annotated[
        str, Argument(metavar="DIR", help="The directory in which to create configs/ and slurm/.")
    ],
) -> None:
    """Copy a config or job script, and all the files that it refers to."""
    for path in shipped.copy(name, Path(directory)):
        print(path)
