"""The run directory: the bus on which the processes of a run meet, and what a resume reads.

config.yaml        the resolved configuration, itself a valid input
control/           token, engine addresses, stop request; renewed by every attempt
state/             progress.json (for people and for the launcher)
checkpoints/       step-000010/ ..., each whole or absent
rollouts/          step-000010.parquet ..., every rollout with its scores
weights/           what the trainer publishes to the engines
metrics.jsonl      one line a step
logs/  report/  export/
profile/           where the time of a few steps went, if `log.profile` asks for it
exports/           step-000010/ ..., students in Hugging Face format before the last
evaluations/       step-000010/ ...: the work that an export has started
"""

import json
import os
import secrets
import shutil
import time
import zlib
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from megadistill.config import RunConfig, dump, first_day, load, parse, read_tree, resolve_path
from megadistill.support.atomic import move_directory, sync_tree, write_atomic
from megadistill.support.json_files import read_as

WHOLE = "WHOLE"
"""Written last into a checkpoint, with size and CRC-32 of every file: without it, it is torn."""

MAY_CHANGE = (
    *("data.accept_changes", "batch.share_prefixes"),
    *("student.lora.publish", "student.lora.export"),
    *("cluster.", "log.", "checks.", "checkpoint.", "parallel.", "batch.micro_batch_tokens"),
    *(f"rollout.{key}" for key in ("engines", "dealing", "tp", "placement", "threads")),
    *(f"rollout.{key}" for key in ("max_num_seqs", "memory_fraction", "kv_cache_gib")),
    *(f"rollout.{key}" for key in ("timeout_s", "start_", "publish")),
)
"""Settings that a resumed run may change: where and how it computes, not what."""

