"""Discovery of a run's engines and teacher servers through the address files that they write."""

from pathlib import Path

from pydantic import ValidationError

from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.connection import Connection, EngineError
from megadistill.launch.rundir import RunDir


def find_engine(run: RunDir, index: int) -> Connection | None:
    """Return a client for an engine, or None if it is not up. Raises if it failed to start."""
    return _find(run, run.engine_file(index), index, "rollout engine", "engine")


def find_teacher(run: RunDir, index: int, name: str) -> Connection | None:
    """Do what `find_engine` does for server `index`, which serves the teacher `name`."""
    return _find(run, run.teacher_file(index), index, f"teachers.{name}: server", "teacher")


def _find(run: RunDir, file: Path, index: int, role: str, kind: str) -> Connection | None:
    if not file.exists():
        return None
    hint = log_hint(run, index, kind)
    try:
        address = wire.EngineAddress.model_validate_json(file.read_bytes())
    except ValidationError as error:
        raise EngineError(
            f"{role} {index}: {file} does not hold a valid address: {error}"
        ) from error
    if address.error is not None:
        raise EngineError(
            f"{role} {index} on {address.node} could not start: {address.error}{hint}"
        )
    return Connection(index=index, address=address, token=run.token(), log_hint=hint, role=role)


def log_hint(run: RunDir, index: int, kind: str = "engine") -> str:
    """Return ` (log: FILE)` with the newest log of an engine or a teacher, for error messages."""
    directory = run.log_file("engine", 0).parent
    logs = sorted(directory.glob(f"{kind}-{index}.*.log"), key=lambda file: file.stat().st_mtime)
    return f" (log: {logs[-1]})" if logs else f" (no log {kind}-{index}.*.log in {directory})"
