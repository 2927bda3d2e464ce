"""The run directory, which holds all of a run's persistent state and connects its processes.

FORMAT             the directory's format number
config.yaml        the resolved config, which is itself a valid input
control/           token, engine addresses and stop request, renewed by every attempt
state/             progress.json and other state for the launcher and for `status`
checkpoints/       step-000010/ ..., each written atomically
rollouts/          step-000010.parquet ..., every rollout with its scores
answers/           BRANCH/batch-*.arrow, the answers that teachers generated for `fixed.generate`
weights/           weights that the trainer syncs to the engines through files
metrics.jsonl      one line per step
result.json        the validated steps and why the run ended, with `minutes` or `evaluate.best`
best/              step-000010/ ..., the students that `evaluate.best` keeps
logs/  report/  export/
profile/           the time breakdown of a few steps, if `log.profile` is set
exports/           step-000010/ ..., intermediate students in Hugging Face format
evaluations/       step-000010/ ..., the work that each export started
"""

import json
import os
import re
import secrets
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import move_directory, sync_directory, sync_tree, write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.common.utils.user_files import (
    IsOurs,
    discard,
    is_real_directory,
    stamps,
    unchanged_since,
)
from megadistill.config import RunConfig, dump, first_day, load, parse, read_tree, resolve_path
from megadistill.config.algorithm import DistillationConfig
from megadistill.config.credentials import hide_secrets
from megadistill.config.stored_split import stored_split, with_split
from megadistill.launch.run_inputs import (
    KnownInput,
    content_of,
    inputs_of,
    move_advice,
    name_of,
    renamed,
)
from megadistill.launch.run_result import RunResult
from megadistill.migrations.files.migration import keep_lenient, migrate
from megadistill.migrations.files.stored_reading import run_as_begun
from megadistill.migrations.settings.changed_defaults import with_begun_defaults
from megadistill.migrations.settings.formats import CURRENT_FORMAT, check_format, check_number
from megadistill.migrations.settings.kept_defaults import kept_defaults

WHOLE = "WHOLE"
"""The file that marks a checkpoint as complete. It is written last, and holds the format number and
the size and CRC-32 of every other file."""

MAY_CHANGE = (
    "batch.micro_batch_tokens",
    "batch.share_prefixes",
    "checkpoint.",
    "checks.",
    "cluster.",
    "data.accept_changes",
    "data.max_dropped_fraction",
    "log.",
    "parallel.",
    "rollout.dispatch",
    "rollout.engines",
    "rollout.kv_cache_gib",
    "rollout.max_num_seqs",
    "rollout.memory_fraction",
    "rollout.placement",
    "rollout.prefix_caching",
    "rollout.weight_sync",
    "rollout.speculative",
    "rollout.start_",
    "rollout.threads",
    "rollout.timeout_s",
    "rollout.tp",
    "rollout.vllm_options",
    "student.lora.export",
    "student.lora.weight_sync",
    "student.offload",
)
"""Prefixes of the keys that may change on resume. They affect how a run computes, not what."""
SCORING_RESOURCES = re.compile(
    r"teachers\..+\.(serve\.(?!vllm_options|max_model_len)|endpoint\.(?!model$))"
    r"|algorithm\.branches\..+\.rewards\.[^.]+\.(workers|timeout_s)$"
    r"|algorithm\..+\.environment\.(max_concurrent|timeout_s|start_timeout_s)$"
)
"""Matches the keys of served teachers, rewards and environments that may change too."""

MODEL_FILE = re.compile(
    r"""
    (model(-\d{5}-of-\d{5})?|adapter_model)\.safetensors | model\.safetensors\.index\.json
    | ((adapter|generation|tokenizer|(\w*pre)?processor)_)?config\.json
    | (tokenizer|special_tokens_map|added_tokens|vocab|chat_template)\.json
    | tokenizer\.model | merges\.txt | (chat_template|additional_chat_templates/[^/]+)\.jinja
    | README\.md | (LICEN[CS]E|NOTICE|USE_POLICY)(\.(md|txt))?
    """,
    re.VERBOSE,
)
"""Matches the files that an export may have, for an export whose files are not recorded."""

