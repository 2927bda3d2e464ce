"""Warnings that are logged once, although a command reads its config, data and models often."""

import logging
from functools import lru_cache

log = logging.getLogger(__name__)
MAX_REMEMBERED = 1024


@lru_cache(MAX_REMEMBERED)
def warn_once(message: str) -> None:
    """Log a warning, unless this process has already done so."""
    log.warning("%s", message)


class _WarningFormatter(logging.Formatter):
    """Starts each message with one label, whether or not it has its own."""

    def format(self, record: logging.LogRecord) -> str:
        return f"warning: {super().format(record).removeprefix('Warning: ')}"


def label_warnings() -> None:
    """Log to stderr, in a command that logs nothing but warnings."""
    handler = logging.StreamHandler()
    handler.setFormatter(_WarningFormatter())
    logging.basicConfig(handlers=[handler])