READ_BYTES = 16 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far a run is, as its trainer says."""

    step: int = 0
    """Steps taken."""
    steps: int = 0
    """Steps it is to take; 0: not known yet."""
    done: bool = False
    phase: str = ""
    updated: float = 0.0
    """Seconds since the epoch."""


@dataclass(frozen=True, slots=True)
class RunDir:
    """Paths of one run. Creating it touches nothing; `create` and the writers do."""

    path: Path

    @classmethod
    def of(cls, config: RunConfig) -> "RunDir":
        return cls((Path(config.runs_dir) / config.name).absolute())

    def create(self, config: RunConfig) -> None:
        """Make the directories (mode 0700) and write the resolved configuration.

        Only whoever owns the run (`launch.heartbeats.sole_owner`) may call it. Settings of
        `MAY_CHANGE` may differ from those of an earlier attempt, and where no step goes by their number
        a run may get another number of steps that it has not reached yet, also when it was done
        with fewer; what changed is a line of `state/events.jsonl`. A run that failed before it had measured
        anything may take any. Raises `ValueError` when the directory belongs to a run with other settings.
        """
        self.make_directories()
        config = self._dated(config)
        changed: dict[str, str] = {}
        if self.config_file.exists():
            changed = changed_settings(self.load_config(), config)
            named = self._not_allowed(changed, config)
            if named and self.metrics_file.exists():
                raise ValueError(
                    f"{self.path} holds a run with other settings ({', '.join(named[:5])}); "
                    "change `name` to start a new run, or delete that directory"
                )
            if named:  # its prompts and held-out answers were chosen by the old ones
                self.data_file.unlink(missing_ok=True)
                self.texts_file.unlink(missing_ok=True)
        if "steps" in changed and self.read_progress().step:
            self._take_up_again(config)
        if changed:
            self.note_event("settings changed", changed)
        if changed or not self.config_file.exists():
            write_atomic(self.config_file, dump(config))

    def make_directories(self) -> None:
        """The run's directories, for nobody else's eyes."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in ("control", "state", "checkpoints", "rollouts", "weights", "logs", "report"):
            (self.path / name).mkdir(mode=0o700, exist_ok=True)

    def load_config(self) -> RunConfig:
        return load(RunConfig, self.config_file)

    def look_at_config(self) -> RunConfig:
        """For those who only look at a run: without keys that another version has written."""
        tree = read_tree(self.config_file)
        return parse(RunConfig, tree, str(self.config_file), unknown="ignore")

    def has_done(self, config: RunConfig) -> bool:
        """Whether the run is done and `config` asks nothing more of it."""
        if not (self.read_progress().done and self.config_file.exists()):
            return False
        changed = changed_settings(self.load_config(), self._dated(config))
        return "steps" not in changed and not self._not_allowed(changed, config)

    def note_event(self, what: str, details: Mapping[str, Any]) -> None:
        """A line in `state/events.jsonl`, for people."""
        line = {"time": time.time(), "what": what, **details}
        with (self.path / "state" / "events.jsonl").open("a", encoding="utf-8") as stream:
            stream.write(json.dumps(line) + "\n")

    def _dated(self, config: RunConfig) -> RunConfig:
        """The configuration with the day on which the run began, where it names none."""
        date = config.data.date or first_day(self.config_file, "data", "date")
        return config.model_copy(update={"data": config.data.model_copy(update={"date": date})})

    def _not_allowed(self, changed: Mapping[str, str], config: RunConfig) -> list[str]:
        """The changes, as `key: old -> new`, that a run cannot take in the middle."""
        named = [f"{k}: {change}" for k, change in changed.items() if not k.startswith(MAY_CHANGE)]
        if "steps" not in changed:
            return named
        reached = self.read_progress().step
        is_same = config.optimizer.decay == "constant" and not config.algorithm.goes_by_steps
        if is_same and config.steps > reached:
            named.remove(f"steps: {changed['steps']}")
        return named

    def _take_up_again(self, config: RunConfig) -> None:
        """Give a begun run another number of steps; a student exported as its last stays as that of a step.

        There may be one though the run is not done: it waits for its last checkpoint after the export.
        """
        progress = self.read_progress()
        named = config.checkpoint.export_dir
        export = Path(resolve_path(named)).absolute() if named else self.export
        kept = self.step_export(progress.steps)
        if export.exists():
            self.exports.mkdir(mode=0o700, exist_ok=True)
            move_directory(export, kept)
        self.write_progress(asdict(progress) | {"steps": config.steps, "done": False})

    @property
    def config_file(self) -> Path:
        return self.path / "config.yaml"

    @property
    def metrics_file(self) -> Path:
        return self.path / "metrics.jsonl"

    @property
    def progress_file(self) -> Path:
        """JSON, see `Progress`."""
        return self.path / "state" / "progress.json"

    @property
    def data_file(self) -> Path:
        """JSON: the marks of what prompts were read from, as `data.manifest` makes them."""
        return self.path / "state" / "data.json"

    @property
    def texts_file(self) -> Path:
        """JSON: the teachers' answers on which the run is measured, unless several runs share them."""
        return self.path / "state" / "heldout.json"

    @property
    def stop_file(self) -> Path:
        """Exists when somebody asked the run to save at the next edge and end."""
        return self.path / "control" / "stop"

    @property
    def weights(self) -> Path:
        return self.path / "weights"

    @property
    def export(self) -> Path:
        return self.path / "export"

    @property
    def exports(self) -> Path:
        """Holds the students exported before the last, `step_export(step)`."""
        return self.path / "exports"

    def step_export(self, step: int) -> Path:
        return self.exports / f"step-{step:06d}"

    def step_exports(self) -> list[Path]:
        """Those there are, oldest first."""
        return of_steps(self.exports)

    @property
    def report(self) -> Path:
        return self.path / "report"

    @property
    def profile(self) -> Path:
        """Summary of the recorded steps; their trace lies beside it."""
        return self.path / "profile" / "summary.txt"

    def log_file(self, role: str, attempt: int) -> Path:
        return self.path / "logs" / f"{role}.{attempt}.log"

    def engine_file(self, index: int) -> Path:
        """JSON with the address of engine `index`, written by the engine once it listens."""
        return self.path / "control" / f"engine-{index}.json"

    def rollout_file(self, step: int) -> Path:
        """The rollouts that made optimizer step number `step`, counted from 1."""
        return self.path / "rollouts" / f"step-{step:06d}.parquet"

    def rollout_files(self) -> list[Path]:
        """Those of all steps, in their order."""
        return sorted((self.path / "rollouts").glob("step-*.parquet"))

    def heldout_file(self, step: int) -> Path:
        """JSON: what was measured after `step` steps on each held-out text."""
        return self.report / f"heldout-step-{step:06d}.json"

    def token(self) -> str:
        """The run's secret, made on first use; engines refuse requests without it."""
        file = self.path / "control" / "token"
        try:
            handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            return file.read_text()
        with os.fdopen(handle, "w") as stream:
            stream.write(token := secrets.token_urlsafe(32))
        return token

    def begin_attempt(self) -> int:
        """Clear what the last attempt left in `control/` and count this one, from 0."""
        for file in (self.path / "control").glob("engine-*.json"):
            file.unlink()
        self.stop_file.unlink(missing_ok=True)
        (self.path / "control" / "token").unlink(missing_ok=True)
        self.token()
        attempt = self.num_attempts
        write_atomic(self._attempt_counter, json.dumps({"attempts": attempt + 1}))
        return attempt

    @property
    def num_attempts(self) -> int:
        """Attempts that have begun."""
        return (read_as(dict[str, int], self._attempt_counter) or {}).get("attempts", 0)

    @property
    def _attempt_counter(self) -> Path:
        return self.path / "state" / "attempts.json"

    def request_stop(self, reason: str) -> None:
        write_atomic(self.stop_file, reason)

    def write_progress(self, values: Mapping[str, Any]) -> None:
        write_atomic(self.progress_file, json.dumps({**values, "updated": time.time()}))

    def read_progress(self) -> Progress:
        """The last progress; none before the first step."""
        return read_as(Progress, self.progress_file) or Progress()

    def checkpoint(self, step: int) -> Path:
        return self.path / "checkpoints" / f"step-{step:06d}"

    def checkpoints(self) -> list[Path]:
        """The directories of all checkpoints, whole or torn, newest first."""
        return of_steps(self.path / "checkpoints")[::-1]

    def whole_checkpoints(self) -> list[tuple[int, Path]]:
        """(step, directory) of every checkpoint with all of its files, oldest first."""
        return [(step_of(path), path) for path in self.checkpoints()[::-1] if is_whole(path)]

    def new_checkpoint(self, step: int) -> Path:
        """Rank 0 only: a fresh directory, which is torn until `complete_checkpoint`."""
        directory = self.checkpoint(step)
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir(mode=0o700, parents=True)
        return directory

    def complete_checkpoint(self, step: int, crc32: Mapping[str, str]) -> None:
        """Mark it as whole. `crc32` are the sums of files that their writers have flushed to disk."""
        directory = self.checkpoint(step)
        sizes = sync_tree(directory)
        rest = hash_files(directory, sizes.keys() - crc32.keys())
        marks = {"sizes": sizes, "crc32": {**crc32, **rest}}
        write_atomic(directory / WHOLE, json.dumps(marks))

    def drop_old_checkpoints(self, keep: int) -> None:
        """Delete all but the newest `keep` whole checkpoints, and torn ones older than those."""
        whole = self.whole_checkpoints()
        kept = {directory for _, directory in whole[-keep:]}
        newest = whole[-1][0] if whole else -1
        for directory in self.checkpoints():
            if directory not in kept and step_of(directory) <= newest:
                # What cannot go yet, because somebody still reads it, goes after the next save.
                shutil.rmtree(directory, ignore_errors=True)

    def drop_later_checkpoints(self, step: int) -> None:
        """Delete those of later steps: they are damaged, and the run has gone on from an earlier one."""
        for directory in self.checkpoints():
            if step_of(directory) > step:
                shutil.rmtree(directory)


