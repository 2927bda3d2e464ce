"""The rollout log: a Parquet file per step, with enough detail to browse or replay the step.

With several data-parallel replicas, each one's leader first writes its own rows as a part. The
leaders take turns merging a step's parts into the step's file, in the order of the global batch.
Readers therefore see the same file under any layout, and only once it is complete.

A part is an Arrow file with one record batch per row, so that a merge can read the rows in any
order without holding them all. Its metadata lists their positions in the global batch.
"""

import json
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from megadistill.common.utils.atomic import atomic_file, remove_incomplete
from megadistill.inference.rollout.store import (
    ROLLOUT_SCHEMA,
    columns,
    record_batches,
    write_parquet,
)
from megadistill.launch.rundir import RunDir
from megadistill.trainer.collect import Batch
from megadistill.types import Replica, Rollout

SCHEMA = pa.unify_schemas(
    [
        ROLLOUT_SCHEMA,
        pa.schema(
            {
                "branch": pa.string(),
                "student_logprobs": pa.list_(pa.float32()),
                "teacher_logprobs": pa.list_(pa.float32()),
                "score": pa.float64(),
                "selected": pa.bool_(),
                "aligned": pa.list_(pa.bool_()),
                "rewards": pa.string(),
            }
        ),
    ]
)

PART_TIMEOUT_S = 600.0
"""How long a merge waits for the parts of the other replicas."""
MAX_POLL_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class _Entry:
    """What the log needs of a scored rollout. It keeps no hidden states or top-K arrays alive."""

    index: int
    """The rollout's position in the global batch."""
    rollout: Rollout
    scores: Mapping[str, Any]
    """The values of the columns that `ROLLOUT_SCHEMA` lacks."""

    def row(self) -> dict[str, Any]:
        return {**columns(self.rollout), **self.scores}


