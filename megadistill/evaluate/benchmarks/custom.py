"""Benchmarks from the user's own package: loading them, and describing them in stored results."""

import inspect
import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from megadistill.common.utils.extensions import (
    ExtensionError,
    check_arguments,
    import_object,
    user_code,
    wrong_object,
)
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.config.evaluate import BenchmarkKind, CustomBenchmark
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.evaluate.protocol import (
    Benchmark,
    Fields,
    Item,
    ItemOptions,
    Response,
    Score,
    no_item,
    read_benchmark,
)

CUSTOM = "custom"
"""The `benchmark` value of a custom benchmark in `summary.json`, and the key of its settings."""
_TABLE_FIELDS = ("block", "groups", "higher_is_better")


def load_benchmark(custom: CustomBenchmark) -> Benchmark:
    """Import a custom benchmark, and wrap its functions so that their results are validated."""
    benchmark = _build(custom)
    rows = partial(_checked_item, custom, benchmark.rows)
    scorers: dict[str, Any] = {
        name: partial(_checked_score, custom, name, scorer)
        for name in ("score", "score_calls", "score_response")
        if (scorer := getattr(benchmark, name)) is not None
    }
    if benchmark.generate is not None:
        benchmark = replace(benchmark, generate=partial(_checked_items, custom, benchmark.generate))
    return replace(benchmark, rows=rows, **scorers)


def try_first_item(benchmark: Benchmark, path: Path) -> None:
    """Read the first item and score an empty answer, to find mistakes before any generation.

    Raises `ValueError` with a message that starts with a key of the benchmark's section.
    """
    try:
        item = next(read_benchmark(benchmark, path))
    except ValueError as error:
        raise ValueError(f"path: {str(error).replace('import_path: ', '')}") from None
    try_scoring(benchmark, item)


def try_scoring(benchmark: Benchmark, item: Item) -> None:
    """Score an empty answer to an item. Raises `ValueError` if the scorer fails."""
    if benchmark.score_response is not None:
        benchmark.score_response(item, Response(answer=""))
    if benchmark.score is not None:
        benchmark.score(item, "")
    if benchmark.score_calls is not None:
        benchmark.score_calls(item, "", ())


def code_hash(custom: CustomBenchmark) -> str:
    """Hash the files that define the benchmark, so that editing them invalidates stored scores."""
    benchmark = _build(custom)
    functions: list[object] = [benchmark.rows, benchmark.score, benchmark.run, benchmark.multi_turn]
    functions += filter(None, (benchmark.score_calls, benchmark.score_response, benchmark.generate))
    if (judged := benchmark.judged) is not None:
        functions += [judged.requests, judged.parse, judged.score_replies]
    modules = [sys.modules[custom.import_path.partition(":")[0]]]
    for function in functions:
        module = inspect.getmodule(function.func if isinstance(function, partial) else function)
        # Upgrading megadistill must not invalidate scores, even if its functions are reused.
        if module is not None and module.__name__.partition(".")[0] != "megadistill":
            modules.append(module)
    files = {Path(file) for module in modules if (file := getattr(module, "__file__", None))}
    hashes = sorted(fingerprint(file) for file in files if file.is_file())
    return content_hash([hashes, benchmark.run_version])


def summary_fields(kind: BenchmarkKind, benchmark: Benchmark) -> dict[str, Any]:
    """Return the entries of `summary.json` that identify a benchmark.

    For a custom benchmark they include all that tables need, so that results can be compared
    without the user's package.
    """
    if isinstance(kind, str):
        return {"benchmark": kind}
    return {
        "benchmark": CUSTOM,
        CUSTOM: {"import_path": kind.import_path, "kwargs": kind.kwargs, "code": code_hash(kind)},
        **{name: getattr(benchmark, name) for name in _TABLE_FIELDS},
    }


def from_summary(summary: Mapping[str, Any]) -> Benchmark:
    """Rebuild the part of a custom benchmark that tables need. No user code is imported."""
    fields = {name: summary[name] for name in _TABLE_FIELDS if name in summary}
    return Benchmark(title=summary["title"], **fields)


def _build(custom: CustomBenchmark) -> Benchmark:
    target = import_object(custom.import_path)
    if isinstance(target, Benchmark):
        if custom.kwargs:
            raise ExtensionError(
                f"kwargs: {custom.import_path} is a Benchmark, which takes no kwargs. Remove them, "
                "or name a function that returns a Benchmark."
            )
        benchmark = target
    elif callable(target):
        check_arguments(custom, target)
        with user_code(custom.import_path):
            benchmark = target(**custom.copy_kwargs())
        if not isinstance(benchmark, Benchmark):
            raise _wrong_result(custom.import_path, benchmark, "a Benchmark")
    else:
        raise wrong_object(custom, target, "a Benchmark or a function that returns one")
    has_items = benchmark.rows is not no_item or benchmark.generate is not None
    if not has_items or not (benchmark.scores_by_rules or benchmark.judged):
        raise ExtensionError(
            f"import_path: the Benchmark {custom.import_path} needs `rows` and one of `score`, "
            "`score_calls`, `score_response`, `run` and `judged`. `generate` can replace `rows`."
        )
    return benchmark


def _checked_item(
    custom: CustomBenchmark, to_item: Callable[[Fields], Item | list[Item] | None], row: Fields
) -> Item | list[Item] | None:
    name = f"`rows` of {custom.import_path}"
    try:
        item = to_item(row)
    except KeyError, ValueError:  # These mean a bad row, and the caller adds its position.
        raise
    except Exception:
        with user_code(name):
            raise
    items = item if isinstance(item, list) else [] if item is None else [item]
    if not all(isinstance(one, Item) and isinstance(one.id, str) for one in items):
        raise _wrong_result(name, item, "an Item whose id is a string, a list of them, or None")
    return item


def _checked_items(
    custom: CustomBenchmark, generate: Callable[[ItemOptions], Iterable[Item]], options: ItemOptions
) -> Iterator[Item]:
    name = f"`generate` of {custom.import_path}"
    with user_code(name):
        items = list(generate(options))
        json.dumps([asdict(item) for item in items if isinstance(item, Item)])
    ids = {item.id for item in items if isinstance(item, Item) and isinstance(item.id, str)}
    if not items or len(ids) < len(items):
        raise _wrong_result(name, items, "one or more Items whose ids are distinct strings")
    for item in items:
        # `eval` passes items to its shards as JSON, and `diagnose` does not.
        if json.loads(json.dumps(item.reference)) != item.reference:
            expected = "a reference that JSON preserves, with lists for tuples and strings as keys"
            raise _wrong_result(f"{name} (item {item.id!r})", item.reference, expected)
    return iter(items)


def _checked_score(
    custom: CustomBenchmark,
    field: str,
    score: Callable[..., Score],
    item: Item,
    answer: str | Response,
    *calls: Sequence[ToolCall],
) -> Score:
    text = answer if isinstance(answer, str) else answer.answer
    name = f"`{field}` of {custom.import_path} (item {item.id!r}, answer {text[:40]!r})"
    with user_code(name):
        result = score(item, answer, *calls)
        if not isinstance(result, Score) or not 0 <= result.value <= 1:
            raise _wrong_result(name, result, "a Score with a value from 0 to 1")
    return replace(result, value=float(result.value))  # Parquet takes no bool in a float column.


def _wrong_result(name: str, result: object, expected: str) -> ExtensionError:
    return ExtensionError(f"import_path: {name} returned {result!r:.80}, expected {expected}.")
