"""The command that lets a Unix group read a run's directory."""

import grp
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from typer import Argument

from megadistill.commands.cli.application import app, command, echo
from megadistill.config.core_yaml import YamlError, read_yaml
from megadistill.config.credentials import secret_problems
from megadistill.migrations.settings.formats import STORED_CONFIGS


@command(app, example="share runs/camopd_medical my-team")
def share(
    directory: Annotated[
        Path, Argument(help="The directory of a run, a campaign, a refinement or other work.")
    ],
    group: Annotated[str, Argument(help="One of your Unix groups, as `id -Gn` lists them.")],
) -> None:
    """Let a group read a run, including its prompts, answers and weights.

    The group cannot change the run or reach its processes. To undo this, run `chmod go= DIRECTORY`.
    """
    if not any((directory / name).is_file() for name in STORED_CONFIGS):
        raise ValueError(f"{directory}: found no stored config, expected the directory of a run")
    for file in directory.rglob("*.yaml"):
        with suppress(YamlError):
            tree = read_yaml(file.read_text("utf-8", errors="replace"))
            if problems := secret_problems({"": tree}):
                key = problems[0].partition(": ")[0].lstrip(".")
                raise ValueError(
                    f"{file}: found a secret in {key}. Revoke it, and delete it there."
                )
    try:
        group_id = grp.getgrnam(group).gr_gid
    except KeyError:
        raise ValueError(f"GROUP: found {group!r}, which is not a group. See `id -Gn`.") from None
    _open_to_group(directory, group_id)
    echo(f"{directory}: the group {group} can read it")
    for parent in directory.resolve().parents:
        status = parent.stat()
        if not status.st_mode & (stat.S_IXGRP if status.st_gid == group_id else stat.S_IXOTH):
            echo(f"Its members also need permission to enter {parent}.")


def _open_to_group(path: Path, group_id: int) -> None:
    """Change a directory's contents before the directory, so that none is writable meanwhile."""
    mode = stat.S_IMODE(path.stat().st_mode) & ~(stat.S_IWGRP | stat.S_IWOTH) | stat.S_IRGRP
    if path.is_dir():
        mode |= stat.S_IXGRP | stat.S_ISGID  # New files then belong to the group.
        for child in path.iterdir():
            if child.is_symlink() or (path.name == "control" and "token" in child.name):
                continue
            with suppress(FileNotFoundError):  # A running job may have just deleted it.
                _open_to_group(child, group_id)
    os.chown(path, -1, group_id)
    path.chmod(mode)
