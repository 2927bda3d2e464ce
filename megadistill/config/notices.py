"""Warnings about settings, each logged once although a command reads its config many times."""

import logging
from functools import cache

log = logging.getLogger(__name__)


@cache
def warn_once(message: str) -> None:
    """Log a warning, unless this process has already done so."""
    log.warning("Warning: %s", message)
