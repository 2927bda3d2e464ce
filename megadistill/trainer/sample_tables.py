"""Sends a few of each branch's responses to Weights & Biases, for `log.samples`."""

import json
import math
from dataclasses import dataclass, field

from megadistill.common.metrics import MetricWriter
from megadistill.config import RunConfig
from megadistill.evaluate.report.decoding import ID_DECODER, Decoder, student_decoder
from megadistill.evaluate.report.responses import Response, first_of_each_branch
from megadistill.launch.rundir import RunDir
from megadistill.trainer.collect import Batch
from megadistill.trainer.rollout_log import logged_rows

MAX_TABLES = 50
"""About the most tables of one branch in a run. Each is an artifact with its own upload."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleTables:
    """Rank 0's writer of the tables `samples/BRANCH`, which come from its replica's rollouts."""

    metrics: MetricWriter
    decoder: Decoder
    count: int
    """Number of responses in a table."""
    _last_step: dict[str, int] = field(default_factory=dict, init=False)

    def write(self, step: int, num_steps: int, batch: Batch) -> None:
        """Log a table for each of the batch's branches that is due."""
        # Count per branch, because a fixed period could always miss a branch that takes turns.
        period = math.ceil(num_steps / MAX_TABLES)
        due = (
            Response(step=step, index=index, row=row)
            for index, row in logged_rows(batch)
            if step - self._last_step.get(row["branch"], -period) >= period
        )
        tables: dict[str, list[dict[str, object]]] = {}
        for response in first_of_each_branch(due, self.count):
            record = response.record(self.decoder) | {"rewards": json.dumps(response.rewards)}
            tables.setdefault(response.branch, []).append(record)
        for branch, records in tables.items():
            self._last_step[branch] = step
            self.metrics.write_table(step, f"samples/{branch}", records)


def open_sample_tables(
    run: RunDir, config: RunConfig, metrics: MetricWriter | None
) -> SampleTables | None:
    """Return the writer on the rank that has `metrics`, if the run logs samples."""
    if metrics is None or not config.log.samples or config.log.wandb == "off":
        return None
    decoder = student_decoder(run, config) or ID_DECODER
    return SampleTables(metrics=metrics, decoder=decoder, count=config.log.samples)
