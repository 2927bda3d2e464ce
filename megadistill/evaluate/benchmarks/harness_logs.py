"""Import of per-item scores from inspect-ai and lm-evaluation-harness logs.

    LOG.eval, LOG.json        inspect-ai. Append #SCORER if there are several scorers.
    samples_TASK_DATE.jsonl   lm-evaluation-harness (--log_samples), next to results_DATE.json.
                              Append #METRIC or #METRIC,FILTER if there are several metrics.

A glob such as samples_mmlu_*.jsonl selects the tasks of a group, with all items weighted equally.
"""

import json
import math
import re
import struct
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa

from megadistill.data.files import read_rows

WORDS = {"c": 1, "p": 0.5, "i": 0, "n": 0, "yes": 1, "true": 1, "no": 0, "false": 0}
"""inspect-ai's score labels -> values. C, P, I, N: correct, partial, incorrect, no answer."""
MEANS = ("accuracy", "mean")
"""Names of the inspect-ai metrics that are means over items, like our scores."""
TOLERANCE = 1e-6
NO_LOG = (
    KeyError,
    TypeError,
    AttributeError,
    zipfile.BadZipFile,
    json.JSONDecodeError,
    UnicodeDecodeError,
)
"""Exceptions raised when parsing a file that is not a log."""
ZSTANDARD = 93
"""Zip compression method that inspect-ai uses. Python supports it only from 3.14 on."""
_SAMPLES = re.compile(r"samples_(.+)_(\d{4}-\d\d-\d\dT[\d.-]+)\.jsonl")


@dataclass(frozen=True, slots=True, kw_only=True)
class Log:
    """One task's scores."""

    scores: Sequence[tuple[str, int, float]]
    """(item, sample, score) triples. The score is NaN if scoring failed."""
    mean: float | None
    """The aggregate score that the log reports, if any."""
    whole_set: bool = True
    higher_is_better: bool = True


def read_logs(file: Path) -> list[Log]:
    """Read the logs that a configured path or glob selects. Raises `ValueError` if invalid."""
    name, _, selector = file.name.partition("#")
    files = sorted(file.parent.glob(name))
    if not files:
        raise ValueError(f"no file {file.with_name(name)}")
    logs = []
    seen: set[str] = set()
    for path in files:
        try:
            log = (_lm_eval if path.suffix == ".jsonl" else _inspect)(path, selector)
        except NO_LOG as error:
            raise ValueError(f"{path}: not a log of inspect-ai or lm-eval: {error!r}") from error
        _check(path, log)
        logs.append(log)
        items = {item for item, _, _ in log.scores}
        if duplicates := items & seen:
            raise ValueError(
                f"{path}: {min(duplicates)} also appears in an earlier file that matches {name}. "
                "Narrow the pattern to the logs of one run, for example by date."
            )
        seen |= items
    return logs


def _check(file: Path, log: Log) -> None:
    """Check that scores are between 0 and 1 and that the log's aggregate is their mean."""
    frame = pd.DataFrame(log.scores, columns=["item", "sample", "score"])
    scores = frame.score.dropna()
    if scores.empty or not scores.between(0, 1).all():
        raise ValueError(
            f"{file}: found {len(frame)} scores from {frame.score.min():g} to "
            f"{frame.score.max():g}, expected at least one valid score and all between 0 and 1"
        )
    mean = frame.groupby("item").score.mean().mean()
    if log.mean is not None and abs(mean - log.mean) > TOLERANCE:
        raise ValueError(
            f"{file}: the log reports {log.mean:g}, but the mean of its items is {mean:g}. "
            "Only metrics that are means over items can be imported."
        )


def _choose(file: Path, kind: str, known: Sequence[str], selector: str) -> str:
    """Select a scorer or metric. METRIC matches METRIC,FILTER if it has only one filter."""
    matches = [name for name in known if selector in (name, name.partition(",")[0], "")]
    if len(matches) != 1:
        raise ValueError(
            f"{file}: found {kind} {selector!r}, expected the path to end in #NAME with one of "
            f"{known}"
        )
    return matches[0]