READ_BYTES = 16 << 20
_UNREADABLE = "which cannot be read"
_OTHER_FILES = "which has other files"


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """The progress of a run, as reported by its trainer."""

    step: int = 0
    """Number of completed steps."""
    steps: int = 0
    """Total number of steps, or 0 if it is not known yet. With `minutes`, it is an estimate."""
    done: bool = False
    phase: str = ""
    updated: float = 0.0
    """Time of the report, in seconds since the epoch."""


@dataclass(frozen=True, slots=True)
class RunDir:
    """The paths and files of one run.

    Constructing it writes nothing. It raises `FormatError` if a newer version wrote the directory.
    """

    path: Path

    def __post_init__(self) -> None:
        check_format(self.path)

    @classmethod
    def of(cls, config: RunConfig) -> RunDir:
        return cls((Path(config.runs_dir) / config.name).absolute())

    def create(self, config: RunConfig) -> None:
        """Create the directories and store the resolved config.

        Only the owner of the run may call this (see `launch.runtime.heartbeats.sole_owner`).

        On resume, the settings in `MAY_CHANGE` may differ from the stored ones, and models and data
        may be at other paths. `minutes` may differ too, and `steps` if no step that may be repeated
        depends on it. Raising them reopens a finished run. A run that has not logged any metrics
        accepts any change. Changes are recorded in `state/events.jsonl`.

        Raises `ValueError` if the directory holds a run with other settings.
        """
        self.make_directories()
        config = self.as_begun(config)
        changed: dict[str, str] = {}
        if self.config_file.exists():
            changed = changed_settings(self.load_config(), config)
            forbidden = self._forbidden_changes(config)
            if forbidden and self.metrics_file.exists():
                raise ValueError(
                    f"{self.path} holds a run with other settings ({', '.join(forbidden[:5])}). "
                    f"{_conflict_advice(forbidden)}"
                )
            if forbidden:  # The prompts and held-out texts depend on the old settings.
                self.data_file.unlink(missing_ok=True)
                self.texts_file.unlink(missing_ok=True)
                self._inputs_file.unlink(missing_ok=True)
            elif changed:
                self._record_earlier_paths(config)
        if config.data.is_lenient:
            keep_lenient(self.path)
        migrate(self.path)
        if self._changes_length(changed, config) and self.read_progress().step:
            self._change_num_steps(config)
        if changed:
            self.note_event("settings changed", changed)
        if changed or not self.config_file.exists():
            write_atomic(self._origin_file, json.dumps({"path": str(Path.cwd())}))
            write_atomic(self.config_file, dump(config))

    def make_directories(self) -> None:
        """Create the run's directories with mode 0700."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in ("control", "state", "checkpoints", "rollouts", "weights", "logs", "report"):
            (self.path / name).mkdir(mode=0o700, exist_ok=True)

    def load_config(self) -> RunConfig:
        return load(RunConfig, self.config_file)

    def look_at_config(self) -> RunConfig:
        """Load the config for display, ignoring keys that another version wrote."""
        tree = read_tree(self.config_file)
        return parse(RunConfig, tree, str(self.config_file), unknown="ignore", stored=True)

    def has_done(self, config: RunConfig) -> bool:
        """Return whether the run is finished and `config` asks for no further work."""
        if not (self.read_progress().done and self.config_file.exists()):
            return False
        changed = changed_settings(self.load_config(), self.as_begun(config))
        if self._forbidden_changes(config):
            return False
        return not self._changes_length(changed, config)

    def note_event(self, what: str, details: Mapping[str, Any]) -> None:
        """Append an event to `state/events.jsonl`."""
        line = {"time": time.time(), "what": what, **details}
        with (self.path / "state" / "events.jsonl").open("a", encoding="utf-8") as stream:
            stream.write(json.dumps(line) + "\n")

    def as_begun(self, config: RunConfig) -> RunConfig:
        """Give the unset date, split and changed defaults the values that the run began with."""
        if kept_defaults(self.path).inherits_settings and self.config_file.exists():
            config = with_begun_defaults(config, self.load_config())
        config = run_as_begun(config, self.path)
        date = config.data.date or first_day(self.config_file, "data", "date")
        data = with_split(config.data, stored_split(self.config_file))
        return config.model_copy(update={"data": data.model_copy(update={"date": date})})

    def record_inputs(self, config: RunConfig) -> None:
        """Record the contents of the models and data, once the trainer has accepted them."""
        known = self._known_inputs()
        self._update_inputs(
            {
                key: KnownInput.of(known.get(key, section), content_of(section))
                for key, section in inputs_of(config).items()
            }
        )

    def _record_earlier_paths(self, config: RunConfig) -> None:
        """Record the unknown inputs that `config` moves, so that its paths never vouch for them."""
        known = self._known_inputs()
        current = inputs_of(config)
        self._update_inputs(
            {
                key: KnownInput.of(section, content_of(section))
                for key, section in inputs_of(self.load_config()).items()
                if key not in known and name_of(section) != name_of(current[key])
            }
        )

    def _update_inputs(self, inputs: Mapping[str, KnownInput]) -> None:
        known = self._known_inputs()
        if (updated := {**known, **inputs}) != known:
            rows = {key: asdict(one) for key, one in updated.items()}
            write_atomic(self._inputs_file, json.dumps(rows, indent=1))

    def with_first_paths(self, config: RunConfig) -> RunConfig:
        """Give the inputs that have only moved the paths that they had when the run began."""
        known = self._known_inputs()
        moved = {
            key: first
            for key, section in inputs_of(config).items()
            if (first := known.get(key))
            and name_of(first) != name_of(section)
            and first.content is not None
            and content_of(section) == first.content
        }
        return renamed(config, moved)

    def with_move_advice(self, config: RunConfig, problems: Iterable[str]) -> list[str]:
        """Add how to resume to each problem about an input that a started run no longer finds."""
        inputs = inputs_of(config) if self.metrics_file.exists() else {}

        def advised(problem: str) -> str:
            key = problem.partition(": ")[0].removesuffix(".path") + ".path"
            if key not in inputs or content_of(inputs[key]) is not None:
                return problem
            return f"{problem.rstrip('.')}. If it has moved, {move_advice(key)}."

        return [advised(problem) for problem in problems]

    def _known_inputs(self) -> dict[str, KnownInput]:
        return read_as(dict[str, KnownInput], self._inputs_file) or {}

    def _forbidden_changes(self, config: RunConfig) -> list[str]:
        """Return the changes that a started run cannot accept, as `key: old -> new`."""
        config = self.as_begun(config)
        stored = self.load_config()
        before = inputs_of(stored)
        moved = {key: before[key] for key in inputs_of(config) if key in before}
        changed = changed_settings(stored, renamed(config, moved))
        if "minutes" in changed and config.minutes and stored.minutes:
            del changed["minutes"]
        if "steps" in changed and self._accepts_steps(config):
            del changed["steps"]
        if "runs_dir" in changed and RunDir.of(config).path.resolve() == self.path.resolve():
            del changed["runs_dir"]
        return [
            *self._replaced_inputs(stored, config),
            *(
                f"{key}: {change}"
                for key, change in changed.items()
                if not (key.startswith(MAY_CHANGE) or SCORING_RESOURCES.match(key))
            ),
        ]

    def _replaced_inputs(self, stored: RunConfig, config: RunConfig) -> Iterator[str]:
        """Describe each model or data source whose new path does not have the run's files."""
        known = self._known_inputs()
        before = inputs_of(stored)
        for key, section in inputs_of(config).items():
            if key not in before or name_of(before[key]) == name_of(section):
                continue
            expected = known[key].content if key in known else content_of(before[key])
            found = content_of(section)
            change = f"{key}: {before[key].path} -> {section.path}"
            if found is None:
                yield f"{change}, {_UNREADABLE}"
            elif expected is None and not self._trainer_checks_inputs(config):
                yield f"{change}, which cannot be compared with the files that are gone"
            elif expected not in (None, found):
                yield f"{change}, {_OTHER_FILES}"

    def _trainer_checks_inputs(self, config: RunConfig) -> bool:
        """Return whether a trainer will compare the inputs with the hashes in a checkpoint.

        A run without `state/inputs.json` has no other record of its models.
        """
        progress = self.read_progress()
        changed = changed_settings(self.load_config(), config)
        has_work = not progress.done or self._changes_length(changed, config)
        return has_work and bool(self.whole_checkpoints())

    def _accepts_steps(self, config: RunConfig) -> bool:
        """Return whether a started run can change its `steps` to those of `config`."""
        progress = self.read_progress()
        if config.steps <= progress.step:
            return False
        if config.minutes is not None:  # Its schedules follow the recorded progress.
            return True
        # The progress already has the new length if `create` was interrupted while extending it.
        has_finished = progress.done or progress.steps == config.steps
        allows_decay = has_finished or config.optimizer.decay == "constant"
        return allows_decay and not config.algorithm.goes_by_steps

    def _changes_length(self, changed: Mapping[str, str], config: RunConfig) -> bool:
        """Return whether `config` moves the end of the run."""
        result = self.read_result()
        if result is not None and result.ending is not None:
            return not result.ending.holds_for(config)
        return "steps" in changed

    def _change_num_steps(self, config: RunConfig) -> None:
        """Give a started run a new length, and turn its final export into an intermediate one.

        Even an unfinished run can have a final export, because the export precedes the last
        checkpoint.
        """
        progress = self.read_progress()
        export_dir = config.checkpoint.export_dir
        export = Path(resolve_path(export_dir)).absolute() if export_dir else self.export
        record = self._export_record(export)
        is_same_place = export_dir == self.load_config().checkpoint.export_dir
        # Otherwise, a directory at `export_dir` is someone else's.
        if export.exists() and (not export_dir or (self.has_exported and is_same_place)):
            self.exports.mkdir(exist_ok=True)
            target = self.step_export(self.exported_step(progress.steps))
            if record.exists() and not target.exists():
                write_atomic(self._export_record(target), record.read_text(encoding="utf-8"))
            move_directory(export, target)
            record.unlink(missing_ok=True)
        self.write_progress(asdict(progress) | {"steps": config.steps, "done": False})
        if result := self.read_result():
            self.write_result(replace(result, ending=None, export_step=None))

    @property
    def config_file(self) -> Path:
        return self.path / "config.yaml"

    @property
    def metrics_file(self) -> Path:
        return self.path / "metrics.jsonl"

    @property
    def progress_file(self) -> Path:
        """The JSON file that holds `Progress`."""
        return self.path / "state" / "progress.json"

    @property
    def result_file(self) -> Path:
        """The JSON file that holds `RunResult`."""
        return self.path / "result.json"

    @property
    def clock_file(self) -> Path:
        """The record of every decision that depended on the time (see `trainer.pace`)."""
        return self.path / "state" / "clock.jsonl"

    @property
    def data_file(self) -> Path:
        """The JSON file with the hashes of the prompt sources (see `data.manifest`)."""
        return self.path / "state" / "data.json"

    @property
    def _inputs_file(self) -> Path:
        return self.path / "state" / "inputs.json"

    @property
    def texts_file(self) -> Path:
        """The JSON file with the teachers' held-out texts, unless several runs share them."""
        return self.path / "state" / "heldout.json"

    @property
    def stop_file(self) -> Path:
        """The file that asks the run to save a checkpoint at the next step boundary and exit."""
        return self.path / "control" / "stop"

    @property
    def weights(self) -> Path:
        return self.path / "weights"

    @property
    def pools(self) -> Path:
        """The tokenized prompts, which rank 0 shares with the other ranks while the run trains."""
        return self.path / "control" / "pools"

    @property
    def export(self) -> Path:
        return self.path / "export"

    def final_export(self, config: RunConfig) -> Path:
        """Return the final export's directory, which `checkpoint.export_dir` may put elsewhere."""
        if config.checkpoint.export_dir is None:
            return self.export
        return self.working_directory(config) / resolve_path(config.checkpoint.export_dir)

    def working_directory(self, config: RunConfig) -> Path:
        """Return the directory that the run was started from, or this one if that is unknown."""
        relative = Path(config.runs_dir, config.name)
        depth = len(relative.parts)
        if not relative.is_absolute() and self.path.parts[-depth:] == relative.parts:
            return self.path.parents[depth - 1]
        stored = (read_as(dict[str, Path], self._origin_file) or {}).get("path")
        return stored if stored and os.path.isdir(stored) else Path.cwd()  # noqa: PTH112 - never raises

    @property
    def _origin_file(self) -> Path:
        return self.path / "state" / "working_directory.json"

    @property
    def exports(self) -> Path:
        """The directory of the intermediate exports."""
        return self.path / "exports"

    def step_export(self, step: int) -> Path:
        return self.exports / f"step-{step:06d}"

    def step_exports(self) -> list[Path]:
        """List the intermediate exports, oldest first."""
        return step_entries(self.exports)

    @property
    def best(self) -> Path:
        """The directory of the exports that `evaluate.best` keeps."""
        return self.path / "best"

    def best_export(self, step: int) -> Path:
        return self.best / f"step-{step:06d}"

    def exported_step(self, default: int) -> int:
        """Return the step of the final export, or `default` if no result names one."""
        result = self.read_result()
        return result.export_step if result and result.export_step else default

    @property
    def has_exported(self) -> bool:
        """Whether the run may already have written its final export."""
        progress = self.read_progress()
        return self._export_record(self.export).exists() or progress.step >= progress.steps > 0

    def record_export(self, export: Path) -> None:
        """Record the files of a new export, so that deleting it spares those that are added."""
        record = self._export_record(export)
        record.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(record, json.dumps(stamps(export)))

    def forget_export(self, export: Path) -> None:
        """Remove the record of an export that is being deleted."""
        self._export_record(export).unlink(missing_ok=True)

    def exported_files(self, export: Path) -> IsOurs:
        """Build the test of whether the run wrote a file of one of its exports."""
        recorded = read_as(dict[str, str], self._export_record(export))
        if recorded is None:
            return lambda name: MODEL_FILE.fullmatch(name) is not None
        return unchanged_since(export, recorded)

    def _export_record(self, export: Path) -> Path:
        names = {self.exports: export.name, self.best: f"best-{export.name}"}
        name = names.get(export.parent, "final")
        return self.path / "state" / "exports" / f"{name}.json"

    @property
    def report(self) -> Path:
        return self.path / "report"

    @property
    def is_read_only(self) -> bool:
        """Whether this user cannot write to `report`, as in an archive or a colleague's run."""
        return not os.access(self.report if self.report.exists() else self.path, os.W_OK)

    @property
    def profile(self) -> Path:
        """The profile summary. The trace is in the same directory."""
        return self.path / "profile" / "summary.txt"

    def log_file(self, role: str, attempt: int) -> Path:
        return self.path / "logs" / f"{role}.{attempt}.log"

    def engine_file(self, index: int) -> Path:
        """Return the JSON file to which engine `index` writes its address once it is listening."""
        return self.path / "control" / f"engine-{index}.json"

    def teacher_file(self, index: int) -> Path:
        """Return the JSON file to which a teacher's server writes its address."""
        return self.path / "control" / f"teacher-{index}.json"

    def rollout_file(self, step: int) -> Path:
        """Return the file with the rollouts of optimizer step `step`, counted from 1."""
        return self.path / "rollouts" / f"step-{step:06d}.parquet"

    def rollout_files(self) -> list[Path]:
        """List the rollout files in step order."""
        return sorted((self.path / "rollouts").glob("step-*.parquet"))

    @property
    def rollout_parts(self) -> Path:
        """The directory of each replica's rollouts, until they are merged into `rollout_file`."""
        return self.path / "control" / "rollouts"

    def heldout_file(self, step: int) -> Path:
        """Return the JSON file with the per-text held-out metrics after `step` steps."""
        return self.report / f"heldout-step-{step:06d}.json"

    def token(self) -> str:
        """Return the secret that engines require with every request, creating it on first use."""
        file = self.path / "control" / "token"
        try:
            handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            return file.read_text()
        with os.fdopen(handle, "w") as stream:
            stream.write(token := secrets.token_urlsafe(32))
        return token

    def begin_attempt(self) -> int:
        """Clear the last attempt's files from `control/` and return the new attempt's index."""
        control = self.path / "control"
        for file in (*control.glob("engine-*.json"), *control.glob("teacher-*.json")):
            file.unlink()
        self.stop_file.unlink(missing_ok=True)
        (self.path / "control" / "token").unlink(missing_ok=True)
        self.token()
        attempt = self.num_attempts
        write_atomic(self._attempt_counter, json.dumps({"attempts": attempt + 1}))
        return attempt

    @property
    def num_attempts(self) -> int:
        """The number of attempts that have started."""
        return (read_as(dict[str, int], self._attempt_counter) or {}).get("attempts", 0)

    @property
    def _attempt_counter(self) -> Path:
        return self.path / "state" / "attempts.json"

    def request_stop(self, reason: str) -> None:
        write_atomic(self.stop_file, reason)

    def write_progress(self, values: Mapping[str, Any]) -> None:
        write_atomic(self.progress_file, json.dumps({**values, "updated": time.time()}))

    def read_progress(self) -> Progress:
        """Return the last reported progress, or an empty one before the first report."""
        return read_as(Progress, self.progress_file) or Progress()

    def write_result(self, result: RunResult) -> None:
        write_atomic(self.result_file, json.dumps(asdict(result), indent=1))

    def read_result(self) -> RunResult | None:
        """Return the result so far, which only a run with `minutes` or `evaluate.best` has."""
        return read_as(RunResult, self.result_file)

    def checkpoint(self, step: int) -> Path:
        return self.path / "checkpoints" / f"step-{step:06d}"

    def checkpoints(self) -> list[Path]:
        """List all checkpoint directories, complete or not, newest first."""
        return step_entries(self.path / "checkpoints")[::-1]

    def whole_checkpoints(self) -> list[tuple[int, Path]]:
        """List the step and directory of every complete checkpoint, oldest first."""
        return [(step_of(path), path) for path in self.checkpoints()[::-1] if is_whole(path)]

    def new_checkpoint(self, step: int) -> Path:
        """Create an empty checkpoint directory. Only rank 0 may call this."""
        directory = self.checkpoint(step)
        discard(directory, checkpoint_files(directory))
        directory.mkdir(parents=True)
        return directory

    def complete_checkpoint(self, step: int, crc32: Mapping[str, str]) -> None:
        """Mark a checkpoint as complete.

        `crc32` holds the checksums of the files that their writers have already flushed to disk.
        """
        directory = self.checkpoint(step)
        sizes = sync_tree(directory)
        remaining = hash_files(directory, sizes.keys() - crc32.keys())
        manifest = {"format": CURRENT_FORMAT, "sizes": sizes, "crc32": {**crc32, **remaining}}
        write_atomic(directory / WHOLE, json.dumps(manifest))
        # Otherwise, a crash could lose these names but keep the deletion of the older checkpoints.
        folders = {directory.parent, directory, *((directory / name).parent for name in sizes)}
        for folder in sorted(folders, reverse=True):
            sync_directory(folder)

    def drop_old_checkpoints(self, keep: int) -> None:
        """Delete all but the newest `keep` complete checkpoints, and older incomplete ones."""
        complete = self.whole_checkpoints()
        retained = {directory for _, directory in complete[-keep:]}
        newest = complete[-1][0] if complete else -1
        for directory in self.checkpoints():
            if directory not in retained and step_of(directory) <= newest:
                # A checkpoint that is still being read is deleted after the next save instead.
                drop_checkpoint(directory)

    def drop_later_checkpoints(self, step: int) -> None:
        """Delete the checkpoints after `step`, which the run skipped as damaged when it resumed."""
        for directory in self.checkpoints():
            if step_of(directory) > step:
                discard(directory, checkpoint_files(directory))