def hash_files(directory: Path, names: Iterable[str]) -> dict[str, str]:
    """Name -> CRC-32 of each file's content; several at once, for they are read through."""

    def crc32(name: str) -> str:
        value = 0
        with (directory / name).open("rb") as stream:
            while block := stream.read(READ_BYTES):
                value = zlib.crc32(block, value)
        return f"{value:08x}"

    names = list(names)
    with ThreadPoolExecutor(8) as threads:
        return dict(zip(names, threads.map(crc32, names), strict=True))


def is_whole(directory: Path) -> bool:
    """Whether a checkpoint was finished and none of its files has been lost or cut since."""
    try:
        sizes: dict[str, int] = json.loads((directory / WHOLE).read_text())["sizes"]
        return all((directory / name).stat().st_size == size for name, size in sizes.items())
    except (FileNotFoundError, ValueError, KeyError):  # no marker, or not one that we wrote
        return False


def was_whole(directory: Path) -> bool:
    """Whether a checkpoint was finished once, whatever has become of its files."""
    return (directory / WHOLE).exists()


def damaged_files(directory: Path, part: int = 0, num_parts: int = 1) -> list[str]:
    """Files of a whole checkpoint whose content is not what was written.

    Reads one of `num_parts` parts of them, which have about as many files each.
    """
    crc32: dict[str, str] = json.loads((directory / WHOLE).read_text())["crc32"]
    expected = dict(sorted(crc32.items())[part::num_parts])
    found = hash_files(directory, expected)
    return [name for name, value in expected.items() if found[name] != value]


def changed_settings(old: RunConfig, new: RunConfig) -> dict[str, str]:
    """Key path -> `old -> new` of what differs between two configurations."""
    return changed_values(*(leaves(config.model_dump(mode="json")) for config in (old, new)))


def changed_values(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, str]:
    """Key -> `old -> new` of what differs, whatever the values are."""
    return {
        key: f"{old.get(key, 'absent')} -> {new.get(key, 'absent')}"
        for key in {**old, **new}
        if key not in old or key not in new or old[key] != new[key]
    }


def of_steps(directory: Path) -> list[Path]:
    """What lies there under the name of a step, in their order; not what a user has put aside."""
    named = (
        path for path in directory.glob("step-*") if path.name.removeprefix("step-").isdecimal()
    )
    return sorted(named, key=step_of)


def step_of(checkpoint: Path) -> int:
    """The number of steps after which a checkpoint was written."""
    return int(checkpoint.name.removeprefix("step-"))


def leaves(tree: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Dotted key -> value of everything in a configuration that is not itself a mapping."""
    found: dict[str, Any] = {}
    for key, value in tree.items():
        if isinstance(value, Mapping):
            found |= leaves(value, f"{prefix}{key}.")
        else:
            found[f"{prefix}{key}"] = value
    return found
