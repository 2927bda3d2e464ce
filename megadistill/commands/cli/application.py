"""The Typer application: registers commands, and turns their errors into messages and exit codes.

Contexts are typed as `Any`, because Typer has no public name for them.
"""

import errno
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Annotated, Any, TextIO

import typer
from typer import Option

from megadistill.commands.cli.help_pages import CommandHelp, GroupHelp, RootHelp, examples
from megadistill.common.utils.escaping import terminal_text
from megadistill.common.utils.imports import explained_imports
from megadistill.common.version import __version__
from megadistill.config.loading import FILES

app = typer.Typer(
    cls=RootHelp,
    context_settings={"help_option_names": ["-h", "--help"]},
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    no_args_is_help=True,
)


_PARSE_ONLY = "parse only"
PERMISSION_HINT = (
    ". Choose a location that you can read and write; see `runs_dir` and the other paths in the "
    "config."
)
ERRNO_HINTS = {
    **dict.fromkeys((errno.EACCES, errno.EPERM, errno.EROFS), PERMISSION_HINT),
    **dict.fromkeys((errno.ENOTDIR, errno.EEXIST), ". A file exists where a directory is needed."),
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), ". Free some space, or choose another location."),
}


class Command(CommandHelp):
    """A command whose function returns its exit code, or None for success."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Refuse to repeat an option that holds one value, since all but the last would be lost."""
        _, _, occurrences = self.make_parser(ctx).parse_args(args=list(args))
        for option, count in Counter(occurrences).items():
            is_switch = getattr(option, "is_flag", False) and not option.secondary_opts
            if count > 1 and not (option.multiple or is_switch or ctx.resilient_parsing):
                ctx.fail(f"{option.opts[0]} was given {count} times, but takes only one value.")
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> None:
        if ctx.obj == _PARSE_ONLY:
            return
        try:
            with explained_imports():
                code = super().invoke(ctx)
            _flush_output()
        except ImportError as error:
            echo(f"megadistill: {error}", file=sys.stderr)
            code = 1
        except ValueError as error:
            echo(f"megadistill: {error}", file=sys.stderr)
            code = 2
        except OSError as error:
            if error.errno == errno.EPIPE:  # the reader has exited; Typer handles that quietly
                raise
            echo(f"megadistill: {describe_os_error(error)}", file=sys.stderr)
            with suppress(OSError):
                _flush_output()
            code = 2
        except KeyboardInterrupt:
            print("megadistill: interrupted. Run the same command to resume.", file=sys.stderr)
            code = 128 + signal.SIGINT
        raise typer.Exit(code or 0)


def echo(text: str, file: TextIO | None = None) -> None:
    """Print text that may quote users' files or names, with its control characters visible."""
    print(terminal_text(text), file=file)


def _flush_output() -> None:
    """Flush stdout now. If that failed at exit instead, Python would print its own error."""
    try:
        print(end="", flush=True)
    except OSError as error:
        if error.errno != errno.EPIPE:  # for a broken pipe, Typer discards the rest itself
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            error.filename = "standard output"
        raise


def describe_os_error(error: OSError) -> str:
    """Return one line with the file, the system's message and, if there is one, a hint."""
    message = error.strerror or str(error)
    file = error.filename2 or error.filename  # for a copy, name the destination
    prefix = f"{file}: " if file else ""
    return f"{prefix}{message}{ERRNO_HINTS.get(error.errno or 0, '')}"


class Group(GroupHelp):
    """A group of subcommands, whose options may also come before the subcommand's name."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = self.subcommand_first(args)
        return super().parse_args(ctx, args)

    def subcommand_first(self, args: list[str]) -> list[str]:
        """Move the subcommand's name in front of any options or config that precede it."""
        # A campaign stage passes its `config` before its `args`.
        if args[0].endswith(FILES) and args[1:] and args[1] in self.commands:
            return [args[1], args[0], *args[2:]]
        takes_value = {
            name
            for command in self.commands.values()
            for parameter in command.params
            if not getattr(parameter, "is_flag", False)
            for name in parameter.opts
        }
        index = 0
        while index < len(args) and args[index].startswith("-"):
            index += 2 if args[index] in takes_value else 1
        if index < len(args) and args[index] in self.commands:
            return [args[index], *args[:index], *args[index + 1 :]]
        return args


class DefaultGroup(Group):
    """A group whose first subcommand is the default."""

    def subcommand_first(self, args: list[str]) -> list[str]:
        default = next(iter(self.commands))
        args = super().subcommand_first(args)
        return args if args[0] in self.commands else [default, *args]


def command[Function: Callable[..., int | None]](
    group: typer.Typer,
    name: str | None = None,
    *,
    example: str | Sequence[str],
    hidden: bool = False,
) -> Callable[[Function], Function]:
    """Return a decorator that registers a function as a command of `group`.

    The function's docstring is its help. A visible top-level command must also be listed in
    `help_pages.SECTIONS`.
    """
    lines = [example] if isinstance(example, str) else example
    return group.command(name, cls=Command, epilog=examples(*lines), hidden=hidden)


def command_group(name: str, text: str, *, example: str, implied: bool = False) -> typer.Typer:
    """Register a group of subcommands. With `implied`, its first subcommand is the default."""
    cls = DefaultGroup if implied else Group
    group = typer.Typer(cls=cls, epilog=examples(example), no_args_is_help=True)
    app.add_typer(group, name=name, help=text)
    return group


def check_words(key: str, words: Sequence[str]) -> None:
    """Parse a command line without running it. Raises `ValueError`, naming `key`, if invalid."""
    try:
        app(list(words), prog_name="megadistill", standalone_mode=False, obj=_PARSE_ONLY)
    except typer.TyperException as error:
        raise ValueError(f"{key}: {error.format_message()}") from None


def _print_version(requested: bool) -> None:
    if requested:
        print(f"megadistill {__version__}")
        raise typer.Exit


@app.callback(epilog="Run `megadistill COMMAND --help` for a command's options and examples.")
def _root(
    _version: Annotated[
        bool,
        Option(
            "--version", callback=_print_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """On-policy distillation for Slurm: CaMOPD and RAFT on Megatron-Core and vLLM, without Ray."""
