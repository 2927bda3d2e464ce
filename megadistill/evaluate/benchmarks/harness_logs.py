"""Import of per-item scores from inspect-ai and lm-evaluation-harness logs.

    LOG.eval, LOG.json        inspect-ai. Append #SCORER if there are several scorers.
    samples_TASK_DATE.jsonl   lm-evaluation-harness (--log_samples), next to results_DATE.json.
                              Append #METRIC or #METRIC,FILTER if there are several metrics.

A glob such as samples_mmlu_*.jsonl selects the tasks of a group, with all items weighted equally.
"""

import fnmatch
import json
import logging
import math
import re
import struct
import zipfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO, Any

import pandas as pd
import pyarrow as pa

from megadistill.common.utils.json_files import read_json
from megadistill.data.readers import limits
from megadistill.data.readers.json_text import read_array, read_object
from megadistill.data.readers.literals import parse_json
from megadistill.data.readers.raw_rows import BadRowError

log = logging.getLogger(__name__)

WORDS = {"c": 1, "p": 0.5, "i": 0, "n": 0, "yes": 1, "true": 1, "no": 0, "false": 0}
"""inspect-ai's score labels -> values. C, P, I, N: correct, partial, incorrect, no answer."""
MEANS = ("accuracy", "mean")
"""Names of the inspect-ai metrics that are means over items, like our scores."""
TOLERANCE = 1e-6
NO_LOG = (
    KeyError,
    TypeError,
    AttributeError,
    RecursionError,
    zipfile.BadZipFile,
    json.JSONDecodeError,
    UnicodeDecodeError,
)
"""Exceptions raised when parsing a file that is not a log."""
ZSTANDARD = 93
"""Zip compression method that inspect-ai uses. Python supports it only from 3.14 on."""
MAX_LINE = 256 << 20
"""Maximum size of one sample, in bytes."""
LONGEST = limits.Longest(MAX_LINE)
TOO_OLD = (
    "too old: lm-evaluation-harness must be version 0.4.3 (July 2024) or later. Upgrade it and "
    "run it again with --log_samples."
)
COPY_AGAIN = "Copy the complete file, or run the evaluation again."
_SAMPLES = re.compile(r"samples_(.+)_(\d{4}-\d\d-\d\dT[\d.-]+)\.jsonl")


@dataclass(frozen=True, slots=True, kw_only=True)
class Log:
    """One task's scores."""

    scores: Sequence[tuple[str, int, float]]
    """(item, sample, score) triples. The score is NaN if scoring failed."""
    mean: float | None
    """The aggregate score that the log reports, if any."""
    whole_set: bool | None = True
    """Whether the log covers all items of its task, or None if that is unknown."""
    higher_is_better: bool = True


def read_logs(file: Path) -> list[Log]:
    """Read the logs that a configured path or glob selects. Raises `ValueError` if invalid."""
    name, _, selector = file.name.partition("#")
    files = [file.with_name(name)] if file.with_name(name).is_file() else []
    files = files or sorted(file.parent.glob(name))
    if not files:
        raise ValueError(f"no file {file.with_name(name)}")
    logs = []
    seen: set[str] = set()
    for path in files:
        try:
            task = (_lm_eval if path.suffix == ".jsonl" else _inspect)(path, selector)
        except BadRowError as error:
            raise ValueError(f"{path}: an entry {error.why}") from None
        except NO_LOG as error:
            raise ValueError(f"{path}: not a log of inspect-ai or lm-eval: {error!r}") from error
        _check(path, task)
        logs.append(task)
        items = {item for item, _, _ in task.scores}
        if duplicates := items & seen:
            raise ValueError(
                f"{path}: {min(duplicates)} also appears in an earlier file that matches {name}. "
                "Narrow the pattern to the logs of one run, for example by date."
            )
        seen |= items
    return logs if _has_all_tasks(files, name) else [replace(t, whole_set=False) for t in logs]


