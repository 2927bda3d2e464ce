"""The rollout log: a Parquet file per step, with enough detail to browse or replay the step."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from megadistill.rollout.store import columns
from megadistill.support.atomic import atomic_file, remove_torn
from megadistill.trainer.collect import Batch


def store_rollouts(file: Path, batch: Batch) -> None:
    """Write the batch's rollouts and scores to `file` atomically, if it has any."""
    if not batch.scored:
        return
    table = pa.Table.from_pylist([_row(batch, index) for index in range(len(batch.scored))])
    remove_torn(file.parent, file.name)
    with atomic_file(file, sync=False) as temporary:
        pq.write_table(table, temporary, compression="zstd", use_dictionary=False)


def _row(batch: Batch, index: int) -> dict[str, Any]:
    scored = batch.scored[index]
    return columns(scored.rollout) | {
        "branch": scored.branch,
        "student_logprobs": scored.student.logprobs_R,
        "teacher_logprobs": scored.teacher.logprobs_R,
        "score": batch.selection.scores[index],
        "selected": index in batch.selection.selected,
    }
