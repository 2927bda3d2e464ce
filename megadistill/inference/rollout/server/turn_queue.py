"""The order in which an engine's trajectories get its decoding slots.

A trajectory has no slot while its environment works. One that has its reply goes before one that
has not begun, so that its earlier turns are still in the prefix cache.

Rounding depends on which sequences are batched together, so a repeatable trajectory must not return
whenever its reply arrives. It returns a given number of decoding steps after its turn ended, and
the decoder stalls if the reply is not there by then. Timing decides only how long that takes.
"""

from collections import Counter
from collections.abc import Mapping
from itertools import count
from typing import Protocol

MIN_DELAY_STEPS = 32
"""The fewest decoding steps between two turns of a repeatable trajectory, while others decode. If
the mean turn is longer, that is the delay, which hides any tool that takes no longer than a turn.
"""


class Player(Protocol):
    """A trajectory, as the queue sees it."""

    @property
    def is_repeatable(self) -> bool: ...

    @property
    def is_ready(self) -> bool:
        """Whether its environment has answered."""

    def open(self) -> None:
        """Start resetting its environment."""


class TurnQueue[Item: Player]:
    """The trajectories that wait for a turn. It has no clock other than the decoder's steps."""

    def __init__(
        self, num_slots: int, max_open: int, branch_limits: Mapping[str, int] | None = None
    ) -> None:
        """Create a queue that keeps at most `max_open` episodes open, with or without a slot.

        `branch_limits` also limits the open episodes of each branch.
        """
        self.is_stalled = False
        """Whether the last `pop` found that the decoder must wait for an environment."""
        self._num_slots = num_slots
        self._max_open = max_open
        self._branch_limits = branch_limits or {}
        self._arrivals = count()
        self._unopened: dict[str, dict[Item, int]] = {}
        """Each branch's trajectories that are not open yet, with their numbers of arrival."""
        self._open: dict[Item, str] = {}
        """The branch of each open trajectory."""
        self._num_open: Counter[str] = Counter()
        self._new: dict[Item, None] = {}
        """The open trajectories that have not had a turn, in order of arrival."""
        self._returning: dict[Item, int] = {}
        """The step at which each one's last turn ended, oldest first."""
        self._step = 0
        self._num_turns = 0
        self._num_tokens = 0

    def add(self, item: Item, branch: str = "") -> None:
        """Queue a trajectory for its first turn."""
        # A resumed run has not seen the earlier batches.
        if not (self._open or any(self._unopened.values())):
            self._num_turns = 0
            self._num_tokens = 0
        self._unopened.setdefault(branch, {})[item] = next(self._arrivals)

    def add_again(self, item: Item) -> None:
        """Queue a trajectory that has just ended a turn."""
        self._num_turns += 1
        self._returning[item] = self._step

    def remove(self, item: Item) -> None:
        """Forget a trajectory that takes no more turns."""
        if item in self._open:
            self._num_open[self._open.pop(item)] -= 1
        self._new.pop(item, None)
        for waiting in (*self._unopened.values(), self._returning):
            waiting.pop(item, None)

    def count_step(self) -> None:
        """Record that the decoder has taken a step."""
        self._step += 1
        self._num_tokens += len(self._open) - len(self._new) - len(self._returning)

    def pop(self, num_running: int) -> Item | None:
        """Return a trajectory that continues before the decoder's next step, if there is one."""
        self._open_episodes()
        item = self._choose(num_running) if num_running < self._num_slots else None
        self.is_stalled = item is not None and not item.is_ready
        if item is None or self.is_stalled:
            return None
        self._new.pop(item, None)
        self._returning.pop(item, None)
        return item

    def _open_episodes(self) -> None:
        while len(self._open) < self._max_open and (branch := self._next_branch()) is not None:
            item = next(iter(self._unopened[branch]))
            del self._unopened[branch][item]
            self._open[item] = branch
            self._num_open[branch] += 1
            self._new[item] = None
            item.open()

    def _next_branch(self) -> str | None:
        """Return the branch that has waited longest, among those that may open an episode."""
        arrivals = {
            next(iter(waiting.values())): branch
            for branch, waiting in self._unopened.items()
            if waiting and self._num_open[branch] < self._branch_limits.get(branch, self._max_open)
        }
        return arrivals[min(arrivals)] if arrivals else None

    def _choose(self, num_running: int) -> Item | None:
        # Unfinished turns add their tokens too, since the first turns to end are the shortest.
        delay = max(MIN_DELAY_STEPS, self._num_tokens // max(self._num_turns, 1))
        if self._returning and not (num_running or self._new):
            # With nothing to decode, the next one would never become due.
            self._step = max(self._step, min(self._returning.values()) + delay)
        due = [
            item
            for item, step in self._returning.items()
            if step + delay <= self._step or not item.is_repeatable
        ]
        return next((one for one in (*due, *self._new) if one.is_repeatable or one.is_ready), None)
