"""The results of `megadistill verify` without user data, for attaching to a bug report.

No filter could recognize every name, path, token or prompt in free text. So the report copies only
what is known to be harmless, and leaves out all messages and advice.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from megadistill.commands.verify.stages import StageResult
from megadistill.launch.findings import Finding

BUG_REPORT = "bug-report.json"
PUBLIC_FIELDS = ("date", "device", "quick", "hardware", "rates")
PUBLIC_CHECKS = ("driver", "CUDA, NCCL", "cuDNN version", "compute capability", "peer access")
"""The checks whose results are only versions and counts, although they have no single value."""
_PUBLIC_START = re.compile(
    r"needs (a GPU|a newer GPU|two GPUs)|not installed|exit code -?\d+|timed out after [\d.]+ s"
)
_PUBLIC_VERSION = re.compile(r"[^+]*(\+(cpu|cu\d+)$)?")
"""A version without its local label, which can name whoever built the package."""


def bug_report(summary: Mapping[str, Any], outcomes: Sequence[StageResult]) -> dict[str, Any]:
    """Build the report from the description of the machine and the stages' results."""
    versions = {name: _start(_PUBLIC_VERSION, text) for name, text in summary["versions"].items()}
    hosts: dict[str, int] = {}
    stages = [
        {
            "stage": outcome.stage,
            "verdict": outcome.verdict,
            "seconds": round(outcome.seconds),
            "findings": [_finding(outcome.stage, one, hosts) for one in outcome.findings],
            "tracebacks": [asdict(traceback) for traceback in outcome.tracebacks],
        }
        for outcome in outcomes
    ]
    return {key: summary[key] for key in PUBLIC_FIELDS} | {"versions": versions, "stages": stages}


def _finding(stage: str, finding: Finding, hosts: dict[str, int]) -> dict[str, str]:
    """Keep the public parts of a finding. `hosts` numbers the host names seen so far."""
    check = finding.check
    host, _, name = check.rpartition(": ")
    if stage == "environment" and host:
        check = f"node {hosts.setdefault(host, len(hosts))}: {name}"
    is_public = finding.value is not None or check in PUBLIC_CHECKS
    found = finding.found if is_public else _start(_PUBLIC_START, finding.found)
    return {"check": check, "verdict": finding.verdict, "found": found}


def _start(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.match(text)
    return match[0] if match else ""
