"""Summaries of the tracebacks in a stage's logs, without their messages or absolute paths."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

PACKAGES = (
    "megadistill",
    "megatron",
    "torch",
    "transformers",
    "transformer_engine",
    "triton",
    "vllm",
    "flashinfer",
    "fla",
    "tilelang",
    "submitit",
)
"""The packages whose frames are kept. Any other file may be the user's."""
SYMPTOMS = (
    "out of memory",
    "illegal memory access",
    "device-side assert",
    "no kernel image",
    "undefined symbol",
    "cannot open shared object file",
    "no module named",
    "nccl",
    "cudnn",
    "cublas",
    "nvcc",
    "timed out",
    "connection refused",
    "address already in use",
    "permission denied",
    "read-only",
    "no space left",
    "disk quota exceeded",
)
"""The only phrases that are kept of an error message."""
ROLES = ("stage", "trainer", "engine", "teacher")
MAX_FRAMES = 12
MAX_TRACEBACKS = 20
_FRAME = re.compile(r'File "([^"]+)", line (\d+), in ([\w<>]+)')
_ERROR = re.compile(r"\b((?:[A-Z][A-Za-z]*)?(?:Error|Exception|Expired))(:.*|$)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Traceback:
    """The class and stack frames of an exception."""

    process: str
    error: str
    """The exception's class."""
    symptoms: tuple[str, ...]
    frames: tuple[str, ...]
    """The innermost frames, as `package/file.py:line in function`."""


def read_tracebacks(folder: Path) -> tuple[Traceback, ...]:
    """Summarize the distinct tracebacks in the logs under `folder`."""
    specs = filter(None, map(find_spec, PACKAGES))
    roots = [Path(root) for spec in specs for root in spec.submodule_search_locations or ()]
    tracebacks = dict.fromkeys(
        traceback
        for role in ROLES
        for log in sorted(folder.rglob(f"{role}*.log"))
        for traceback in _parse(log.read_text(encoding="utf-8", errors="replace"), role, roots)
    )
    return tuple(tracebacks)[:MAX_TRACEBACKS]


def _parse(log: str, role: str, roots: Sequence[Path]) -> Iterator[Traceback]:
    frames: list[str] = []
    for line in log.splitlines():
        if frame := _FRAME.search(line):
            file = Path(frame[1])
            root = next(filter(file.is_relative_to, roots), None)
            if root is None or ".." in file.parts:
                frames.append("another package")
            else:
                frames.append(f"{file.relative_to(root.parent)}:{frame[2]} in {frame[3]}")
        elif frames and (error := _ERROR.search(line)):
            yield Traceback(
                process=role,
                error=error[1],
                symptoms=tuple(phrase for phrase in SYMPTOMS if phrase in error[2].lower()),
                frames=tuple(frames[-MAX_FRAMES:]),
            )
            frames = []
