"""Finds the training rows that a pipeline of version 0.5 wrote (format 5), which its runs keep."""

from pathlib import Path


def written_rows(data: Path, *, is_direct: bool) -> dict[str, Path]:
    """Return the file of each part in a pipeline's `data` folder, if both main parts are there."""
    kind = "direct" if is_direct else "conversation"
    files = {}
    for part in ("general", "domain", "abilities"):
        if found := list(data.glob(f"{kind}-{part}-????????.jsonl")):
            files[part] = max(found, key=lambda file: file.stat().st_mtime_ns)
    return files if files.keys() >= {"general", "domain"} else {}
