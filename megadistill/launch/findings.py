"""The result of a check: one row in the tables of `megadistill doctor` and `verify`."""

from dataclasses import dataclass
from typing import Literal

Verdict = Literal["pass", "warn", "fail", "skip"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of one check."""

    check: str
    verdict: Verdict
    found: str
    advice: str = ""
    """The suggested remedy; empty for a pass."""
    value: float | None = None
    """The number in `found`, if there is one."""


def judge(check: str, good: bool, found: str, advice: str, otherwise: Verdict = "fail") -> Finding:
    """Return a pass, or the verdict `otherwise` with the advice."""
    if good:
        return Finding(check=check, verdict="pass", found=found)
    return Finding(check=check, verdict=otherwise, found=found, advice=advice)
