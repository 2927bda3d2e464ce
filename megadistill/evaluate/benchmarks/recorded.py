"""Import of scores from the official LiveBench and LiveCodeBench evaluators and harness logs.

The scores are aggregated again here, so that they appear in the same tables, with confidence
intervals and paired tests.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path

from megadistill.data.readers.files import BadRowError, read_rows
from megadistill.data.readers.json_text import read_array
from megadistill.evaluate.benchmarks import BENCHMARKS, get_benchmark
from megadistill.evaluate.benchmarks.harness_logs import LONGEST, Log, read_logs
from megadistill.evaluate.benchmarks.livecodebench import SIZES, WINDOWS
from megadistill.evaluate.protocol import Benchmark, Fields, Item, PublishedFile, user
from megadistill.inference.blocks import Row

LIVEBENCH_REPOSITORIES = (
    "livebench/coding@a958549fdd8aa57be0a3fafe7b205ffc160ed5f4",
    "livebench/data_analysis@31b9661ff678df9958e2f7fa228427f4c858c1a1",
    "livebench/instruction_following@0868379c4b5cf62aeacaf8be4f08fced815c81bb",
    "livebench/language@3ada32a2e53d5e04e57fa503384cb85ce9116c40",
    "livebench/math@bb66571c8ccf32d3df9e6f48b920d3770ff4aacb",
    "livebench/reasoning@6fc6498a5dfba553f69f4413feabade1f1a2d384",
)
LIVEBENCH_SIZE = 1000
"""Number of questions that LiveBench reports for its 18 tasks."""
NOT_JUDGED = (None, -1)
"""Scores that mean "not judged". LiveBench's own tables also skip the score -1."""


def livebench_rows(file: Path) -> Iterator[Row]:
    """Read concatenated `ground_truth_judgment.jsonl` files. Each score is 0 to 1, or null."""
    models: set[object] = set()
    for row in read_rows(file):
        values = row.values
        if len(models := models | {values.get("model")} - {None}) > 1:
            names = ", ".join(sorted(map(str, models)))
            raise ValueError(
                f"{row.place}: found judgments of {names}, expected those of one model"
            )
        try:
            score = math.nan if values["score"] in NOT_JUDGED else float(values["score"])
            group = f"{values['category']}/{values['task']}"
            question = str(values["question_id"])
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"{row.place} is not a LiveBench judgment: {error!r}") from None
        if not (0 <= score <= 1 or values["score"] in NOT_JUDGED):
            raise ValueError(f"{row.place} has the score {score}, expected 0 to 1")
        yield scored(question, score, group)


def livecodebench_rows(file: Path, version: str) -> Iterator[Row]:
    """Read pass@1 from an `*_eval_all.json`, for the problems in the version's date window."""
    first, end = WINDOWS[version]
    try:
        for problem in read_array(file, LONGEST):
            day = date.fromisoformat(problem["contest_date"][:10])
            if first <= day < end:
                for sample, passed in enumerate(problem["graded_list"]):
                    yield scored(problem["question_id"], float(passed), "all", sample)
    except BadRowError as error:
        if error.reason != "not_json":
            raise ValueError(f"{file}: a problem {error.why}") from None
        raise ValueError(f"{file}: truncated or not valid JSON: it {error.why}") from None
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        raise ValueError(f"{file}: not a LiveCodeBench evaluation file: {error!r}") from None


