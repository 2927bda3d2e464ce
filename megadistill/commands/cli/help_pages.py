"""The layout of the help pages: commands grouped by task, and summaries that are never truncated.

Contexts and formatters are typed as `Any`, because Typer has no public names for them.
"""

import inspect
from typing import Any

from typer.core import TyperCommand, TyperGroup

SECTIONS = {
    "Check the installation": ("doctor", "verify"),
    "Train with CaMOPD or RAFT": ("download", "prepare", "refine", "train", "submit"),
    "Follow a run": ("status", "cancel", "report", "samples", "share"),
    "Convert and evaluate the result": ("convert", "push", "eval"),
    "Configure your own run": ("new", "recipes", "config", "data", "plan"),
    "Compare and analyze runs": ("campaign", "study", "gradients", "profile"),
    "Recipes (experimental)": ("diagnose", "recover", "specialize", "fit"),
}
"""The headings of the top-level help, and the commands under each."""


def summary(help_text: str | None) -> str:
    """Return the first paragraph of a help text, on one line."""
    return " ".join(inspect.cleandoc(help_text or "").partition("\n\n")[0].split())


def examples(*lines: str) -> str:
    """Return the end of a help page, which shows these command lines."""
    # A paragraph that starts with \b is not rewrapped, so its lines can be copied.
    heading = "Example:" if len(lines) == 1 else "Examples:"
    return "\n".join(["\b", heading, *(f"  megadistill {line}" for line in lines)])


class CommandHelp(TyperCommand):
    """The help page of a command."""

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the whole summary. The formatter wraps it if the terminal is narrow."""
        return summary(self.help)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """List arguments without their Python types."""
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for parameter in self.get_params(ctx):
            if (record := parameter.get_help_record(ctx)) is None:
                continue
            name, text = record
            if parameter.param_type_name == "argument":
                sections["Arguments"].append((name.partition(" ")[0], text))
            else:
                sections["Options"].append((name, text))
        for heading, rows in sections.items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        _write_epilog(self.epilog, formatter)


class GroupHelp(TyperGroup):
    """The help page of a group of subcommands."""

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the whole summary. The formatter wraps it if the terminal is narrow."""
        return summary(self.help)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        _write_epilog(self.epilog, formatter)


class RootHelp(GroupHelp):
    """The top-level help page."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """List the commands by task, and then the options."""
        width = max(len(name) for names in SECTIONS.values() for name in names)
        for heading, names in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [(name.ljust(width), summary(self.commands[name].help)) for name in names]
                )
        records = [parameter.get_help_record(ctx) for parameter in self.get_params(ctx)]
        with formatter.section("Options"):
            formatter.write_dl([record for record in records if record is not None])


def _write_epilog(epilog: str | None, formatter: Any) -> None:
    """Write the epilog without indentation, so that its heading lines up with the others."""
    if epilog:
        formatter.write_paragraph()
        formatter.write_text(epilog)
