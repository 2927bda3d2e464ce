"""The held-out split, which decides for each record whether it is trained on.

Every record has a split key, and a hash of the key decides its side. The key comes from the text of
the row, so it does not depend on the row's ID, file or position, or on how the row is read.
A row with images has the key of an image, so that all questions about it are on one side.
"""

import hashlib
import json
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from importlib import resources
from string import ascii_uppercase
from typing import Any

from megadistill.config.data import DataConfig
from megadistill.config.notices import warn_once
from megadistill.config.rows import Message
from megadistill.data.images.store import images_in
from megadistill.data.records import TURN, Record

SPLIT_KEY = "split_key"
"""The column that overrides a row's split key. Rows with the same value land on the same side."""
TEXT_KEY = "text-"
"""Prefix of the keys that are hashes of text."""
LARGE_GROUP = 100
"""Number of different prompts with one text key at which the user is warned."""
PACKAGED_SETS = ("general_prompts", "health_answers", "medical_questions")
"""The packaged sets that are split by ID. Adding one would move users' rows with its texts."""
_OPTION = re.compile(r"\s*\(?([A-Z])\s*[.):]\s*\S")


class Splitter:
    """Assigns the records of one pool to training or held-out data.

    `sides` says by ID whether a record is held out, for those whose side is already decided. With
    `by_columns`, a row's other fields count as part of its text. An environment's `reset` builds
    the task from them, so its rows often share one prompt.
    """

    def __init__(
        self,
        config: DataConfig,
        sides: Mapping[str, bool] | None = None,
        *,
        by_columns: bool = False,
        pool: str | None = None,
    ) -> None:
        self._by_columns = by_columns
        self._holds_all = pool is not None and config.pools[pool].heldout
        self._sides = sides or {}
        self._fraction = config.heldout_fraction
        self._by_id = config.split == "id"
        self._by_image = not config.is_lenient
        self._first_id_by_text: dict[int, str] = {}
        self._seen: set[int] = set()
        self._group_sizes: Counter[str] = Counter()

    def holds_out(self, record: Record, prompt: Sequence[Message]) -> bool:
        """Return whether a record is held out. Call it once per usable record, in reading order.

        `prompt` is the record's last prompt, after it was shortened to the length limit.
        """
        if self._holds_all:
            return True
        if record.id in self._sides:
            return self._sides[record.id]
        return is_heldout(self.key(record, prompt), self._fraction)

    def key(self, record: Record, prompt: Sequence[Message]) -> str:
        """Return the text whose hash decides a record's side. Call it as `holds_out` is called."""
        key = record.id if self._by_id else record_key(record)
        if key == record.id:
            # Records with the same text are split by the first one's ID, to land on the same side.
            text = json.dumps([[turn["role"], turn["content"]] for turn in prompt])
            key = self._first_id_by_text.setdefault(stable_hash(text), key)
        elif key.startswith(TEXT_KEY) and self._by_columns and (task := task_fields(record)):
            key += f"-{stable_hash(json.dumps(task, sort_keys=True)):016x}"
        elif key.startswith(TEXT_KEY):
            if self._by_image and (images := images_in(record.messages)):
                key = f"image-{min(marker[1] for marker in images)}"
            self._warn_of_large_group(key, record)
        return key

    def _warn_of_large_group(self, key: str, record: Record) -> None:
        prompt_hash = hash((key, record.messages[-1]["content"]))
        if prompt_hash in self._seen:
            return
        self._seen.add(prompt_hash)
        self._group_sizes[key] += 1
        if self._group_sizes[key] == LARGE_GROUP:
            warn_once(
                f"Record {record.id!r} and at least {LARGE_GROUP - 1} others share an image, or "
                "differ only in their options, answers or tool results, so they are all trained on "
                "or all held out. To split them, give each row its own value in a "
                f"`{SPLIT_KEY}` column."
            )


def row_key(values: Mapping[str, Any], turns: Iterable[Message]) -> str:
    """Return the split key of a row, given its columns and its whole conversation."""
    group = values.get(SPLIT_KEY)
    if isinstance(group, float):  # Tables store integers as floats, and empty cells as NaN.
        group = None if group != group else int(group) if group.is_integer() else group
    if group is not None and (key := normalized(str(group))):
        return key
    # In a file with one row per turn, only the IDs tie the rows of a conversation together.
    conversation, is_turn, _ = str(values.get("id")).partition(TURN)
    return conversation if is_turn else text_key(turns)


