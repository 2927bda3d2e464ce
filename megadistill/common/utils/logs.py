"""The format of log files, and which of their lines are worth showing elsewhere."""

import logging
import re

from megadistill.common.utils.escaping import terminal_text

LIBRARIES = frozenset(
    ("datasets", "fla", "huggingface_hub", "megatron", "torch", "transformer_engine", "vllm")
)
"""The libraries whose warnings are labeled as such. Those of a user's extension are not."""
_WARNING_STARTS = (
    r"\[warning from \w+\] ",  # `_LabelingFormatter`
    r"(\[rank\d+\]: ?)?\[?W\d{3,4} \d\d:\d\d:",  # PyTorch, whose C++ does not pad the month
    r"(\(.*pid=\d+\) )?WARNING \d\d-\d\d \d\d:\d\d:",  # vLLM
    r"\[transformers\] ",
    # Python follows a warning with the line of source that caused it.
    r"\S*-packages/(?!megadistill/)\S+:\d+: \w*Warning: (.*\n  )?",
)
_LIBRARY_WARNING = re.compile(rf"^({'|'.join(_WARNING_STARTS)}).*\n?", re.MULTILINE)


class _LabelingFormatter(logging.Formatter):
    """Starts every line of another library's warning with that library's name."""

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        library = str(record.name).partition(".")[0]
        if record.levelno != logging.WARNING or library not in LIBRARIES:
            return text
        return "\n".join(f"[warning from {library}] {line}" for line in text.splitlines())


class _EscapedRecord(logging.LogRecord):
    """A log record whose message has visible control characters. Libraries keep their colors."""

    def getMessage(self) -> str:  # noqa: N802 - overrides the standard library's method
        message = super().getMessage()
        return terminal_text(message) if str(self.name).startswith("megadistill") else message


def escape_log_messages() -> None:
    """Escape the messages of this process, whichever handler writes them."""
    logging.setLogRecordFactory(_EscapedRecord)


def start_log(level: int = logging.WARNING) -> None:
    """Log to stderr, in a process whose stderr is a log file that its parent follows."""
    handler = logging.StreamHandler()
    handler.setFormatter(_LabelingFormatter("%(asctime)s %(message)s"))
    logging.basicConfig(level=level, handlers=[handler])


def without_library_warnings(text: str) -> str:
    """Remove other libraries' warnings from a part of a log file. Their errors stay."""
    return _LIBRARY_WARNING.sub("", text)
