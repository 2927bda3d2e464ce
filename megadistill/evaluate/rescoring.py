"""Brings stored scores up to date with the current matching rules and extraction of letters.

This takes moments and needs no model, so it happens whenever results are written. The shards keep
their keys, and no answer or verdict is generated again.
"""

import json
import logging
from pathlib import Path

from megadistill.config import EvaluateConfig
from megadistill.evaluate import scoring
from megadistill.evaluate.benchmarks import medical
from megadistill.evaluate.generating import ItemsArguments
from megadistill.evaluate.requirements import benchmark_of
from megadistill.inference.blocks import read_rows_of, write_rows

log = logging.getLogger(__name__)


def rescore(config: EvaluateConfig, questions: ItemsArguments, file: Path) -> None:
    """Replace a results file if it was scored by letter or by a rule, and any score has changed."""
    name = questions.benchmark
    settings = config.benchmarks[name]
    benchmark = benchmark_of(config, name)
    if settings.judges or not (settings.metric(name) or benchmark.score is medical.score):
        return
    assert benchmark.score is not None
    items = {item.id: item for item in questions.read()}
    rows = read_rows_of(file)
    num_changed = 0
    for position, row in enumerate(rows):
        item = items.get(row["item"])
        # The file of questions may have been edited while the shards ran.
        if row["hole"] is None and item and json.loads(row["messages"]) == list(item.messages):
            score = benchmark.score(item, scoring.visible(benchmark, row["written"]))
            if (score.value, score.extracted) != (row["value"], row["extracted"]):
                rows[position] = scoring.to_row(item, row, score)
                num_changed += 1
    if num_changed:
        log.warning("%s: corrected the score of %d stored answers", file, num_changed)
        write_rows(file, rows, scoring.COLUMNS)
