"""Shortens long messages that are only the background of another request."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from megadistill.config.rows import Message
from megadistill.data.records import Record

MAX_CHARS = 8000
END_CHARS = 1000
"""The length beyond which a message is abridged, and the part of each end that it then keeps."""
SHARED_SHARE = 0.1
"""A system prompt that this share of the rows has is the application's, and stays whole."""


def abridged(message: Message) -> Message:
    """Remove the middle of a long message."""
    text = message.get("content") or ""
    if len(text) <= MAX_CHARS:
        return message
    return {**message, "content": f"{text[:END_CHARS]}\n[...]\n{text[-END_CHARS:]}"}


def abridged_records(records: Sequence[Record]) -> list[Record]:
    """Abridge the prompts of rows that serve as earlier turns."""
    firsts = (record.messages[0] for record in records)
    counts = Counter(turn["content"] for turn in firsts if turn["role"] == "system")
    shared = {text for text, count in counts.items() if count > max(1, SHARED_SHARE * len(records))}

    def shortened(record: Record) -> Record:
        turns = tuple(one if one["content"] in shared else abridged(one) for one in record.messages)
        return record if turns == record.messages else replace(record, prompt=turns, options=None)

    return list(map(shortened, records))
