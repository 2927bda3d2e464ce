"""The context of a verification stage, and helpers for reporting its findings."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from megadistill.launch.findings import Finding, judge

Device = Literal["cpu", "cuda"]


@dataclass(frozen=True, slots=True, kw_only=True)
class StageContext:
    """The device, thoroughness and working directory of a stage."""

    device: Device
    quick: bool
    folder: Path
    """An empty directory for this stage alone."""

    @property
    def gpu(self) -> bool:
        """Whether the stage runs on GPUs."""
        return self.device == "cuda"

    @property
    def full_size(self) -> bool:
        """Whether the stage uses models of a realistic size."""
        return self.gpu and not self.quick


def at_most(check: str, value: float, limit: float, advice: str, unit: str = "") -> Finding:
    """Check a value against an upper bound. NaN fails."""
    finding = judge(check, value <= limit, f"{value:.3g}{unit} (at most {limit:g})", advice)
    return replace(finding, value=value)


def at_least(check: str, value: float, limit: float, advice: str, unit: str = "") -> Finding:
    """Check a value against a lower bound. NaN fails."""
    finding = judge(check, value >= limit, f"{value:.3g}{unit} (at least {limit:g})", advice)
    return replace(finding, value=value)


def figure(check: str, value: float, unit: str = "") -> Finding:
    """Report a measurement that has no threshold."""
    return Finding(check=check, verdict="pass", found=f"{value:.3g}{unit}", value=value)


def needs_gpu(check: str) -> Finding:
    """Report a check as skipped because it needs a GPU."""
    return Finding(check=check, verdict="skip", found="needs a GPU")
