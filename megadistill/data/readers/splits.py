"""Keeps training, validation and test data apart, going by file names and by a `split` column.

A file or a row is marked by a word such as `train`, `dev`, `eval`, `test` or `holdout`. Everyday
words such as `tests` and `development` are topics, unless a training split is marked beside them.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import takewhile
from pathlib import PurePath

from megadistill.config.notices import warn_once
from megadistill.config.rows import Split
from megadistill.data.readers.literals import parsed
from megadistill.data.readers.raw_rows import Row

_NAMES: dict[Split, str] = {
    "train": r"train(ing|val|dev)?|训练集",
    "validation": r"val(id|idate|idation)?|dev(el|elopment)?|eval|evaluation|验证集",
    "test": r"(dev)?test(s|ing|mini)?|h[eo]ldout|测试集",
}
_GENERIC = "set|data|dataset|split"
_FILLER = re.compile(rf"{_GENERIC}|of|part|shard|jsonl?|csv|tsv|parquet|arrow|xls[xm]|gz|zst|")
"""The words that say nothing about what a file holds."""
_EVERYDAY = re.compile("training|tests|testing|development|evaluation", re.IGNORECASE)
"""The names of splits that are more often part of a topic, as in `blood_tests.csv`."""
_COLUMN = re.compile(
    r"((data|dataset)_?)?(split|partition)(_?(name|type))?|set|subset|is_(test|val|valid|validation|holdout|heldout)"
)
_HOLDERS = ("extra_info", "metadata")
"""The fields in which verl and slime keep a row's split."""
_PREFERENCES: dict[Split, tuple[Split | None, ...]] = {
    "train": ("train", None),
    "validation": ("validation", "test", None, "train"),
    "test": ("test", "validation", None, "train"),
}
"""The splits that can serve a purpose, best first. None stands for data without a split's name."""
_READ_ALL = "set `all_splits: true` in the source to read everything"


@lru_cache(maxsize=1024)
def split_named(name: str) -> tuple[Split | None, str]:
    """Return the split that a name such as `medqa_test.csv` has last, and its other words."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()
    split = None
    others = []
    for word in re.split(r"[\W_\d]+", re.sub(r"(?<=h[eo]ld)[\W_]out", "out", spaced)):
        named = (
            key for key, text in _NAMES.items() if re.fullmatch(f"({text})({_GENERIC})?", word)
        )
        if found := next(named, None):
            split = found
        elif not _FILLER.fullmatch(word):
            others.append(word)
    return split, " ".join(others)


def best_split(present: Collection[Split | None], purpose: Split) -> Split | None:
    """Return the one of the `present` splits that is read for a purpose."""
    return next((split for split in _PREFERENCES[purpose] if split in present), None)


def files_of_split[File: PurePath](
    files: Sequence[File], pattern: PurePath, purpose: Split
) -> list[File]:
    """Choose among the files that a path or a pattern gives. Raises `ValueError` if it is unclear.

    Training reads every file that is not named as a test or validation split, unless the pattern
    itself asks for those.
    """
    base = PurePath(*takewhile(lambda part: not re.search(r"[*?\[]", part), pattern.parts))
    names = {
        file: file.relative_to(base) if base in file.parents else PurePath(file.name)
        for file in files
    }
    marks = dict(zip(names, splits_of_paths(list(names.values())), strict=True))
    present = {split for split, _ in marks.values()}
    if purpose == "train" and present <= {"validation", "test"}:
        typed = pattern.parts[len(base.parts) :] or pattern.parts[-1:]
        if all(split_named(part)[0] in (None, "train") for part in typed):
            raise ValueError(
                f"{pattern}: has only test or validation data, such as {names[files[0]]}. To use "
                f"it anyway, name the file itself, or {_READ_ALL}."
            )
        return list(files)
    # Beside `imaging.csv`, `blood_test.csv` may be a topic. Beside `blood.csv`, it is a split.
    topics = {"", *(topic for split, topic in marks.values() if split is None)}
    unclear = [file for file, (split, topic) in marks.items() if split and topic not in topics]
    if unclear and None in present and "train" not in present:
        if purpose != "train":
            return list(files)
        raise ValueError(
            f"{pattern}: {names[unclear[0]]} may be test data. If it is, choose the other files "
            f"with a pattern. Otherwise rename it, or {_READ_ALL}."
        )
    wanted = _PREFERENCES[purpose] if purpose == "train" else [best_split(present, purpose)]
    if skipped := [str(names[file]) for file in files if marks[file][0] not in wanted]:
        warn_once(
            f"{pattern}: not reading {len(skipped)} file(s) of other splits than {purpose}, such "
            f"as {skipped[:3]}. To read one, name the file itself."
        )
    return [file for file in files if marks[file][0] in wanted]


def splits_of_paths(names: Sequence[PurePath]) -> list[tuple[Split | None, str]]:
    """Apply `split_named` to the relative paths of one dataset's files."""
    marks = []
    for name in names:
        parts = [split_named(part) for part in reversed(name.parts)]
        named = [part for part in parts if part[0]]
        # A part that says only `train` or `test` takes precedence, and then the innermost one.
        marks.append(min(named, key=lambda part: bool(part[1]), default=parts[0]))
    num_splits = Counter(topic for _, topic in set(marks))
    is_lone = [bool(topic) and num_splits[topic] == 1 for _, topic in marks]
    # Beside `train.csv`, `qa_testing.csv` is a split. Beside `strength_training.csv` and
    # `diet.csv`, it is a topic.
    are_all_marked = all(split for split, _ in marks)
    pairs = zip(marks, is_lone, strict=True)
    if any(split == "train" and (are_all_marked or not lone) for (split, _), lone in pairs):
        return marks
    return [
        (None if lone and _EVERYDAY.search(str(name)) else split, topic)
        for name, (split, topic), lone in zip(names, marks, is_lone, strict=True)
    ]


