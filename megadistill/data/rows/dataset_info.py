"""Applies the column and role names of a LLaMA-Factory `dataset_info.json` beside a data file."""

import os
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from megadistill.common.utils.json_files import parse_shallow
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Values

NAME = "dataset_info.json"
_COLUMNS = {"prompt": "instruction", "query": "input", "response": "output"}
"""LLaMA-Factory's keys under `columns`, where they differ from the field that they stand for."""
_KEYS = {"role_tag": "role", "content_tag": "content"}
_ROLES = {
    "user_tag": "user",
    "assistant_tag": "assistant",
    "system_tag": "system",
    "observation_tag": "tool",
    "function_tag": "function_call",
}


@dataclass(frozen=True, slots=True)
class Renaming:
    """Maps a dataset's own names of columns, of keys in turns and of roles to the standard ones."""

    columns: dict[str, str]
    keys: dict[str, str]
    roles: dict[str, str]

    def apply(self, values: Values) -> dict[str, Any]:
        """Return a row with the standard names."""
        # A column that merely has a standard name gets another, so that it is reported as unused.
        names = {name: f"unlisted {name}" for name in self.columns.values()} | self.columns
        row = {names.get(name, name): value for name, value in values.items()}
        if self.keys or self.roles:
            for name in row.keys() & {"messages", "conversations", "chosen"}:
                row[name] = self._turns(parsed(row[name]))
        return row

    def _turns(self, value: Any) -> Any:
        if isinstance(value, list):
            return list(map(self._turns, value))
        if not isinstance(value, dict):
            return value
        turn = {self.keys.get(key, key): item for key, item in value.items()}
        role = turn.get("role") or turn.get("from")
        return turn | {"role": self.roles.get(str(role), role)}


@lru_cache(maxsize=64)
def renaming_of(source: str) -> Renaming | None:
    """Return the renaming for a data file, or None if no `dataset_info.json` describes it.

    Raises `ValueError` if there is such a file and it is not JSON.
    """
    if not os.path.isfile(source):  # noqa: PTH113 - never raises, and `source` may not be a path
        return None
    file = Path(source).absolute()
    for described in (file, file.parent):  # `file_name` may be a folder of files.
        for entry in _entries(described.parent / NAME):
            if described.parent / str(entry.get("file_name")) == described:
                columns = _names(entry.get("columns"))
                tags = _names(entry.get("tags"))
                return Renaming(
                    columns={own: _COLUMNS.get(key, key) for key, own in columns.items()},
                    keys={own: _KEYS[key] for key, own in tags.items() if key in _KEYS},
                    roles={own: _ROLES[key] for key, own in tags.items() if key in _ROLES},
                )
    return None


def _entries(file: Path) -> list[dict[str, Any]]:
    """Read the dataset descriptions. The files of this name that other tools write have none."""
    try:
        info = parse_shallow(file.read_bytes() or "{}")
    except OSError:
        return []
    except ValueError as error:
        raise ValueError(f"{file} is not valid JSON ({error}). Fix it or remove it.") from None
    entries = info.values() if isinstance(info, dict) else ()
    return [entry for entry in entries if isinstance(entry, dict)]


def _names(section: Any) -> dict[str, str]:
    items = section.items() if isinstance(section, dict) else ()
    return {key: name for key, name in items if isinstance(name, str)}
