"""The directory beside a fit's target that holds its unfinished work.

    .TARGET.fit/fit.lock
    .TARGET.fit/KEY/calibration.json    the rows, with their answers
    .TARGET.fit/KEY/prompts.json        the rows before they were answered
    .TARGET.fit/KEY/answers/            the shards that sample the answers
    .TARGET.fit/KEY/probes.json         the prompts on which the answers' lengths are measured
    .TARGET.fit/KEY/lengths/            the shards that measure them
    .TARGET.fit/KEY/round-N/            a round's rows, finished blocks and summary
    .TARGET.fit/KEY/model-N/            the model of each round but the last

KEY is a hash of the settings and inputs, so work on other inputs is never reused. The directory is
hidden, so that it is no part of the fingerprint of a model directory that contains it.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from megadistill.common.locate import locate
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.locks import held_lock
from megadistill.common.utils.user_files import discard, is_real_directory, stamps, unchanged_since
from megadistill.config.data import PoolConfig
from megadistill.config.fit import FitConfig
from megadistill.data.sources import pool_fingerprints
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit.calibration import PACKAGED_PROMPTS
from megadistill.recipes.fit.solver import drop_saved_blocks
from megadistill.recipes.fit.summary import SUMMARY_FILE

WORK_VERSION = "0.4.0"
"""A part of every key. Change it when these files change their meaning, to restart all fits."""
LOCK = "fit.lock"
STAMPS = "files.json"
"""The file in a round's directory that lists the files of its model."""
_KEY = re.compile(r"[0-9a-f]{16}")
_OWN_FILE = re.compile(
    r"""
    (calibration|prompts|probes)\.json
    | (answers|lengths)/earlier\.json
    | (answers|lengths)/shards/\w+/((shard|done|output/answers)\.json|failures\.jsonl|running|lock)
    | (answers|lengths)/shards/\w+/try-\d+\.log
    | round-\d+/(rows|summary|files)\.json
    | (.+/)?\.[^/]+\.[0-9a-f]{8}\.tmp(/.+)?  # What a killed writer has left.
    """,
    re.VERBOSE,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """The paths of one fit."""

    target: Path
    key: str
    rounds: int

    @classmethod
    def of(cls, config: FitConfig) -> Self:
        """Hash the settings and the inputs. Raises `ValueError` if an input is missing."""
        models = [fingerprint(resolve_model(path)) for path in config.models.values()]
        rows = [
            pool_fingerprints(PoolConfig(sources=[source]), key)
            for key, source in config.sources.items()
        ]
        packaged = fingerprint(locate("data", PACKAGED_PROMPTS))
        settings = config.model_dump(mode="json", exclude={"target", "gpus", "adapter_rank"})
        key = content_hash([WORK_VERSION, settings, config.gpus > 0, models, rows, packaged])
        return cls(target=Path(config.target).absolute(), key=key, rounds=config.rounds)

    @property
    def root(self) -> Path:
        return self.target.with_name(f".{self.target.name}.fit")

    @property
    def directory(self) -> Path:
        return self.root / self.key

    @property
    def prompts(self) -> Path:
        return self.directory / "prompts.json"

    @property
    def length_sample(self) -> Path:
        return self.directory / "probes.json"

    @property
    def lengths(self) -> Path:
        return self.directory / "lengths"

    @property
    def answers(self) -> Path:
        return self.directory / "answers"

    @property
    def calibration(self) -> Path:
        return self.directory / "calibration.json"

    def round(self, number: int) -> Path:
        """Return the directory of a round. They are numbered from 1."""
        return self.directory / f"round-{number}"

    def model(self, number: int) -> Path:
        """Return where a round writes its model."""
        return self.target if number == self.rounds else self.directory / f"model-{number}"

    def record_model(self, number: int) -> None:
        """List the files of a finished round's model, so that `locked` can delete them."""
        if not (file := self.round(number) / STAMPS).exists():
            write_atomic(file, json.dumps(stamps(self.model(number))))

    def reopen(self, number: int) -> None:
        """Mark a round as unfinished, so that it writes its model again."""
        for name in (STAMPS, SUMMARY_FILE):
            (self.round(number) / name).unlink(missing_ok=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude other fits of this target. If the block succeeds, delete all work on it.

        Raises `ValueError` if another fit is running.
        """
        self.target.parent.mkdir(parents=True, exist_ok=True)
        self.root.mkdir(mode=0o700, exist_ok=True)
        busy = f"{self.target}: another process is fitting this model. Wait for it, or stop it."
        with held_lock(self.root / LOCK, 0, lambda: busy):
            self.directory.mkdir(mode=0o700, exist_ok=True)
            yield
            for directory in sorted(self.root.iterdir()):
                if _KEY.fullmatch(directory.name) and is_real_directory(directory):
                    _discard(directory)
        # The target exists now, so a process that still locks the deleted file has nothing to do.
        (self.root / LOCK).unlink(missing_ok=True)
        with suppress(OSError):  # It stays if it holds files of the user's.
            self.root.rmdir()


def _discard(directory: Path) -> None:
    for round_directory in filter(is_real_directory, directory.glob("round-*")):
        drop_saved_blocks(round_directory)
    recorded = {
        f"{file.parent.name.replace('round', 'model')}/{name}": stamp
        for file in directory.glob(f"round-*/{STAMPS}")
        for name, stamp in (read_json(file) or {}).items()
    }
    is_of_model = unchanged_since(directory, recorded)
    discard(directory, lambda name: bool(_OWN_FILE.fullmatch(name)) or is_of_model(name))