def scored(item: str, value: float, group: str, sample: int = 0) -> Row:
    """Build a result row without a transcript, which stays in the evaluator's own files."""
    absent = dict.fromkeys(("extracted", "replies", "messages", "written", "num_tokens"))
    return {
        **absent,
        "item": item,
        "sample": sample,
        "group": group,
        "hole": "not_scored" if math.isnan(value) else None,
        "value": value,
        "weight": 1.0,
        "details": "{}",
        "finish_reason": "recorded",
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class Recorded:
    """An external evaluator's scores, converted to result rows."""

    kind: str
    """Name of the corresponding built-in benchmark, or `recorded` if there is none."""
    rows: Sequence[Row]
    facts: Fields = field(default_factory=dict)
    """Summary fields that override the defaults of `kind`."""


def read_recorded(name: str, file: Path) -> Recorded:
    """Read an official evaluator's file or a harness log. Raises `ValueError` if it is invalid."""
    if name not in _HINTS:
        return _from_logs(name, read_logs(file))
    if not file.is_file():
        raise ValueError(f"no file {file}. To create it, run {_HINTS[name]}")
    reader = livebench_rows(file) if name == "livebench" else livecodebench_rows(file, name)
    rows = list(reader)
    if not rows:
        raise ValueError(f"{file}: has no results for {name}")
    num_problems = len({row["item"] for row in rows})
    if num_problems > SIZES.get(name, num_problems):
        raise ValueError(
            f"{file}: has {num_problems} problems in the date range of {name}, which has "
            f"{SIZES[name]}, so it includes another release's problems. Run {_HINTS[name]}"
        )
    facts = {"whole_set": num_problems >= LIVEBENCH_SIZE} if name == "livebench" else {}
    return Recorded(kind=name, rows=rows, facts=facts)


def _from_logs(name: str, logs: Sequence[Log]) -> Recorded:
    is_builtin = name in BENCHMARKS and name not in _OWN_TITLES
    size = get_benchmark(name).size if is_builtin else None
    num_items = len({item for log in logs for item, _, _ in log.scores})
    coverage = [log.whole_set for log in logs]
    if size is not None:  # A complete log can still come from a subset of the benchmark.
        coverage = [num_items >= size, False not in coverage]
    facts = {
        "whole_set": least_coverage(coverage),
        "higher_is_better": all(log.higher_is_better for log in logs),
    }
    return Recorded(
        kind=name if is_builtin else "recorded",
        rows=[
            scored(item, score, "all", sample) for log in logs for item, sample, score in log.scores
        ],
        facts=facts if is_builtin else {"title": name, **facts},
    )


def least_coverage(whole_sets: Sequence[bool | None]) -> bool | None:
    """Combine values of `whole_set`: False if any is partial, else None if any is unknown."""
    return False if False in whole_sets else None if None in whole_sets else True


def livebench_item(row: Fields) -> Item:
    """Convert a LiveBench question, for decontamination only. LiveBench itself does the scoring."""
    question = str(row["turns"][0])
    group = f"{row['category']}/{row['task']}"
    return Item(id=str(row["question_id"]), messages=user(question), text=question, group=group)


_LIVECODEBENCH_HINT = (
    "`python -m lcb_runner.runner.main --model MODEL --scenario codegeneration --evaluate {} "
    "--n 1 --temperature 0 --max_tokens 32768` in a checkout of LiveCodeBench. It writes "
    "output/*/*_eval_all.json under the same name for every release, so copy that file after "
    "each run"
)
_OWN_TITLES = ("verdict", "sql", "code", "entities", "tag_sequence", "chrf", "edits")
"""Names of our rules that are also natural titles for results that other rules scored."""
_HINTS = {
    "livebench": (
        "`python run_livebench.py --model MODEL --api-base URL --bench-name live_bench "
        "--livebench-release-option 2024-11-25 --force-temperature 0 --max-tokens 32768` in the "
        "livebench directory of a checkout of LiveBench. Then concatenate one model's lines of "
        "data/live_bench/*/*/model_judgment/ground_truth_judgment.jsonl"
    ),
    "livecodebench_v5": _LIVECODEBENCH_HINT.format(
        "--release_version release_v5 --start_date 2024-08-01"
    ),
    # Unlike release_v6, the tag v6 selects only the problems that this release added.
    "livecodebench_v6": _LIVECODEBENCH_HINT.format("--release_version v6"),
}
LIVEBENCH = Benchmark(
    title="LiveBench 2024-11-25",
    rows=livebench_item,
    published=tuple(
        PublishedFile(repository, "data/test-00000-of-00001.parquet")
        for repository in LIVEBENCH_REPOSITORIES
    ),
    question_fields=("question_id", "category", "task", "turns"),
    hint="`path: hub` downloads the questions of its six categories",
    groups="mean_of_means",
)
RECORDED = Benchmark(title="recorded")