def record_key(record: Record) -> str:
    """Return the split key that a record was read with, or else that of its text."""
    if record.split_key is not None:
        return record.split_key
    return text_key(_as_turns(record.prompt))


def has_own_key(record: Record) -> bool:
    """Return whether a record's key is a `split_key` or an ID, and not a hash of its text."""
    return not record_key(record).startswith(TEXT_KEY)


def text_key(turns: Iterable[Message]) -> str:
    """Return the split key of a conversation's system prompt and user turns.

    The text of a packaged record has that record's ID as its key, wherever it is read from.
    """
    key = _text_hash(turns)
    return _packaged_ids().get(key, key)


def split_column(record: Record, row: Mapping[str, Any]) -> dict[str, str]:
    """Return the column that keeps `row`, which is written from `record`, on the record's side.

    The result is empty if the row's `messages` and `question` have the record's key without it.
    """
    key = record_key(record)
    prompts = [row[name] for name in ("messages", "question") if row.get(name)]
    is_implied = all(row_key(row, _as_turns(prompt)) == key for prompt in prompts)
    return {} if is_implied else {SPLIT_KEY: key}


def is_heldout(record_id: str, fraction: float) -> bool:
    """Return whether the records with this split key, or this ID, are held out from training.

    The result depends only on a hash of the key, so it is stable when the dataset grows. All turns
    of a conversation land on the same side, because each one contains the earlier ones.
    """
    return stable_hash(record_id.partition(TURN)[0]) % 10_000 < fraction * 10_000


def stable_hash(text: str) -> int:
    """Return a 63-bit hash that, unlike `hash`, is the same in every process."""
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).digest()
    return int.from_bytes(digest[:8], "big") >> 1


def _as_turns(prompt: str | Sequence[Message]) -> Sequence[Message]:
    return [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt


def _text_hash(turns: Iterable[Message]) -> str:
    texts = (split_options(t["content"])[0] for t in turns if t["role"] in ("system", "user"))
    return f"{TEXT_KEY}{stable_hash(normalized(' '.join(texts))):016x}"


def task_fields(record: Record) -> dict[str, Any]:
    """Return a row's fields other than its prompt, in the same form for every file type."""
    fields: dict[str, Any] = _canonical(dict(record.columns))
    fields.pop("prompt", None)  # A `Prompt` column is among them.
    return fields


def _canonical(value: Any) -> Any:
    """Turn scalars into text, as in a CSV file, and drop the empty fields that tables add."""
    if isinstance(value, dict):
        fields = {normalized(name).casefold(): _canonical(item) for name, item in value.items()}
        return {name: item for name, item in fields.items() if item != ""}
    if isinstance(value, list):
        return list(map(_canonical, value))
    text = "" if value is None or value != value else normalized(str(value)).casefold()
    return text.removesuffix(".0")


def normalized(text: str) -> str:
    """Remove the differences in whitespace and Unicode form that saving a file can introduce."""
    return " ".join(unicodedata.normalize("NFKC", text).split())


def split_options(text: str) -> tuple[str, list[str]]:
    """Separate a question from the texts of the options (A, B, ...) in its last lines.

    A source may read the options, omit them or shuffle them, and it is still the same question.
    """
    # In MedQA, a stray quotation mark may follow the last option.
    lines = [line for line in text.splitlines() if line.strip() not in ("", '"')]
    options: list[str] = []
    while lines and (last := _OPTION.match(lines[-1])):
        letters = ascii_uppercase[: ascii_uppercase.index(last[1]) + 1]
        matches = [_OPTION.match(line) for line in lines[-len(letters) :]]
        if not 1 < len(letters) < len(lines) or [m and m[1] for m in matches] != list(letters):
            break
        options += [match.string[match.end() - 1 :] for match in matches if match]
        del lines[-len(letters) :]
    return "\n".join(lines), options


@cache
def _packaged_ids() -> dict[str, str]:
    """Map the text hash of each packaged record to its ID, on which published results depend."""
    ids: dict[str, str] = {}
    for name in PACKAGED_SETS:
        file = resources.files("megadistill.data") / "sets" / f"{name}.jsonl"
        for row in map(json.loads, file.read_bytes().splitlines()):
            ids.setdefault(_text_hash(_as_turns(row.get("prompt") or row["question"])), row["id"])
    return ids
