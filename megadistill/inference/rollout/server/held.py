"""The sequences that an engine holds until a trainer releases them.

Each takes 12 bytes of host memory per response token, plus its prompt and any MoE routing.
"""

import itertools
import threading
from collections.abc import Iterable, Sequence

from megadistill.inference.rollout import wire


class HeldSequences:
    """A store of sequences by key, shared by the engine's thread and the web server's."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._keys = itertools.count()
        self._sequences: dict[int, tuple[object, wire.Held]] = {}
        """The owner and the sequence of each key."""

    def __len__(self) -> int:
        return len(self._sequences)

    def put(self, sequence: wire.Held, owner: object = None) -> wire.Held:
        """Store a sequence under a new key, and return it with that key."""
        with self._lock:
            stored = sequence.model_copy(update={"key": next(self._keys)})
            self._sequences[stored.key] = (owner, stored)
            return stored

    def get(self, keys: Sequence[int]) -> list[wire.Held]:
        """Return the sequences with these keys. Raises `RequestError` if any is unknown."""
        with self._lock:
            if unknown := [key for key in keys if key not in self._sequences]:
                raise wire.RequestError(
                    f"no sequence is held under {len(unknown)} of the keys, e.g. {unknown[:5]}. "
                    "They were released, or their batch failed or was abandoned."
                )
            return [self._sequences[key][1] for key in keys]

    def release(self, keys: Iterable[int]) -> None:
        """Drop the sequences with these keys, ignoring unknown ones."""
        with self._lock:
            for key in keys:
                self._sequences.pop(key, None)

    def release_owned(self, owner: object) -> None:
        """Drop the sequences that were stored for `owner`."""
        with self._lock:
            self._sequences = {
                key: entry for key, entry in self._sequences.items() if entry[0] is not owner
            }

    def clear(self) -> None:
        with self._lock:
            self._sequences.clear()