def selects_split(where: Mapping[str, str]) -> bool:
    """Return whether a filter chooses the rows' split, which `subset: math` does not."""
    return any(
        is_split_column(column) and ("split" in column.lower() or split_named(value)[0])
        for column, value in where.items()
    )


def is_split_column(name: str) -> bool:
    """Return whether a field, which may be nested, has a usual name for the rows' splits."""
    word = name.rpartition(".")[2].strip().lower().replace(" ", "_")
    return _COLUMN.fullmatch(word) is not None


class SplitFilter:
    """Selects the rows for a purpose by their `split` column. `read` yields all of the rows.

    If all rows are of one split, the user has chosen that split, and all are kept.
    """

    def __init__(self, read: Callable[[], Iterable[Row]], purpose: Split) -> None:
        self._read = read
        self._purpose = purpose

    def keeps(self, row: Row) -> bool:
        """Return whether to use a row. Raises `ValueError` if no split serves the purpose."""
        split = self._split_of(row)
        if split is None or split == self._purpose or split == self._chosen:
            return True
        warn_once(
            f"{row.source}: not reading the rows that are marked as the {split} split. To read "
            f"them, select them with `where`, or {_READ_ALL}."
        )
        return False

    @cached_property
    def _chosen(self) -> Split | None:
        present: set[Split | None] = set()
        for row in self._read():
            present.add(self._split_of(row) or "train")
            if self._purpose in present:
                return self._purpose
        if self._purpose == "train" and len(present) > 1:
            raise ValueError(
                f"{row.source}: every row is marked as test or validation data. To use any, "
                f"select them with `where`, or {_READ_ALL}."
            )
        return best_split(present, self._purpose) or present.pop()

    def _split_of(self, row: Row) -> Split | None:
        """Return the split that a row is marked with, or None if it has no such column."""
        found: Split | None = None
        for column, value in _split_values(row):
            split, topic = split_named(value)
            if split and "split" in column.lower():
                return split
            if split and not topic and not (_EVERYDAY.search(value) and self._lists_topics):
                return split
            found = "train"
        return found

    @cached_property
    def _lists_topics(self) -> bool:
        """Whether a column such as `subset` has other values than splits, and no `train`."""
        marks = {split_named(value) for row in self._read() for _, value in _split_values(row)}
        return ("train", "") not in marks and any(topic for _, topic in marks)


def _split_values(row: Row) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each of a row's columns that may name its split."""
    if not isinstance(row.content, dict):
        return
    holders = [row.content, *(parsed(row.content[key]) for key in _HOLDERS if key in row.content)]
    for fields in (holder for holder in holders if isinstance(holder, dict)):
        for column in _split_columns(tuple(fields)):
            value = getattr(fields[column], "name", fields[column])  # It may be a `ClassIndex`.
            if column.strip().lower().startswith("is"):  # A flag such as `is_test` names its split.
                is_set = str(value).strip().lower() in ("true", "yes", "1", "1.0")
                value = column.strip()[len("is_") :] if is_set else "train"
            # `prepare` notes which rows a run will hold out, and the run needs them for that.
            is_prepared = value == "heldout" and "part" in row.content
            yield column, value if isinstance(value, str) and not is_prepared else ""


@lru_cache(maxsize=256)
def _split_columns(names: tuple[str, ...]) -> list[str]:
    return [name for name in names if is_split_column(str(name))]
