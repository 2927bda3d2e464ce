"""Respells the commands of a campaign that an earlier release began, without changing their hashes.

A stage's hash and the keys of its shards cover its command line. So the migration records each
line that it respells, and a stage is hashed by the recorded line as long as both mean the same.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.config.merging import REPLACE
from megadistill.config.work import WorkConfig
from megadistill.migrations.settings.formats import is_before
from megadistill.migrations.settings.kept_defaults import kept_defaults
from megadistill.migrations.settings.renamed_commands import respelled_command
from megadistill.migrations.settings.renamed_settings import respelled_override
from megadistill.migrations.settings.stored_yaml import read_as_stored

HASHED_COMMANDS = "hashed_commands.json"
"""Stage -> its command line as an earlier release hashed it."""
_MAPPING_OVERRIDE = re.compile(r"([^=\s{}]+)=\s*\{.*:.*\}\s*", re.DOTALL)


class StoredCommands:
    """The two spellings of each command in a campaign's directory, which need not exist.

    `earlier` has further lines by which stages were hashed, of which the directory has no record.
    """

    def __init__(self, root: Path, earlier: Mapping[str, list[str]] | None = None) -> None:
        self._root = root
        self._merges = kept_defaults(root).merges_overrides
        stored = read_json(root / HASHED_COMMANDS) if root.is_dir() else None
        self._hashed: dict[str, list[str]] = stored or {}
        if not self._hashed and is_before(root, 8):
            self._hashed = {
                name: line for name, line in self._stored_lines() if self._respelled(line) != line
            }
        self._hashed.update(earlier or {})

    def record(self) -> None:
        """Store the earlier spellings, before the stored config loses them."""
        if self._hashed:
            write_atomic(self._root / HASHED_COMMANDS, json.dumps(self._hashed, indent=1))

    def current[Work: WorkConfig](self, name: str, work: Work) -> Work:
        """Return the work of a stage as it is run today."""
        if self._merges and name not in self._hashed:
            return work
        return _with_line(work, self._respelled([work.command, *work.args]))

    def hashed[Work: WorkConfig](self, name: str, work: Work) -> Work:
        """Return the `current` work of a stage as it is hashed."""
        line = self._hashed.get(name)
        is_same = line is not None and self._respelled(line) == [work.command, *work.args]
        return _with_line(work, line) if line and is_same else work

    def _stored_lines(self) -> Iterator[tuple[str, list[str]]]:
        for name, stage in read_as_stored(self._root / "campaign.yaml").get("stages", {}).items():
            yield name, [stage.get("verb") or stage["command"], *stage.get("args", ())]

    def _respelled(self, line: Sequence[str]) -> list[str]:
        """Spell a command line as today's. Doing so again changes nothing."""
        words: list[str] = []
        for word in map(respelled_override, respelled_command(line)):
            match = None if self._merges or REPLACE in word else _MAPPING_OVERRIDE.fullmatch(word)
            if match and words[-1] != f"{match[1]}=null":  # Up to 0.6, it replaced the section.
                words.append(f"{match[1]}=null")
            words.append(word)
        return words


def _with_line[Work: WorkConfig](work: Work, line: Sequence[str]) -> Work:
    return work.model_copy(update={"command": line[0], "args": list(line[1:])})
