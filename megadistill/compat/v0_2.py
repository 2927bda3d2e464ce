"""Methods that versions 0.2 and 0.3 had under other names."""

from typing import Any


def adapt_staged_work(cls: Any) -> Any:
    """Add `carry_out`, the old name of `StagedWork.run`."""
    cls.carry_out = cls.run
    return cls