def _conflict_advice(changes: Iterable[str]) -> str:
    """Say what to do about the changes that a started run cannot accept."""
    for change in changes:
        if change.endswith((_UNREADABLE, _OTHER_FILES)):
            advice = move_advice(change.partition(": ")[0])
            return f"To resume it, {advice}. To start a new run, change `name`."
    return "Change `name` to start a new run, or delete that directory."


def drop_checkpoint(directory: Path) -> None:
    """Delete as much of a checkpoint as possible, unless it is a user's link or copy."""
    if is_own_step(directory):
        discard(directory, checkpoint_files(directory), ignore_errors=True)


def checkpoint_files(directory: Path) -> IsOurs:
    """Build the test of whether the run wrote a file of a checkpoint.

    An incomplete checkpoint has no list of its files, so all of them count as the run's.
    """
    if not is_own_step(directory):
        return lambda _: False
    try:
        names = {WHOLE, *json.loads((directory / WHOLE).read_text())["sizes"]}
    except FileNotFoundError, ValueError, KeyError:
        return lambda _: True
    return names.__contains__


def is_own_step(path: Path) -> bool:
    """Return whether one of the `step_entries` is a directory with the name that a run gives it."""
    return is_real_directory(path) and path.name == f"step-{step_of(path):06d}"


