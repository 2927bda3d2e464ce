"""The command lines that earlier releases spelled differently."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

_COMMANDS = {"prepare-model": "download", "probe": "gradients"}
_OPTIONS = {"--picture": "--plot", "--most-holes": "--max-missing-fraction"}
_FLAGS = {"eval": "compare", "study": "report"}
"""The subcommands that were also flags."""
_IGNORED_OPTIONS = {
    ("convert", "megatron"): ("--model", "--keep"),
    ("convert", "hf"): ("--keep",),
    ("convert", "fapm"): ("--max-file-gb",),
    ("eval", "run"): ("--output", "--confidence"),
}
"""The options that a command accepted with a value, and did not use."""


def earlier_name(command: str) -> str | None:
    """Return the other name that one of today's commands had, if any."""
    return next((old for old, new in _COMMANDS.items() if new == command), None)


def respelled_command(line: Sequence[str]) -> Iterator[str]:
    """Yield the words of a command line, with today's command and options."""
    command, *arguments = line
    yield _COMMANDS.get(command, command)
    if (subcommand := _FLAGS.get(command)) and f"--{subcommand}" in arguments:
        arguments = [subcommand, *(word for word in arguments if word != f"--{subcommand}")]
    if command == "specialize":
        arguments = list(_without_method_all(arguments))
    is_run = command == "eval" and "compare" not in arguments[:1]
    ignored = _IGNORED_OPTIONS.get((command, "run" if is_run else "".join(arguments[:1])), ())
    words = iter(arguments)
    for word in words:
        option, separator, value = word.partition("=")
        if option not in ignored:
            yield _OPTIONS.get(option, option) + separator + value
        elif not separator:
            next(words, None)


def _without_method_all(words: Sequence[str]) -> Iterator[str]:
    """Replace the method `all` with `raft`, as in the directory that the command resumes."""
    for before, word in pairwise(["", *words]):
        is_all = word == "--method=all" or (before, word) == ("--method", "all")
        yield word.replace("all", "raft") if is_all else word