class RolloutLog:
    """The writer of one replica's rollouts, which works in the background on one step at a time.

    Every leader must create its log before any of them writes a step, and all must write the same
    steps.
    """

    def __init__(self, run: RunDir, replica_index: int = 0, replica_count: int = 1) -> None:
        """Open the log. Replica 0 deletes the parts and incomplete files of earlier attempts."""
        self._run = run
        self._index = replica_index
        self._count = replica_count
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        if replica_index == 0:
            remove_incomplete(run.rollout_file(0).parent, "step-*.parquet")
            with suppress(FileNotFoundError):
                shutil.rmtree(run.rollout_parts)

    def write(self, step: int, batch: Batch) -> None:
        """Start writing this replica's rollouts of `step`, after a `flush` of the previous step."""
        self.flush()
        num_rollouts = len(batch.selection.scores) if self._count > 1 else len(batch.scored)
        if not num_rollouts:  # SFT has no rollouts.
            return
        if self._index == 0:
            # A resumed run repeats steps. The old file must not pass for that of the new metrics.
            self._run.rollout_file(step).unlink(missing_ok=True)
        work = partial(self._write, step, _entries(batch), num_rollouts)
        # As a daemon, a merge that waits for a dead rank does not keep this one from exiting.
        self._thread = threading.Thread(
            target=self._keep_error, args=(step, work), name="rollout-log", daemon=True
        )
        self._thread.start()

    def flush(self) -> None:
        """Wait for the step that is being written, and raise the error if that failed.

        A step's file exists once every leader has flushed.
        """
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _keep_error(self, step: int, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001 - `flush` raises it
            error.add_note(f"while replica {self._index} was writing the rollouts of step {step}")
            self._error = error

    def _write(self, step: int, entries: Sequence[_Entry], num_rollouts: int) -> None:
        file = self._run.rollout_file(step)
        if self._count == 1:
            _write_step(file, _batches(entries))
            return
        directory = self._run.rollout_parts / file.stem
        parts = [directory / f"{index}-of-{self._count}.arrow" for index in range(self._count)]
        directory.mkdir(parents=True, exist_ok=True)
        _write_part(parts[self._index], entries)
        if self._merges(step):
            _await_parts(parts)
            _merge(parts, file, num_rollouts)
            shutil.rmtree(directory, ignore_errors=True)

    def _merges(self, step: int) -> bool:
        """Return whether it is this leader's turn. Rank 0 has none, as it also schedules."""
        return 1 + step % (self._count - 1) == self._index


def open_rollout_log(run: RunDir, replica: Replica) -> RolloutLog | None:
    """Open the replica's log on its leader, and return None on its other ranks."""
    return RolloutLog(run, replica.index, replica.count) if replica.is_leader else None


def logged_rows(batch: Batch) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the global position and the row of each of the batch's local rollouts, in order."""
    return ((entry.index, entry.row()) for entry in _entries(batch))


def _entries(batch: Batch) -> list[_Entry]:
    """Return the entries of the batch's local rollouts, in the order of the global batch."""
    selected = set(batch.selection.selected)
    entries = [
        _Entry(
            index=int(index),
            rollout=scored.rollout,
            scores={
                "branch": scored.branch,
                "student_logprobs": _by_token(scored.student.logprobs_R, scored.rollout),
                "teacher_logprobs": _by_token(scored.teacher.logprobs_R, scored.rollout),
                "score": batch.selection.scores[index],
                "selected": index in selected,
                "aligned": _by_token(scored.aligned_R, scored.rollout),
                "rewards": json.dumps(dict(scored.rewards)) if scored.rewards else None,
            },
        )
        for index, scored in zip(batch.indices, batch.scored, strict=True)
    ]
    return sorted(entries, key=lambda entry: entry.index)


def _by_token(values_R: npt.NDArray[Any] | None, rollout: Rollout) -> npt.NDArray[Any] | None:
    """Line up the scores of a trajectory's sampled tokens with all of its tokens, adding zeros."""
    if values_R is None or rollout.sampled_R is None:
        return values_R
    spread = np.zeros(len(rollout.sampled_R), values_R.dtype)
    spread[rollout.sampled_R] = values_R
    return spread


def _batches(entries: Sequence[_Entry]) -> Iterator[pa.RecordBatch]:
    return record_batches((entry.row() for entry in entries), SCHEMA)


def _write_step(file: Path, batches: Iterator[pa.RecordBatch]) -> None:
    with atomic_file(file, sync=False) as temporary:
        write_parquet(temporary, SCHEMA, batches)


def _write_part(file: Path, entries: Sequence[_Entry]) -> None:
    schema = SCHEMA.with_metadata({"indices": json.dumps([entry.index for entry in entries])})
    with (
        atomic_file(file, sync=False) as temporary,
        temporary.open("wb") as stream,
        pa.ipc.new_file(stream, schema) as writer,
    ):
        for batch in _batches(entries):
            writer.write_table(pa.table(batch), max_chunksize=1)


def _await_parts(parts: Sequence[Path]) -> None:
    """Wait until all parts exist. List their directory, because NFS caches failed lookups."""
    deadline = time.monotonic() + PART_TIMEOUT_S
    delay_s = 0.002
    while missing := set(parts) - set(parts[0].parent.iterdir()):
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"{min(missing)}: still missing after {PART_TIMEOUT_S:.0f} s. Look for an error in "
                "the other trainers' logs, and check that all nodes share the run directory."
            )
        time.sleep(delay_s)
        delay_s = min(1.5 * delay_s, MAX_POLL_S)


def _merge(parts: Sequence[Path], file: Path, num_rollouts: int) -> None:
    """Stream the rows of all parts to `file`, in the order of the global batch."""
    options = pa.ipc.IpcReadOptions(use_threads=False)
    with ExitStack() as stack:
        streams = [stack.enter_context(pa.OSFile(str(part))) for part in parts]
        readers = [pa.ipc.open_file(stream, options=options) for stream in streams]
        places = sorted(
            (index, part, row)
            for part, reader in enumerate(readers)
            for row, index in enumerate(json.loads(reader.schema.metadata[b"indices"]))
        )
        if [index for index, _, _ in places] != list(range(num_rollouts)):
            raise ValueError(
                f"{parts[0].parent}: the parts do not hold each of the step's {num_rollouts} "
                "rollouts exactly once. Check that no other job writes to this run."
            )
        rows = (readers[part].get_batch(row).replace_schema_metadata() for _, part, row in places)
        _write_step(file, rows)
