"""Warnings about data files, which are read several times but should be mentioned once."""

import functools
import logging

log = logging.getLogger(__name__)
MAX_REMEMBERED = 1024


@functools.lru_cache(MAX_REMEMBERED)
def warn_once(message: str) -> None:
    """Log a warning, unless this process has already done so."""
    log.warning("%s", message)