def hash_files(directory: Path, names: Iterable[str]) -> dict[str, str]:
    """Compute the CRC-32 of each file, reading several files in parallel."""

    def crc32(name: str) -> str:
        value = 0
        with (directory / name).open("rb") as stream:
            while block := stream.read(READ_BYTES):
                value = zlib.crc32(block, value)
        return f"{value:08x}"

    names = list(names)
    with ThreadPoolExecutor(8) as threads:
        return dict(zip(names, threads.map(crc32, names), strict=True))


def check_checkpoint(directory: Path) -> None:
    """Raise `FormatError` if a newer version wrote this checkpoint."""
    try:
        number = int(json.loads((directory / WHOLE).read_text())["format"])
    except FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError:
        return  # It records no number.
    check_number(directory, number)


def is_whole(directory: Path) -> bool:
    """Return whether a checkpoint was completed and none of its files is missing or truncated.

    Raises `FormatError` for a newer checkpoint, which would otherwise be deleted as incomplete.
    """
    check_checkpoint(directory)
    try:
        sizes: dict[str, int] = json.loads((directory / WHOLE).read_text())["sizes"]
        return all((directory / name).stat().st_size == size for name, size in sizes.items())
    except FileNotFoundError, ValueError, KeyError:  # The marker is missing or damaged.
        return False


