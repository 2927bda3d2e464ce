"""Brings stored multiple-choice scores up to date with the current extraction of letters.

This takes moments and needs no model, so it happens whenever results are written. The shards keep
their keys, and no answer or verdict is generated again.
"""

import logging
from pathlib import Path

from megadistill.config import EvaluateConfig
from megadistill.evaluate import scoring
from megadistill.evaluate.benchmarks import medical
from megadistill.evaluate.protocol import benchmark_file, read_benchmark
from megadistill.evaluate.requirements import benchmark_of
from megadistill.refine.blocks import read_rows_of, write_rows

log = logging.getLogger(__name__)


def rescore_letters(config: EvaluateConfig, name: str, file: Path) -> None:
    """Replace a results file if it was scored by letter and any extracted letter has changed."""
    settings = config.benchmarks.get(name)
    if settings is None or settings.judges:
        return
    benchmark = benchmark_of(config, name)
    if benchmark.score is not medical.score:
        return
    questions = benchmark_file(benchmark, settings.path)
    items = {item.id: item for item in read_benchmark(benchmark, questions)}
    rows = read_rows_of(file)
    num_changed = 0
    for position, row in enumerate(rows):
        if row["hole"] is None:
            item = items[row["item"]]
            score = medical.score(item, scoring.visible(benchmark, row["written"]))
            if score.extracted != row["extracted"]:
                rows[position] = scoring.to_row(item, row, score)
                num_changed += 1
    if num_changed:
        log.warning("%s: corrected the letter of %d stored answers", file, num_changed)
        write_rows(file, rows, scoring.COLUMNS)
