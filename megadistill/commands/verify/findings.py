"""The context of a verification stage, and helpers for reporting its findings."""

import traceback
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from megadistill.launch.findings import Finding, judge

Device = Literal["cpu", "cuda"]
GPU_HEAD_DIM = 64
"""The smallest head size of published models, for which the GPU kernels are built."""
MAX_MESSAGE = 500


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

    @property
    def small_shape(self) -> dict[str, int]:
        """The changes to a small test model's config that suit the device's kernels."""
        return {"head_dim": GPU_HEAD_DIM} if self.gpu else {}


def guarded(check: str, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield a generator's findings. An exception fails `check`, so that the next one still runs."""
    try:
        yield from findings
    except Exception as error:  # noqa: BLE001 - logged and reported as a failure
        traceback.print_exc()
        first, *rest = str(error).strip().splitlines() or [""]
        message = " ... ".join(line[:MAX_MESSAGE] for line in (first, *rest[-1:]))
        found = f"{type(error).__name__}: {message}"
        yield Finding(check=check, verdict="fail", found=found, advice="see the stage's log")


def prefixed(prefix: str, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Put a prefix before the name of each check."""
    return (replace(finding, check=prefix + finding.check) for finding in findings)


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
