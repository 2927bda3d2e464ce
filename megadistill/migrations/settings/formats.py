"""The format number of the directories that megadistill writes.

Version 0.1 wrote format 1 and version 0.2.0 wrote format 2, both without recording the number.
Version 0.3 wrote format 3, which splits held-out data by content.
In format 4, `recover` and `specialize` fit models. Version 0.3 would take such a directory for one
of its own, and would replace its phases.
In format 5, they plan and select their candidates differently, so version 0.4 would do the same.
Format 6 keeps version 0.5 from resuming work that a later version has planned or migrated.
Format 7 may have config keys that version 0.6 does not know, and its overrides merge mappings.
In format 8, unset settings have other defaults (see `kept_defaults`).
In format 9, new work checks its rows more strictly, and keeps a thinking model's thoughts.

Raise `CURRENT_FORMAT` whenever this version would misread a directory that the next one writes, and
add the steps that lead to it to `files.migration`.
"""

import os
from pathlib import Path

CURRENT_FORMAT = 9
FORMAT_FILE = "FORMAT"
"""The file with a directory's format number. It has no suffix, so it is never read as data."""
STORED_CONFIGS = ("config.yaml", "campaign.yaml", "study.yaml")
"""The names under which a directory stores its resolved config."""


class FormatError(ValueError):
    """A directory has a format that this version cannot read."""


def read_format(directory: Path) -> int | None:
    """Return the format number that a directory records, or None if it records none."""
    file = directory / FORMAT_FILE
    try:
        text = file.read_bytes().strip()
    except FileNotFoundError, NotADirectoryError, IsADirectoryError:
        return None
    if not text.isdigit():
        raise FormatError(
            f"{file}: damaged, found {text[:40].decode(errors='replace')!r} instead of a format "
            "number. Restore the file, or delete it if this version wrote the directory."
        )
    return int(text)


def is_before(directory: Path, number: int) -> bool:
    """Return whether a directory has a format before `number`, or records none."""
    return (read_format(directory) or 1) < number


def check_number(directory: Path, number: int | None) -> None:
    """Raise `FormatError` if `number`, the format of `directory`, is newer than this version's."""
    if number is not None and number > CURRENT_FORMAT:
        raise FormatError(
            f"{directory}: has format {number}, but this version of megadistill only reads formats "
            f"up to {CURRENT_FORMAT}. Upgrade megadistill to open it."
        )


def check_format(directory: Path) -> None:
    """Raise `FormatError` if a newer version wrote the directory. It need not exist."""
    check_number(directory, read_format(directory))


def check_stored_config(file: Path) -> None:
    """Check the directory of a stored config, before its unknown keys are reported as typos."""
    if file.name in STORED_CONFIGS:
        check_format(file.parent)


def is_config_of_run(file: Path) -> bool:
    """Return whether a file is the config that a run directory stores."""
    return file.name == "config.yaml" and (file.parent / "state").is_dir()


def is_stored(file: Path) -> bool:
    """Return whether a config file is inside a directory that megadistill has written."""
    if file.name in STORED_CONFIGS and any((file.parent / n).is_dir() for n in ("state", "stages")):
        return True  # Versions 0.1 and 0.2 recorded no format.
    return any(os.path.isfile(parent / FORMAT_FILE) for parent in file.parents)  # noqa: PTH113 - never raises


def has_stored_config(directory: Path) -> bool:
    """Return whether work has begun in a directory, which need not exist."""
    return any(os.path.isfile(directory / name) for name in STORED_CONFIGS)  # noqa: PTH113 - never raises
