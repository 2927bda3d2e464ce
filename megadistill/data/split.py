"""The held-out split, which decides for each record whether it is trained on."""

import hashlib
import json
from collections.abc import Sequence

from megadistill.config.data import DataConfig
from megadistill.config.rows import Message
from megadistill.data.records import TURN, Record


class Splitter:
    """Assigns the records of one pool to training or held-out data."""

    def __init__(self, config: DataConfig) -> None:
        self._fraction = config.heldout_fraction
        self._first_id_by_text: dict[int, str] = {}

    def holds_out(self, record: Record, prompt: Sequence[Message]) -> bool:
        """Return whether a record is held out. Call it once per usable record, in reading order.

        `prompt` is the record's last prompt, after it was shortened to the length limit.
        """
        # Records with the same text are split by the first one's ID, so they land on the same side.
        first_id = self._first_id_by_text.setdefault(stable_hash(json.dumps(prompt)), record.id)
        return is_heldout(first_id, self._fraction)


def is_heldout(record_id: str, fraction: float) -> bool:
    """Return whether a record is held out from training.

    The split depends only on a hash of the ID, so it is stable when the dataset grows. All turns of
    a conversation land on the same side, because each one contains the earlier ones.
    """
    return stable_hash(record_id.partition(TURN)[0]) % 10_000 < fraction * 10_000


def stable_hash(text: str) -> int:
    """Return a 63-bit hash that, unlike `hash`, is the same in every process."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 1
