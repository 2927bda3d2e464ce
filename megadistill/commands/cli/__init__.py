"""The command line. Each command imports its implementation when it runs, to keep `--help` fast."""

import sys
from collections.abc import Sequence
from io import TextIOWrapper

from megadistill.commands.cli import (  # noqa: F401 - importing a module registers its commands
    campaigns,
    cluster,
    configs,
    convert,
    data,
    diagnosis,
    evaluation,
    fitting,
    hub,
    internal,
    pipelines,
    planning,
    runs,
    sharing,
    studies,
)
from megadistill.commands.cli.application import app
from megadistill.common.utils.logs import escape_log_messages


def main(argv: Sequence[str] | None = None) -> None:
    """Run the `megadistill` command. A user error prints one message and exits with code 2."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # the locale may not be able to encode everything
    escape_log_messages()
    app(None if argv is None else list(argv), prog_name="megadistill")