def _inspect(file: Path, selector: str) -> Log:
    if file.suffix == ".eval":
        with zipfile.ZipFile(file) as archive:
            members = {info.filename: info for info in archive.infolist()}
            header = json.loads(_member(archive, members["header.json"]))
            names = [name for name in members if name.startswith("samples/")]
            samples = [json.loads(_member(archive, members[name])) for name in names]
    else:
        header = json.loads(file.read_text(encoding="utf-8"))
        samples = header["samples"]
    if header["status"] != "success":
        raise ValueError(f"{file}: found status {header['status']!r}, expected 'success'")
    scored = [sample for sample in samples if sample.get("scores")]
    scorer = _choose(file, "scorer", sorted({n for s in scored for n in s["scores"]}), selector)
    task = header["eval"]["task"]
    scores = [
        (f"{task}/{sample['id']}", sample["epoch"] - 1, _score(sample, scorer))
        for sample in samples
    ]
    results = [result for result in header["results"]["scores"] if result["name"] == scorer]
    # Prefer results that average over epochs.
    results.sort(key=lambda result: result.get("reducer") not in (None, "mean"))
    means = [
        metric["value"]
        for result in results
        for name, metric in result["metrics"].items()
        if name in MEANS
    ]
    return Log(
        scores=scores,
        mean=means[0] if means else None,
        whole_set=len({item for item, _, _ in scores}) == header["eval"]["dataset"]["samples"],
    )


def _score(sample: Mapping[str, Any], scorer: str) -> float:
    """Return a sample's score, or NaN if the sample or its scorer failed."""
    scores = sample.get("scores") or {}
    return _number(scores[scorer]["value"]) if scorer in scores else math.nan


def _number(value: Any) -> float:
    """Convert a scorer's value to a float. Raises `TypeError` if it is not numeric."""
    try:
        return float(WORDS.get(value.lower(), value) if isinstance(value, str) else value)
    except ValueError:
        raise TypeError(f"a score is {value!r}") from None


def _member(archive: zipfile.ZipFile, info: zipfile.ZipInfo) -> bytes:
    if info.compress_type != ZSTANDARD:
        return archive.read(info)
    assert archive.fp is not None
    archive.fp.seek(info.header_offset)
    lengths = struct.unpack("<26xHH", archive.fp.read(30))  # File name and extra field.
    archive.fp.seek(sum(lengths), 1)
    packed = pa.BufferReader(archive.fp.read(info.compress_size))
    with pa.CompressedInputStream(packed, "zstd") as stream:
        return bytes(stream.read())


def _lm_eval(file: Path, selector: str) -> Log:
    match = _SAMPLES.fullmatch(file.name)
    if match is None:
        raise ValueError(f"{file}: expected a file name of the form samples_TASK_DATE.jsonl")
    task, date = match.groups()
    scores: dict[str, list[tuple[str, int, float]]] = {}
    for row in read_rows(file):
        item = f"{task}/{row.values['doc_id']}/{row.values['doc_hash'][:16]}"
        for name, value in _metrics(row.values):
            scores.setdefault(name, []).append((item, 0, value))
    metric = _choose(file, "metric", sorted(scores), selector)
    results_file = file.with_name(f"results_{date}.json")
    if not results_file.is_file():
        return Log(scores=scores[metric], mean=None)
    results = json.loads(results_file.read_text(encoding="utf-8"))
    count = results["n-samples"][task]
    return Log(
        scores=scores[metric],
        mean=results["results"][task][metric],
        whole_set=count["effective"] == count["original"],
        higher_is_better=results["higher_is_better"][task].get(metric.partition(",")[0])
        is not False,
    )


def _metrics(row: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Yield a row's numeric metrics, named as in the results file."""
    for name in row["metrics"]:
        if isinstance(row[name], int | float):
            yield f"{name},{row['filter']}", float(row[name])
