"""The benchmark registry. A benchmark's module is imported when it is first used."""

import importlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from megadistill.config.evaluate import BenchmarkKind
from megadistill.config.loading import closest_hint
from megadistill.config.matching import MATCH_KINDS
from megadistill.config.stored_split import shard_owners
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.benchmarks import custom
from megadistill.evaluate.protocol import Benchmark, Item, benchmark_paths, data_files, read_files

BENCHMARKS = {
    "ifeval": "ifeval:IFEVAL",
    "medqa": "medical:MEDQA",
    "medxpertqa": "medical:MEDXPERTQA",
    "medical_heldout": "medical:MEDICAL_HELDOUT",
    "coser": "coser:COSER",
    **dict.fromkeys(MATCH_KINDS, "matching:RULES"),
    "key_terms": "key_terms:KEY_TERMS",
    "d_acc": "raft:D_ACC",
    "ms_bench": "raft:MS_BENCH",
    "tool_calls": "tool_calls:TOOL_CALLS",
    "no_tool_calls": "tool_calls:NO_TOOL_CALLS",
    "environment": "environment:ENVIRONMENT",
    "gpqa_diamond": "verified:GPQA_DIAMOND",
    "hmmt25": "verified:HMMT25",
    "zebralogic": "zebralogic:ZEBRALOGIC",
    "arena_hard_hp": "arena_hard:HARD_PROMPT",
    "arena_hard_cw": "arena_hard:CREATIVE_WRITING",
    "livebench": "recorded:LIVEBENCH",
    "livecodebench_v5": "livecodebench:V5",
    "livecodebench_v6": "livecodebench:V6",
    **{ability.benchmark: "probes:PROBES" for ability in ABILITIES.values()},
}
"""Built-in benchmark name -> `module:NAME` within this package: a benchmark, or several by name."""

MEASURED = {
    "forward_kl": "heldout:FORWARD_KL",
    "reverse_kl": "heldout:REVERSE_KL",
    "nll": "heldout:NLL",
    "recorded": "recorded:RECORDED",
}
"""Held-out metrics and imported results (`recorded`), which tables treat as benchmarks."""


def get_benchmark(name: BenchmarkKind) -> Benchmark:
    """Return a built-in benchmark or metric by name, or load a custom benchmark.

    Raises `ValueError` for an unknown name, or a custom benchmark that cannot be loaded.
    """
    if not isinstance(name, str):
        return custom.load_benchmark(name)
    known = BENCHMARKS | MEASURED
    if name not in known:
        hint = closest_hint(name, known)
        raise ValueError(f"unknown benchmark {name!r}, expected one of {', '.join(known)}{hint}")
    module, _, constant = known[name].partition(":")
    defined = getattr(importlib.import_module(f"{__name__}.{module}"), constant)
    benchmark: Benchmark = defined[name] if isinstance(defined, dict) else defined
    return benchmark


def benchmark_of_summary(summary: Mapping[str, Any]) -> Benchmark:
    """Return the benchmark of an entry of `summary.json`, without importing any user code."""
    if summary["benchmark"] == custom.CUSTOM:
        return custom.from_summary(summary)
    return get_benchmark(summary["benchmark"])


def locate_files(name: BenchmarkKind, path: str, *, download: bool = True) -> list[Path]:
    """List a benchmark's data files. `path` is a file, a directory, `packaged` or `hub`."""
    benchmark = get_benchmark(name)
    paths = benchmark_paths(benchmark, path, download=download)
    return [file for one in paths for file in data_files(benchmark, one)]


def read_items(name: BenchmarkKind, path: str) -> Iterator[Item]:
    """Read a benchmark's items with everything that scoring needs."""
    benchmark = get_benchmark(name)
    if owners := shard_owners():
        benchmark = benchmark.as_begun(owners[0])
    return read_files(benchmark, locate_files(name, path))


def read_questions(name: BenchmarkKind, path: str) -> Iterator[Item]:
    """Read a benchmark's items without decoding hidden tests. They cannot be used for scoring."""
    return read_files(get_benchmark(name), locate_files(name, path), questions_only=True)
