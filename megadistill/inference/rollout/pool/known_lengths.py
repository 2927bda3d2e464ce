"""The lengths of earlier responses, by which `dispatch: queue` starts the longest ones first."""

import threading
from collections import Counter, UserDict
from collections.abc import Mapping


class KnownLengths(UserDict[str, int]):
    """The length of each prompt's last response in tokens, by prompt ID."""

    def __init__(self, lengths: Mapping[str, int] | None = None) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[int] = Counter()
        """The number of prompts of each length, so that no step has to visit every prompt."""
        super().__init__(lengths or {})

    def __setitem__(self, prompt_id: str, length: int) -> None:
        with self._lock:
            if prompt_id in self.data:
                self._counts[self.data[prompt_id]] -= 1
            self._counts[length] += 1
            self.data[prompt_id] = length

    def __delitem__(self, prompt_id: str) -> None:
        with self._lock:
            self._counts[self.data.pop(prompt_id)] -= 1

    def mean_and_max(self) -> tuple[float, int]:
        """Return the mean and the largest length, which are 1 while none is known."""
        with self._lock:
            counts = +self._counts or Counter([1])
        return sum(length * count for length, count in counts.items()) / counts.total(), max(counts)
