"""Reports of `megadistill verify`: a terminal table, JSON, Markdown and a bug report."""

import json
import os
import platform
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import date
from pathlib import Path
from typing import Any

import psutil
from rich.table import Table

from megadistill.commands.verify.bug_report import BUG_REPORT, bug_report
from megadistill.commands.verify.doctor import COLOURS, STACK
from megadistill.commands.verify.findings import Device
from megadistill.commands.verify.stages import StageResult
from megadistill.common.utils.escaping import markdown_text, single_line
from megadistill.common.utils.terminal import plain_text
from megadistill.common.version import __version__
from megadistill.launch.findings import Finding
from megadistill.launch.node_checks import gpu_lines
from megadistill.models.convert.model_card import versions_of
from megadistill.trainer.planning.measured import RATES, unusable_device

WORDS = {"pass": "passed", "warn": "warning", "fail": "failed", "skip": "skipped"}
MAX_SHOWN = 2
"""Number of measurements in a stage's summary line. The files list all of them."""
LINK_RATES = {"all-reduce of the node's GPUs": "node_link", "all-reduce": "network"}
"""A check -> the planner's rate that it measures."""
MODEL_RATES = {
    "training speed": "training",
    "colocated: decoding speed": "decoding",
    "colocated: weight sync via files": "storage",
}
"""The same for checks that `--quick` runs on models too small to be representative."""


def write_results(
    folder: Path, device: Device, outcomes: Sequence[StageResult], *, quick: bool = False
) -> None:
    """Write `verify.json`, `verify.md` and the bug report with the outcomes so far."""
    report = {"date": date.today().isoformat(), "device": device, "quick": quick, **machine()}
    is_real_gpu = unusable_device(device, report["hardware"]["gpus"]) is None
    report["rates"] = measured_rates(outcomes, quick=quick) if is_real_gpu else {}
    stages = [{**asdict(outcome), "verdict": outcome.verdict} for outcome in outcomes]
    (folder / "verify.json").write_text(json.dumps({**report, "stages": stages}, indent=1) + "\n")
    (folder / "verify.md").write_text("\n".join(markdown(report, outcomes)) + "\n")
    (folder / BUG_REPORT).write_text(json.dumps(bug_report(report, outcomes), indent=1) + "\n")


def measured_rates(outcomes: Sequence[StageResult], *, quick: bool) -> dict[str, float]:
    """Collect the rates that `plan --rates` reads, in FLOPs or bytes per second."""
    keys = LINK_RATES if quick else LINK_RATES | MODEL_RATES
    rates = {}
    for outcome in outcomes:
        for finding in outcome.findings:
            if (key := keys.get(finding.check)) and finding.value:
                _, unit_size, _ = RATES[key]
                rates[key] = finding.value * unit_size
    return rates


def machine() -> dict[str, Any]:
    """Describe the software versions and hardware of this machine."""
    versions = {"megadistill": __version__, "python": platform.python_version()}
    memory = psutil.virtual_memory().total / 2**30
    hardware = {
        "processor": f"{processor_name()}, {len(os.sched_getaffinity(0))} cores, {memory:.0f} GiB",
        "gpus": gpu_lines() or [],
    }
    return {"versions": versions | dict(versions_of(STACK)), "hardware": hardware}


def processor_name() -> str:
    """Read the CPU model name from /proc/cpuinfo."""
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    named = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(named, platform.machine())


def stage_summary(outcome: StageResult) -> tuple[str, str]:
    """Return a stage's summary, and the advice for its first warning or failure."""
    problems = [finding for finding in outcome.findings if finding.verdict in ("warn", "fail")]
    numbers = [f for f in outcome.findings if f.value is not None] or list(outcome.findings)
    shown = problems or numbers[:MAX_SHOWN]
    count = sum(finding.verdict == "pass" for finding in outcome.findings)
    text = "; ".join(f"{finding.check} {finding.found}" for finding in shown)
    if not problems and count:
        text = f"{count} checks, e.g. {text}"
    return text, next((finding.advice for finding in problems), "")


def table(outcomes: Sequence[StageResult]) -> Table:
    """Format the outcomes as a table with one row per stage."""
    result = Table(box=None, pad_edge=False)
    for heading in ("", "stage", "seconds", "found", "what to do"):
        result.add_column(heading, overflow="fold")
    for outcome in outcomes:
        verdict = plain_text(WORDS[outcome.verdict], style=COLOURS[outcome.verdict])
        cells = outcome.stage, f"{outcome.seconds:.0f}", *stage_summary(outcome)
        result.add_row(verdict, *(plain_text(cell) for cell in cells))
    return result


def markdown(report: dict[str, Any], outcomes: Sequence[StageResult]) -> Iterator[str]:
    """Yield the Markdown report: the machine, a summary of each stage, and all findings."""
    versions = ", ".join(f"{name} {version}" for name, version in report["versions"].items())
    hardware = [report["hardware"]["processor"], *report["hardware"]["gpus"]]
    command = f"megadistill verify --device {report['device']}"
    yield from (f"# {command}", "")
    yield from (markdown_text(f"{report['date']}, {'; '.join(hardware)}. {versions}."), "")
    yield from _header("result", "stage", "seconds", "found", "what to do")
    for outcome in outcomes:
        found, advice = stage_summary(outcome)
        cells = WORDS[outcome.verdict], outcome.stage, f"{outcome.seconds:.0f}"
        yield _row(*cells, *_explanation(found, advice))
    yield from ("", "All checks:", "")
    yield from _header("stage", "check", "result", "found", "what to do")
    for outcome in outcomes:
        for finding in outcome.findings:
            yield _row(outcome.stage, *_cells(finding))


def _cells(finding: Finding) -> tuple[str, ...]:
    explanation = _explanation(finding.found, finding.advice)
    return markdown_text(finding.check), WORDS[finding.verdict], *explanation


def _explanation(found: str, advice: str) -> tuple[str, str]:
    """Escape what was found. The advice is our own Markdown, with commands in code spans."""
    return markdown_text(" ".join(found.split())), single_line(advice).replace("|", "\\|")


def _header(*headings: str) -> tuple[str, str]:
    return _row(*headings), _row(*["---"] * len(headings))


def _row(*cells: str) -> str:
    return "| " + " | ".join(cells) + " |"
