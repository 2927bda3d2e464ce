"""The `data` section of a run: prompt pools and their sources."""

import datetime
from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.custom import CustomConfig
from megadistill.config.fields import Config, NaturalInt, PositiveInt
from megadistill.config.rows import Location, RowConfig


class SourceConfig(Config):
    """Where prompts come from."""

    @property
    def location(self) -> Location | None:
        """What is read, as `resolve` takes it; None for what is made."""
        return None


class PackagedSource(SourceConfig):
    """A set that ships with megadistill: authored medical questions or general prompts."""

    kind: Literal["packaged"] = "packaged"
    name: Literal["medical", "general"]

    @property
    def location(self) -> Location:
        name = {"medical": "medical_questions", "general": "general_prompts"}[self.name]
        return Location("data", f"packaged:{name}")


class ReasoningGymSource(SourceConfig):
    """Procedural reasoning tasks of the `reasoning-gym` package."""

    kind: Literal["reasoning_gym"] = "reasoning_gym"
    tasks: list[str] = Field(default_factory=list)
    """Task names; empty: every task the package has."""
    size: PositiveInt = 1000
    """Number of prompts, divided evenly over the tasks."""
    seed: int = 0


class RowsSource(SourceConfig):
    """Which fields of a row hold what."""

    prompt: str = "prompt"
    """Field with the user's text, or with chat turns (`role` and `content`, or `from` and `value`)."""
    answer: str | None = None
    """Field with the reference answer; absent: the last turn of a chat, if the assistant's."""
    options: str | None = None
    """Field with answer options (a mapping letter -> text, a list, or lines `A. ...`)."""
    row: RowConfig | None = None
    """Reads rows as `megadistill prepare` does, instead of by `prompt`, `answer` and `options`."""
    where: dict[str, str] = Field(default_factory=dict)
    """Field -> text it must have: only such rows are read, so that one file whose rows name their teacher
    feeds a pool for each."""
    limit: PositiveInt | None = None
    """Use only the first `limit` of these records."""


class FileSource(RowsSource):
    """Prompts from a user's files: .jsonl, .json, .parquet or .csv, text also as .gz or .zst."""

    kind: Literal["file"] = "file"
    path: str
    """A file, a directory of files, or a glob pattern."""

    @property
    def location(self) -> Location:
        return Location("data", self.path)


class DatasetSource(RowsSource):
    """Prompts from a data set as the `datasets` library reads it."""

    kind: Literal["dataset"] = "dataset"
    path: str
    """`org/name` on the Hugging Face hub, a directory of data files, or one of `save_to_disk`."""
    subset: str | None = None
    """Which of its configurations, where it has several."""
    split: str = "train"
    """Name of a split, not a slice: `limit` takes the first rows."""
    revision: str | None = None
    """Branch, tag or commit on the hub; name a commit where runs shall be repeatable."""

    @property
    def location(self) -> Location:
        return Location("dataset", self.path, self.revision)

    def contradictions(self) -> Iterator[str]:
        if "[" in self.split or "+" in self.split:
            yield (
                f"split: found {self.split!r}, expected the name of one split; `limit` takes the "
                "first rows"
            )


class CustomSource(RowsSource, CustomConfig):
    """Prompts from your own function, which yields one dict per row, the same ones on every call."""

    checker = "megadistill.data.sources:load_source"


Source = Annotated[
    PackagedSource | ReasoningGymSource | FileSource | DatasetSource | CustomSource,
    Field(discriminator="kind"),
]


class PoolConfig(Config):
    """One pool of prompts and how its records become chat messages."""

    sources: list[Source]
    """Concatenated in this order."""
    template: Literal["plain", "medical"] = "plain"
    """`medical` wraps the question in CaMOPD's medical prompt (Fig. 7)."""


class DataConfig(Config):
    """All prompt pools, and what their prompts have in common."""

    pools: dict[str, PoolConfig]
    """Named prompt pools."""
    max_prompt_tokens: PositiveInt = 4096
    """Longer prompts lose their oldest turns; what still does not fit is dropped and counted."""
    heldout_fraction: Annotated[float, Field(ge=0, lt=1)] = 0.1
    """Share of each pool, chosen by a hash of the id, that is never trained on."""
    enable_thinking: bool | None = None
    """Passed to the chat template where it knows the switch; absent: the template's default."""
    date: datetime.date | None = None
    """What chat templates take for today, `2026-11-29`; absent: the day on which the run began."""
    accept_changes: bool = False
    """Resume although files, tokenizer or chat template give other prompts than when the run began."""
    unusable: NaturalInt = 0
    """Records of a pool that may be left out, and are counted, because the chat template refuses them
    or the tokenizer can read a part of their text only as a control token; one more is an error."""
