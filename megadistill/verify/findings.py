"""What a stage is given, and how it says what it found."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from megadistill.verify.doctor import Finding, judge

Device = Literal["cpu", "cuda"]


@dataclass(frozen=True, slots=True, kw_only=True)
class StageContext:
    """Where a stage works, and how thoroughly."""

    device: Device
    quick: bool
    folder: Path
    """Its own, empty."""

    @property
    def gpu(self) -> bool:
        """Whether there are GPUs to show things on."""
        return self.device == "cuda"


def at_most(check: str, value: float, limit: float, advice: str, unit: str = "") -> Finding:
    """A number against its bound, which NaN breaks."""
    found = judge(check, value <= limit, f"{value:.3g}{unit} (at most {limit:g})", advice)
    return replace(found, value=value)


def at_least(check: str, value: float, limit: float, advice: str, unit: str = "") -> Finding:
    """The same from below."""
    found = judge(check, value >= limit, f"{value:.3g}{unit} (at least {limit:g})", advice)
    return replace(found, value=value)


def figure(check: str, value: float, unit: str = "") -> Finding:
    """A number that nothing is expected of."""
    return Finding(check=check, verdict="pass", found=f"{value:.3g}{unit}", value=value)


def needs_gpu(check: str) -> Finding:
    """What a CPU cannot show."""
    return Finding(check=check, verdict="skip", found="needs a GPU")
