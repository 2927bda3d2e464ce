"""LiveCodeBench v5 and v6: the official code runs each program against hidden tests, sandboxed.

Each version is a window of contest dates. The prompt follows the official format, but its wording
is our own (model-written and unreviewed).
"""

import json
import logging
import sysconfig
from datetime import date
from functools import partial
from pathlib import Path

from megadistill.evaluate.protocol import Benchmark, Fields, Item, PublishedFile, Score, Tools
from megadistill.evaluate.sandbox import Limits, run_python
from megadistill.inference.templates import load_template

log = logging.getLogger(__name__)

WINDOWS = {
    "livecodebench_v5": (date(2024, 8, 1), date(2025, 2, 1)),
    "livecodebench_v6": (date(2025, 1, 1), date(2025, 5, 1)),
}
"""Half-open ranges of contest dates.

We infer that these are the paper's windows, with 279 and 175 problems. January 2025 appears in the
Hub files of both versions, with different problems (LiveCodeBench issue 99).
"""
SIZES = {"livecodebench_v5": 279, "livecodebench_v6": 175}
REPOSITORY = "livecodebench/code_generation_lite@0fe84c3912ea0c4d4a78037083943e8f0c4dd505"
FILES = {
    "livecodebench_v5": ("test3.jsonl", "test4.jsonl", "test5.jsonl"),
    "livecodebench_v6": ("test6.jsonl",),
}
"""Each file holds the problems that one release added.

The first two files end in May 2024, before v5's window, and test3.jsonl extends into August.
"""
QUESTION_FIELDS = ("question_id", "question_content", "contest_date", "starter_code", "metadata")
TESTING = Path("lcb_runner/evaluation/testing_util.py")
"""The official test runner, relative to the checkout."""
TEST_S = 6
"""Time limit per test in seconds, as in the official evaluator."""
LIMITS = Limits(wall_s=3600.0, cpu_s=3600, memory_mib=6144, file_mib=64)
"""Limits on all tests of one program together. The time is only a backstop, above the official
7 seconds per test: testing ends at the first test that fails or exceeds `TEST_S`."""
RUN_VERSION = 2
"""Increase this when the driver's verdicts can change, so that stored answers are rescored."""
DRIVER_FAILED = "test_driver_failed"
TEMPLATE = "packaged:livecodebench-v1"
WITH_STARTER = "Complete this code, and enclose all of the program in a code block:"
FROM_STDIN = (
    "Read the input from stdin and write the answer to stdout; do not test on the examples. "
    "Enclose the program in a code block:"
)
DRIVER = Path(__file__).with_name("livecodebench_driver.py")


def to_item(row: Fields, version: str) -> Item | None:
    """Convert a problem of code_generation_lite. Return None outside the version's window."""
    first, end = WINDOWS[version]
    if not first <= date.fromisoformat(row["contest_date"][:10]) < end:
        return None
    starter = row["starter_code"]
    values = {
        "question": row["question_content"],
        "format": WITH_STARTER if starter else FROM_STDIN,
        "code": starter or "# the program",
    }
    return Item(
        id=str(row["question_id"]),
        messages=tuple(load_template(TEMPLATE, tuple(values)).fill(values)),
        text=row["question_content"],
        reference={
            "public": row["public_test_cases"],
            "hidden": row["private_test_cases"],
            "function": json.loads(row["metadata"]).get("func_name"),
        },
    )


def program_of(answer: str) -> str | None:
    """Extract the text between the last two code fences."""
    lines = answer.split("\n")
    fences = [number for number, line in enumerate(lines) if "```" in line]
    return "\n".join(lines[fences[-2] + 1 : fences[-1]]) if len(fences) > 1 else None


def run(item: Item, answer: str, tools: Tools) -> Score:
    """Score 1 if all tests pass. The details hold the fraction passed and the failure type."""
    program = program_of(answer)
    details = {"no_program": float(program is None), "timed_out": 0.0, "passed": 0.0}
    if program is None:
        return Score(value=0.0, details=details)
    packages = sysconfig.get_paths()["platlib"]
    payload = {
        **item.reference,
        "program": program,
        "packages": packages,
        "testing": (tools.checkout / TESTING).read_text(encoding="utf-8"),
        "seconds": TEST_S,
    }
    outcome = run_python(
        DRIVER.read_text(encoding="utf-8"),
        json.dumps(payload),
        LIMITS,
        mode=tools.sandbox,
        readable=[Path(packages)],  # The official test runner imports NumPy.
    )
    details["timed_out"] = float(outcome.timed_out)
    if not outcome.stdout:  # The program never started, so it is not at fault.
        log.warning("item %r: the tests could not be set up: %s", item.id, outcome.stderr[-500:])
        return Score(value=0.0, weight=0.0, extracted=program, details=details, hole=DRIVER_FAILED)
    if outcome.stdout.strip():
        *results, total = json.loads(outcome.stdout)
        details["passed"] = sum(result > 0 for result in results) / total
    return Score(value=float(details["passed"] == 1.0), extracted=program, details=details)


def _benchmark(version: str, title: str) -> Benchmark:
    return Benchmark(
        title=title,
        rows=partial(to_item, version=version),
        run=run,
        needs=TESTING,
        run_version=RUN_VERSION,
        published=tuple(PublishedFile(REPOSITORY, name) for name in FILES[version]),
        question_fields=QUESTION_FIELDS,
        hint=(
            f"`path: hub` downloads {', '.join(FILES[version])}; a local path is a directory with "
            "those files, or one file with them concatenated. `checkout` is a clone of "
            "github.com/LiveCodeBench/LiveCodeBench, whose code tests the programs. Alternatively, "
            "run that evaluator yourself and list its *_eval_all.json under `recorded`"
        ),
        size=SIZES[version],
    )


V5 = _benchmark("livecodebench_v5", "LCB v5")
V6 = _benchmark("livecodebench_v6", "LCB v6")
