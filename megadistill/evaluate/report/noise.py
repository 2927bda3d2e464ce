"""Describes the numerical noise of served teachers, which a run measures when it starts."""

from collections.abc import Mapping, Sequence
from typing import Any


def noise_lines(rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """Describe each served teacher's noise, given the rows of a run's metrics."""
    by_teacher: dict[str, dict[str, float]] = {}
    for key, value in rows[0].items() if rows else ():
        if key.startswith("noise/"):
            name, _, kind = key.removeprefix("noise/").rpartition("/")
            by_teacher.setdefault(name, {})[kind] = value
    return [describe_noise(name, noise) for name, noise in by_teacher.items()]


def describe_noise(name: str, noise: Mapping[str, float]) -> str:
    """Describe one teacher's `gap`, and the noise from the `engines` and from `batching`."""
    return (
        f"teachers.{name}: the mean absolute gap at startup is {noise['gap']:.2g} nats per token. "
        f"vLLM and the trainer differ by {noise['engines']:.2g} on the student, and the teacher's "
        f"scores change by {noise['batching']:.2g} with the batch."
    )
