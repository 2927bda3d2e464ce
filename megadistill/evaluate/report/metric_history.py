"""A summary of a run's metrics whose size and update time do not grow with the number of steps."""

from collections import Counter, deque
from collections.abc import Iterable

from megadistill.common.metrics import Row, branches_of
from megadistill.config import RunConfig
from megadistill.evaluate.report.alarms import AlarmTracker

LAST_ROWS = 8


class History:
    """The part of a run's metrics that the trainer's log and `megadistill status` show."""

    def __init__(self, config: RunConfig, rows: Iterable[Row] = ()) -> None:
        self.first: Row = {}
        self.recent: deque[Row] = deque(maxlen=LAST_ROWS)
        self.last_of_branch: dict[str, Row] = {}
        self.branches = config.algorithm.all_branches()
        self.warnings = AlarmTracker(config)
        self.gaps = self.warnings.gaps
        self._steps: Counter[str] = Counter()
        self._skipped: Counter[str] = Counter()
        for row in rows:
            self.add(row)

    def add(self, row: Row) -> None:
        """Take in the metrics of the next step."""
        self.first = self.first or row
        self.recent.append(row)
        for name in self.branches:
            if row.keys() & {f"{name}/gap", f"{name}/rewarded_fraction", f"{name}/fixed/nll"}:
                self.last_of_branch[name] = row
        self.warnings.add(row)
        self._steps.update(branches_of(row))
        if row.get("skipped"):
            self._skipped.update(branches_of(row))

    def skip_lines(self) -> list[str]:
        """Return a line for each branch that has skipped any steps."""
        return [
            f"Branch {name} skipped {count} of its {self._steps[name]} steps."
            for name, count in self._skipped.items()
        ]
