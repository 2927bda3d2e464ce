"""`megadistill samples RUN`: prints a step's responses, or writes them to a file."""

import csv
import heapq
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.common.utils.atomic import atomic_file
from megadistill.common.utils.escaping import csv_text, single_line
from megadistill.evaluate.report.decoding import Decoder
from megadistill.evaluate.report.responses import Response

MAX_CHARACTERS = 1500
"""A longer text is printed without its middle."""
NUM_LARGEST = 3
"""Number of a response's largest gaps to quote."""
CONTEXT_TOKENS = 6
"""Number of tokens to quote before each of them."""
MIN_GAP = 0.005
"""A smaller gap would be printed as zero."""

ORDERS: dict[str, Callable[[Response], float]] = {
    "batch": lambda response: response.index,
    "gap": lambda response: math.inf if (gap := response.mean_gap) is None else gap,
    "length": lambda response: -int(response.sampled_R.sum()),
}
"""Name -> sort key."""


def choose(
    responses: Iterable[Response], order: str, count: int | None
) -> tuple[list[Response], int]:
    """Return each branch's first `count` responses in `order`, and the number of all responses."""
    kept: dict[str, list[tuple[float, int, Response]]] = {}
    total = 0
    for response in responses:
        total += 1
        heap = kept.setdefault(response.branch, [])
        heapq.heappush(heap, (-ORDERS[order](response), -response.index, response))
        if count is not None and len(heap) > count:
            heapq.heappop(heap)
    return [item[-1] for heap in kept.values() for item in sorted(heap, reverse=True)], total


def response_lines(
    response: Response, decoder: Decoder, *, full: bool, tokens: bool
) -> Iterator[str]:
    """Describe a response. Quoted text is indented, so that it cannot pass for a heading."""
    record = response.record(decoder)
    heading = f"step {response.step}, {response.branch}, response {response.index}"
    yield single_line(f"== {heading} (prompt {record['prompt_id']})")
    yield single_line(", ".join(_facts(record)))
    for title, key in (("Prompt", "prompt"), ("Response", "response"), ("Reference", "answer")):
        if record[key] is not None:
            yield f"{title}:"
            text = record[key] if full else _shortened(record[key])
            yield from (f"    {line}" for line in text.split("\n"))
    yield from _token_lines(response, decoder) if tokens else _largest_gaps(response, decoder)
    yield ""


def _facts(record: Mapping[str, Any]) -> Iterator[str]:
    yield "no gap" if record["gap"] is None else f"mean gap {record['gap']:+.3f}"
    for name, value in record["rewards"].items():
        yield f"reward {name} {'unscored' if value is None else format(value, '.3g')}"
    if record["episode_reward"] is not None:
        yield f"episode reward {record['episode_reward']:.3g}"
    yield f"{record['length']} tokens"
    yield "fixed answer" if record["fixed"] else f"ended by {record['finish_reason']}"
    yield "selected" if record["selected"] else "not selected"


def _shortened(text: str) -> str:
    if len(text) <= MAX_CHARACTERS:
        return text
    half = MAX_CHARACTERS // 2
    note = f"[{len(text) - 2 * half} more characters, which --full shows]"
    return f"{text[:half]}\n{note}\n{text[-half:]}"


def _largest_gaps(response: Response, decoder: Decoder) -> Iterator[str]:
    gap_R = response.gap_R
    size_R = np.nan_to_num(np.abs(gap_R))
    largest = [at for at in np.argsort(-size_R, stable=True)[:NUM_LARGEST] if size_R[at] >= MIN_GAP]
    if not largest:
        return
    texts = decoder.tokens(response.ids)
    yield "Largest gaps:"
    for at in largest:
        before = "".join(texts[max(at - CONTEXT_TOKENS, 0) : at])
        place = f"after {before!r}" if at else "at the start"
        yield f"    {gap_R[at]:+6.2f}  {texts[at]!r} {place}"


def _token_lines(response: Response, decoder: Decoder) -> Iterator[str]:
    yield f"{'gap':>10} {'teacher':>8} {'student':>8}  token"
    teacher_R = response.row["teacher_logprobs"]
    student_R = response.row["student_logprobs"]
    gap_R = response.gap_R
    for at, text in enumerate(decoder.tokens(response.ids)):
        numbers = f"{gap_R[at]:+10.3f} {teacher_R[at]:8.3f} {student_R[at]:8.3f}"
        yield f"{'not scored' if np.isnan(gap_R[at]) else numbers:>28}  {text!r}"


def write_records(file: Path, records: Iterable[Mapping[str, Any]]) -> None:
    """Write exact JSON lines, or a CSV file whose cells a spreadsheet will not run as formulas."""
    if file.suffix not in (".csv", ".jsonl"):
        raise ValueError(f"--output: found {file}, expected a .csv or .jsonl file")
    is_csv = file.suffix == ".csv"
    encoding = "utf-8-sig" if is_csv else "utf-8"  # Excel needs the byte order mark.
    with atomic_file(file) as path, path.open("w", encoding=encoding, newline="") as stream:
        if not is_csv:
            stream.writelines(json.dumps(record) + "\n" for record in records)
            return
        writer = csv.writer(stream)
        for number, record in enumerate(records):
            if number == 0:
                writer.writerow(record)
            writer.writerow(map(_cell, record.values()))


def _cell(value: object) -> object:
    if isinstance(value, list | dict):
        value = json.dumps(value, ensure_ascii=False)
    return csv_text(value) if isinstance(value, str) else value
