"""Keeps escape sequences in users' text out of this package's log messages."""

import logging

from megadistill.support.escaping import terminal_text


class _EscapedRecord(logging.LogRecord):
    """A log record whose message has visible control characters. Libraries keep their colors."""

    def getMessage(self) -> str:  # noqa: N802 - overrides the standard library's method
        message = super().getMessage()
        return terminal_text(message) if str(self.name).startswith("megadistill") else message


def escape_log_messages() -> None:
    """Escape the messages of this process, whichever handler writes them."""
    logging.setLogRecordFactory(_EscapedRecord)
