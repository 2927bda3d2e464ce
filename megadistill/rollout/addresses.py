"""Discovery of a run's engines through the address files that they write."""

from pydantic import ValidationError

from megadistill.rollout import wire
from megadistill.rollout.connection import Connection, EngineError
from megadistill.rundir import RunDir


def find_engine(run: RunDir, index: int) -> Connection | None:
    """Return a client for an engine, or None if it is not up. Raises if it failed to start."""
    file = run.engine_file(index)
    if not file.exists():
        return None
    hint = log_hint(run, index)
    try:
        address = wire.EngineAddress.model_validate_json(file.read_bytes())
    except ValidationError as error:
        raise EngineError(
            f"rollout engine {index}: {file} does not hold a valid address: {error}"
        ) from error
    if address.error is not None:
        raise EngineError(
            f"rollout engine {index} on {address.node} could not start: {address.error}{hint}"
        )
    return Connection(index=index, address=address, token=run.token(), log_hint=hint)


def log_hint(run: RunDir, index: int) -> str:
    """Return ` (log: FILE)` with the engine's newest log, for error messages."""
    directory = run.log_file("engine", 0).parent
    logs = sorted(directory.glob(f"engine-{index}.*.log"), key=lambda file: file.stat().st_mtime)
    return f" (log: {logs[-1]})" if logs else f" (no log engine-{index}.*.log in {directory})"