def was_completed(directory: Path) -> bool:
    """Return whether a checkpoint was ever completed, even if it has been damaged since."""
    return (directory / WHOLE).exists()


def damaged_files(directory: Path, part: int = 0, num_parts: int = 1) -> list[str]:
    """List the files of a complete checkpoint whose checksum does not match.

    The files are divided evenly into `num_parts` parts, of which only `part` is read.
    """
    crc32: dict[str, str] = json.loads((directory / WHOLE).read_text())["crc32"]
    expected = dict(sorted(crc32.items())[part::num_parts])
    actual = hash_files(directory, expected)
    return [name for name, value in expected.items() if actual[name] != value]


def changed_settings(old: RunConfig, new: RunConfig) -> dict[str, str]:
    """Return dotted key -> `old -> new` for every setting that differs."""
    changed = changed_values(_effective_settings(old), _effective_settings(new))
    if None in (old.data.split, new.data.split):  # An unset split means the run's own.
        changed.pop("data.split", None)
    return changed


def _effective_settings(config: RunConfig) -> dict[str, Any]:
    settings = leaves(config.model_dump(mode="json"))
    for name, teacher in config.teachers.items():  # Setting `student` only silences a warning.
        settings[f"teachers.{name}.chat_template"] = (
            "own" if teacher.has_own_template else "student"
        )
    # Setting a bound to its default changes nothing.
    if isinstance(config.algorithm, DistillationConfig):
        low, high = config.algorithm.importance.bounds
        settings |= {"algorithm.importance.low": low, "algorithm.importance.high": high}
    return settings


def changed_values(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, str]:
    """Return key -> `old -> new` for every value that differs between two mappings."""
    return {
        key: " -> ".join(str(hide_secrets(one.get(key, "absent"), key)) for one in (old, new))
        for key in {**old, **new}
        if key not in old or key not in new or old[key] != new[key]
    }


def step_entries(directory: Path) -> list[Path]:
    """List the entries named `step-NUMBER` in step order, skipping copies that users renamed."""
    paths = (
        path for path in directory.glob("step-*") if path.name.removeprefix("step-").isdecimal()
    )
    return sorted(paths, key=step_of)


def step_of(checkpoint: Path) -> int:
    """Return the number of steps after which a checkpoint was written."""
    return int(checkpoint.name.removeprefix("step-"))


def leaves(tree: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten a nested mapping into dotted key -> value."""
    flat: dict[str, Any] = {}
    for key, value in tree.items():
        if isinstance(value, Mapping):
            flat |= leaves(value, f"{prefix}{key}.")
        else:
            flat[f"{prefix}{key}"] = value
    return flat
