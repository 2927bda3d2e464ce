"""A model's benchmark scores by item, in a file that is small enough for version control."""

from pathlib import Path

from pydantic import BaseModel

from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.json_files import read_as
from megadistill.config.study import Subject
from megadistill.evaluate import results
from megadistill.evaluate.compare import read_columns
from megadistill.evaluate.protocol import Block
from megadistill.evaluate.tables import COVERAGE

DIGITS = 6


class BenchmarkScores(BaseModel):
    """One model's scores on one benchmark."""

    title: str
    block: Block
    is_share: bool
    higher_is_better: bool
    items: str
    """The hash of the items' IDs, which are in sorted order."""
    values: list[float]
    weights: list[float] | None
    """The weight of each item, or None if all are 1. An item without an answer has weight 0."""
    details: dict[str, float]
    """The means of the benchmark's additional metrics."""
    has_score: bool
    remark: str
    """The numbers of truncated and missing answers, or the reason why there is no score."""


class ModelScores(BaseModel):
    """One model's scores on all of a study's benchmarks."""

    digest: str
    """The hash of the model and the benchmarks' settings."""
    rows: str | None
    """The hash of the benchmarks' local files, if they have any."""
    benchmarks: dict[str, BenchmarkScores]


def scores_file(folder: Path, subject: Subject) -> Path:
    """Return the file with a subject's scores in a study's directory or its `results_dir`."""
    return folder / "scores" / f"{subject.stage}.json"


def read_scores(file: Path) -> ModelScores | None:
    """Read a file of scores if it exists. Raises `ValueError` if it is damaged."""
    return read_as(ModelScores, file)


def extract_scores(directory: Path, digest: str, rows: str | None) -> ModelScores:
    """Read the scores in an evaluation's `results/SYSTEM` directory, without the answers."""
    benchmarks = {}
    for column in read_columns({directory.name: [directory]}):
        benchmark = column.benchmark
        summary = column.summary
        scores = results.load_scores(column.files[directory.name][0], benchmark.groups)
        benchmarks[column.name] = BenchmarkScores(
            title=summary["title"] + COVERAGE[summary["whole_set"]],
            block=benchmark.block,
            is_share=benchmark.is_share,
            higher_is_better=summary.get("higher_is_better", benchmark.higher_is_better),
            items=content_hash(list(scores.items)),
            values=scores.values_I.round(DIGITS).tolist(),
            weights=None if (scores.weights_I == 1).all() else scores.weights_I.tolist(),
            details=dict(scores.details),
            has_score=summary["score"] is not None,
            remark=summary["remark"],
        )
    return ModelScores(digest=digest, rows=rows, benchmarks=benchmarks)
