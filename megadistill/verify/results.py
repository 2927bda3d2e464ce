"""The outcomes of all stages: a table for the terminal, JSON for programs, Markdown for the record."""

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
from rich.text import Text

import megadistill
from megadistill.convert.model_card import versions_of
from megadistill.launch.node_checks import gpu_lines
from megadistill.verify.doctor import COLOURS, STACK, Finding
from megadistill.verify.findings import Device
from megadistill.verify.stages import Outcome

WORDS = {"pass": "passed", "warn": "warning", "fail": "failed", "skip": "not shown here"}
MOST_SHOWN = 2
"""Figures of a stage in its line; the others are in the files."""


def write_results(folder: Path, device: Device, outcomes: Sequence[Outcome]) -> None:
    """`verify.json` and `verify.md` of what has been found so far."""
    report = {"date": date.today().isoformat(), "device": device, **machine()}
    stages = [{**asdict(outcome), "verdict": outcome.verdict} for outcome in outcomes]
    (folder / "verify.json").write_text(json.dumps({**report, "stages": stages}, indent=1) + "\n")
    (folder / "verify.md").write_text("\n".join(markdown(report, outcomes)) + "\n")


def machine() -> dict[str, Any]:
    """Versions and hardware (any: they go into JSON)."""
    own = {"megadistill": megadistill.__version__, "python": platform.python_version()}
    memory = psutil.virtual_memory().total / 2**30
    hardware = {
        "processor": f"{processor_name()}, {len(os.sched_getaffinity(0))} cores, {memory:.0f} GiB",
        "gpus": gpu_lines() or [],
    }
    return {"versions": own | dict(versions_of(STACK)), "hardware": hardware}


def processor_name() -> str:
    """As Linux has it."""
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    named = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(named, platform.machine())


def line_of(outcome: Outcome) -> tuple[str, str]:
    """What a stage found, and what to do next where it failed."""
    bad = [finding for finding in outcome.findings if finding.verdict in ("warn", "fail")]
    numbers = [f for f in outcome.findings if f.value is not None] or list(outcome.findings)
    shown = bad or numbers[:MOST_SHOWN]
    count = sum(finding.verdict == "pass" for finding in outcome.findings)
    text = "; ".join(f"{finding.check} {finding.found}" for finding in shown)
    if not bad and count:
        text = f"{count} checks, e.g. {text}"
    return text, next((finding.advice for finding in bad), "")


def table(outcomes: Sequence[Outcome]) -> Table:
    """A line a stage."""
    shown = Table(box=None, pad_edge=False)
    for heading in ("", "stage", "s", "found", "next"):
        shown.add_column(heading, overflow="fold")
    for outcome in outcomes:
        verdict = Text(WORDS[outcome.verdict], style=COLOURS[outcome.verdict])
        words = outcome.stage, f"{outcome.seconds:.0f}", *line_of(outcome)
        shown.add_row(verdict, *(Text(word) for word in words))
    return shown


def markdown(report: dict[str, Any], outcomes: Sequence[Outcome]) -> Iterator[str]:
    """The machine, a line a stage, then all that was found."""
    versions = ", ".join(f"{name} {version}" for name, version in report["versions"].items())
    hardware = [report["hardware"]["processor"], *report["hardware"]["gpus"]]
    command = f"megadistill verify --device {report['device']}"
    yield from (f"# {command}", "")
    yield from (f"{report['date']}, {'; '.join(hardware)}. {versions}.", "")
    yield from _rows("result", "stage", "s", "found", "next")
    for one in outcomes:
        yield _row(WORDS[one.verdict], one.stage, f"{one.seconds:.0f}", *line_of(one))
    yield from ("", "All that was found:", "")
    yield from _rows("stage", "check", "result", "found", "what to do")
    for one in outcomes:
        for finding in one.findings:
            yield _row(one.stage, *_cells(finding))


def _cells(finding: Finding) -> tuple[str, ...]:
    return finding.check, WORDS[finding.verdict], finding.found, finding.advice


def _rows(*headings: str) -> tuple[str, str]:
    return _row(*headings), _row(*["---"] * len(headings))


def _row(*cells: str) -> str:
    return "| " + " | ".join(" ".join(cell.replace("|", "\\|").split()) for cell in cells) + " |"