def _check(file: Path, task: Log) -> None:
    """Check that scores are between 0 and 1 and that the log's aggregate is their mean."""
    frame = pd.DataFrame(task.scores, columns=["item", "sample", "score"])
    scores = frame.score.dropna()
    if scores.empty or not scores.between(0, 1).all():
        raise ValueError(
            f"{file}: found {len(frame)} scores from {frame.score.min():g} to "
            f"{frame.score.max():g}, expected at least one valid score and all between 0 and 1"
        )
    mean = frame.groupby("item").score.mean().mean()
    if task.mean is not None and abs(mean - task.mean) > TOLERANCE:
        raise ValueError(
            f"{file}: the log reports {task.mean:g}, but the mean of its items is {mean:g}. "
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
    header = _read_archive(file) if file.suffix == ".eval" else _read_document(file)
    if header["status"] != "success":
        raise ValueError(
            f"{file}: found status {header['status']!r}, expected 'success'. Finish the "
            "evaluation with `inspect eval-retry`."
        )
    samples = header.get("samples")
    if samples is None:
        raise ValueError(f"{file}: has no samples. Run inspect-ai without --no-log-samples.")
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
    has_all_samples = _is_whole(file, len(samples), header["results"].get("total_samples", 0))
    num_items = len({item for item, _, _ in scores})
    size = header["eval"]["dataset"]["samples"]
    return Log(
        scores=scores,
        mean=means[0] if means and has_all_samples else None,
        whole_set=has_all_samples and _is_whole(file, num_items, size),
    )


def _read_archive(file: Path) -> Mapping[str, Any]:
    """Read an `.eval` file into the structure of inspect-ai's JSON logs."""
    with file.open("rb") as stream:
        if stream.read(2) == b"PK" and not zipfile.is_zipfile(stream):
            raise ValueError(f"{file}: the archive is truncated. {COPY_AGAIN}")
    with zipfile.ZipFile(file) as archive:
        members = {info.filename: info for info in archive.infolist()}
        if "header.json" not in members and "_journal/start.json" in members:
            return {"status": "started"}
        unpacked = sum(info.file_size for info in members.values())
        limits.check_expansion(file, unpacked, file.stat().st_size, MAX_LINE)
        header = _parse(_member(archive, members["header.json"]))
        names = [name for name in members if name.startswith("samples/")]
        samples = [_shrink(_parse(_member(archive, members[name]))) for name in names]
    return {**header, "samples": samples or None}


def _read_document(file: Path) -> Mapping[str, Any]:
    """Read a JSON log of inspect-ai, and reject the JSON files of lm-evaluation-harness."""
    with file.open("rb") as stream:
        start = stream.read(1024).lstrip()[:1]
    try:
        if start == b"[" and "doc_id" in next(read_array(file, LONGEST), ()):
            raise ValueError(f"{file}: holds a JSON array of samples, so the log is {TOO_OLD}")
        if start != b"{":
            raise TypeError("expected a JSON object")
        document: dict[str, Any] = read_object(file, LONGEST, "samples", _shrink)
    except BadRowError as error:
        if error.reason != "not_json":
            raise
        raise ValueError(
            f"{file}: truncated or damaged JSON: it {error.why}. {COPY_AGAIN}"
        ) from None
    if "results" in document and "status" not in document:
        raise ValueError(
            f"{file}: holds only aggregate results. Name the samples_TASK_DATE.jsonl that "
            "lm-evaluation-harness writes with --log_samples."
        )
    return document


def _parse(text: bytes) -> Any:
    return parse_json(text.decode("utf-8-sig", "surrogatepass"))


def _shrink(sample: Mapping[str, Any]) -> dict[str, Any]:
    """Drop a sample's transcript, which is most of a log."""
    return {key: sample[key] for key in ("id", "epoch", "scores") if key in sample}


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
        with archive.open(info) as member:
            return _read_bounded(member)
    assert archive.fp is not None
    archive.fp.seek(info.header_offset)
    lengths = struct.unpack("<26xHH", archive.fp.read(30))  # File name and extra field.
    archive.fp.seek(sum(lengths), 1)
    packed = pa.BufferReader(archive.fp.read(info.compress_size))
    with pa.CompressedInputStream(packed, "zstd") as stream:
        return _read_bounded(stream)


def _read_bounded(stream: IO[bytes]) -> bytes:
    content = bytearray()
    while chunk := stream.read(1 << 16):
        content += chunk
        if len(content) > MAX_LINE:
            raise limits.too_long(LONGEST)
    return bytes(content)


def _lm_eval(file: Path, selector: str) -> Log:
    match = _SAMPLES.fullmatch(file.name)
    if match is None:
        raise ValueError(
            f"{file}: expected a file name of the form samples_TASK_DATE.jsonl. Restore the name "
            f"if it was changed. Otherwise, the log is {TOO_OLD}"
        )
    task, date = match.groups()
    results = _results_beside(file, date)
    reported = results.get("results", {}).get(task, {})
    # Dictionaries keep the order in which the harness applied the filters.
    filters = list(dict.fromkeys(name.partition(",")[2] for name in reported if "," in name))
    scores: dict[str, list[tuple[str, int, float]]] = {}
    documents: dict[str, set[int]] = {}
    for row in _with_filters(file, filters or ["none"]):
        item = f"{task}/{row['doc_id']}/{row['doc_hash'][:16]}"
        documents.setdefault(row["filter"], set()).add(row["doc_id"])
        for name, value in _metrics(row):
            scores.setdefault(name, []).append((item, 0, value))
    if not documents or (selector in reported and selector.partition(",")[2] not in documents):
        raise ValueError(
            f"{file}: the log ends before its first sample of {selector or task}. {COPY_AGAIN}"
        )
    # A truncated log may lack its later filters, which must not make the first one the default.
    absent = [name for name in filters if name not in documents]
    known = {*scores, *(f"{name.partition(',')[0]},{end}" for name in scores for end in absent)}
    metric = _choose(file, "metric", sorted(known), selector)
    logged = documents[metric.partition(",")[2]]
    counts = results.get("n-samples", {}).get(task)
    is_truncated = counts is not None and len(logged) < counts["effective"]
    directions = results.get("higher_is_better", {}).get(task, {})
    return Log(
        scores=scores[metric],
        mean=None if is_truncated else reported.get(metric),
        whole_set=_is_whole_task(file, logged, counts),
        higher_is_better=directions.get(metric.partition(",")[0]) is not False,
    )


def _results_beside(samples: Path, date: str) -> Mapping[str, Any]:
    """Read the results of the run that wrote `samples`, or return nothing if they are missing."""
    # With `--output_path NAME.json`, the file is called NAME_DATE.json.
    files = [samples.with_name(f"results_{date}.json"), *samples.parent.glob(f"*_{date}.json")]
    return next(filter(None, map(read_json, files)), {})


def _is_whole_task(file: Path, logged: Set[int], counts: Mapping[str, int] | None) -> bool | None:
    """Check that a log has all of its task's documents. Returns None if their number is unknown."""
    if counts is not None:
        return _is_whole(file, len(logged), counts["original"])
    log.warning(
        "%s: cannot tell whether the log is complete. Put the results_DATE.json of its run next "
        "to it.",
        file,
    )
    return None if max(logged) < len(logged) else False


def _is_whole(file: Path, num_items: int, size: int) -> bool:
    if num_items < size:
        log.warning("%s: has %d of %d items, so its score is partial", file, num_items, size)
    return num_items >= size


def _has_all_tasks(files: Sequence[Path], pattern: str) -> bool:
    """Check that every task of the run that matches a glob has its samples file."""
    dates = {match[2] for file in files if (match := _SAMPLES.fullmatch(file.name))}
    expected = {
        f"samples_{task}_{date}.jsonl"
        for date in dates
        for task in _results_beside(files[0], date).get("n-samples", {})
    }
    missing = sorted(set(fnmatch.filter(expected, pattern)) - {file.name for file in files})
    if missing:
        log.warning("%s: lacks %s, so the score is partial", files[0].parent, ", ".join(missing))
    return not missing


def _with_filters(file: Path, filters: Sequence[str]) -> Iterator[Mapping[str, Any]]:
    """Yield a log's rows, adding the `filter` and `metrics` that versions before 0.4.7 omit.

    These versions also log each document once per filter, in the order of the results file.
    """
    occurrences: Counter[int] = Counter()
    for row in _sample_rows(file):
        if "doc_id" in row and "doc_hash" not in row:
            raise ValueError(f"{file}: its samples have no doc_hash, so the log is {TOO_OLD}")
        position = occurrences[row["doc_id"]]
        occurrences[row["doc_id"]] += 1
        if "filter" in row:
            yield row
        elif position < len(filters):
            metrics = [name for name in row if name not in ("doc_id", "doc", "target")]
            yield {"filter": filters[position], "metrics": metrics, **row}
        else:
            raise ValueError(
                f"{file}: has document {row['doc_id']} several times, and lm-evaluation-harness "
                "before 0.4.7 does not name a sample's filter. Put the results_DATE.json of its "
                "run next to it."
            )


def _sample_rows(file: Path) -> Iterator[Mapping[str, Any]]:
    """Yield the rows of a samples file, except for an incomplete last line."""
    with file.open("rb") as stream:
        for number, line in enumerate(iter(partial(stream.readline, MAX_LINE), b""), start=1):
            if number == 1 and line.startswith(b"["):
                raise ValueError(f"{file}: holds a JSON array, so the log is {TOO_OLD}")
            if len(line) == MAX_LINE:
                raise ValueError(f"{file}: line {number} is longer than {MAX_LINE >> 20} MiB")
            try:
                row = _parse(line)
            except BadRowError as error:
                raise ValueError(f"{file}: line {number} {error.why}") from None
            except ValueError as error:
                if line.strip() and line.endswith(b"\n"):
                    raise ValueError(f"{file}: line {number} is not valid JSON: {error}") from None
            else:
                yield row


def _metrics(row: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Yield a row's numeric metrics, named as in the results file."""
    for name in row["metrics"]:
        if isinstance(row[name], int | float):
            yield f"{name},{row['filter']}", float(row[name])
