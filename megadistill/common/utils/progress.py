"""The file in which a long shard says how far it is, for the progress line of its pipeline."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as

PROGRESS_FILE = "progress.json"


@dataclass(frozen=True, slots=True)
class ShardProgress:
    """The finished parts of a shard's work, such as 3 of 30 blocks."""

    done: int
    total: int
    unit: str

    def __str__(self) -> str:
        return f"{self.done} of {self.total} {self.unit} done"

    def write(self, output: Path) -> None:
        write_atomic(output / PROGRESS_FILE, json.dumps(asdict(self)))

    @staticmethod
    def read(output: Path) -> ShardProgress | None:
        return read_as(ShardProgress, output / PROGRESS_FILE)
