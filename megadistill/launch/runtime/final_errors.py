"""Errors that another attempt would repeat, so that the job is not requeued.

A role marks such an error with an empty file beside its log, where its node process looks for it.
"""

from pathlib import Path

from megadistill.config import ConfigError


class CheckError(ConfigError, RuntimeError):
    """A failed check of the run's models, data or scores."""


class KernelError(ConfigError, RuntimeError):
    """Wrong scores in a check that every attempt runs. On resume, the cause may be a faulty GPU."""


class UnreachableError(ConfigError):
    """A configured server that does not answer. It may still be starting, so this is not final."""


def mark_if_final(error: Exception, log: Path, attempt: int) -> None:
    """Mark the role that writes `log` if `error` would also end the next attempt.

    A `ConfigError` is final only in a run's first attempt. Later, the same settings have usually
    worked before, so the cause may be a faulty node or a file system that is briefly unavailable.
    """
    if isinstance(error, UnreachableError):
        return
    if isinstance(error, CheckError) or (isinstance(error, ConfigError) and attempt == 0):
        _marker(log).touch()


def is_final(log: Path) -> bool:
    """Return whether the role that wrote `log` has marked its error."""
    return _marker(log).exists()


def _marker(log: Path) -> Path:
    return log.with_suffix(".final")
