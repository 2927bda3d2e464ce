"""The `data` section of a run: prompt pools and their sources."""

import datetime
from collections.abc import Iterator
from typing import Annotated, Literal, Self

from pydantic import Field

from megadistill.config.custom import CustomConfig, Kwargs
from megadistill.config.field_values import FieldValues
from megadistill.config.fields import Config, NaturalInt, PositiveInt, added_setting
from megadistill.config.rows import FieldNames, Location, RowConfig, RowRules, SidecarConfig, Split

MAX_DROPPED_FRACTION = 0.02


class SourceConfig(Config):
    """Base class of prompt sources."""

    @property
    def location(self) -> Location | None:
        """The files or dataset to read, or None if the prompts are generated."""
        return None


class PackagedSource(SourceConfig):
    """A small prompt set that ships with megadistill. The sets are model-written and unreviewed."""

    kind: Literal["packaged"] = "packaged"
    name: Literal["medical", "general"]
    """`medical` has multiple-choice questions with answers; `general` has prompts only."""

    @property
    def location(self) -> Location:
        name = {"medical": "medical_questions", "general": "general_prompts"}[self.name]
        return Location("data", f"packaged:{name}")


class ReasoningGymSource(SourceConfig):
    """Procedurally generated tasks from the `reasoning-gym` package."""

    kind: Literal["reasoning_gym"] = "reasoning_gym"
    tasks: list[str] = Field(default_factory=list)
    """Task names. If empty, all of the package's tasks are used."""
    size: PositiveInt = 1000
    """Number of prompts, divided evenly among the tasks."""
    seed: int = 0
    """Random seed of the task generators."""
    kwargs: Kwargs = added_setting({})
    """Settings for every task's generator, such as `{max_digits: 2}` for `chain_sum`."""


class RowsSource(SourceConfig, SidecarConfig):
    """Base class of the sources that read rows, with the names of the rows' fields."""

    prompt: str = "prompt"
    """Field with the user's text, or with chat turns. By default, the rows' layout is detected."""
    answer: str | None = None
    """Field with the reference answer. If unset, it is a chat's final assistant turn, or it is
    detected along with the prompt.
    """
    options: FieldNames | None = None
    """Field with multiple-choice options: a mapping from letter to text, a list, or lines such as
    `A. text`. It may also be a list of fields with one option each, such as `[A, B, C, D]`.
    """
    row: RowConfig | None = None
    """A row format as in `megadistill prepare`. It replaces `prompt`, `answer` and `options`."""
    where: FieldValues = Field(default_factory=dict)
    """Read only the rows whose fields have these values. For example, one file with a `teacher`
    field can feed one pool per teacher.
    """
    limit: PositiveInt | None = None
    """Use only the first `limit` matching rows."""
    _purpose: Split = "train"

    @property
    def purpose(self) -> Split:
        """The split to read if the rows have several."""
        return self._purpose

    def for_purpose(self, purpose: Split) -> Self:
        """Return the source as a held-out pool or an evaluation reads it."""
        source = self.model_copy()
        source._purpose = purpose
        return source


class FileSource(RowsSource):
    """Rows of JSON, CSV, TSV, Excel, Parquet or Arrow files. Text formats may be .gz or .zst."""

    kind: Literal["file"] = "file"
    path: str
    """A file, a directory of files, or a glob pattern."""
    split: Split | None = added_setting(None)
    """The split to read if the files or their rows have several. If unset, it is `train`, but
    `validation` in a held-out pool and `test` in an evaluation.
    """

    @property
    def location(self) -> Location:
        return Location("data", self.path)

    @property
    def purpose(self) -> Split:
        return self.split or "train"

    def for_purpose(self, purpose: Split) -> Self:
        return self.model_copy(update={"split": self.split or purpose})


class DatasetSource(RowsSource):
    """Prompts from a dataset, loaded with the `datasets` library."""

    kind: Literal["dataset"] = "dataset"
    path: str
    """`org/name` on the Hugging Face Hub, a directory of data files, or the output of
    `save_to_disk`.
    """
    subset: str | None = None
    """The dataset's configuration name, if it has several."""
    split: str = "train"
    """Name of a split. Slices are not supported; use `limit` instead."""
    revision: str | None = None
    """Branch, tag or commit on the Hub. Pin a commit to make runs reproducible."""

    @property
    def location(self) -> Location:
        return Location("dataset", self.path, self.revision)

    def contradictions(self) -> Iterator[str]:
        if "[" in self.split or "+" in self.split:
            yield (
                f"split: found {self.split!r}, expected the name of one split. Use `limit` to take "
                "the first rows."
            )


class CustomSource(RowsSource, CustomConfig):
    """Prompts from your own deterministic function, which yields one dict per row."""

    checker = "megadistill.data.sources:load_source"


Source = Annotated[
    PackagedSource | ReasoningGymSource | FileSource | DatasetSource | CustomSource,
    Field(discriminator="kind"),
]


TurnChoice = Literal["last", "all", "last_unless_weighted"]


class PoolConfig(Config):
    """A pool of prompts, and how its records become chat messages."""

    sources: list[Source]
    """The pool's sources, concatenated in this order."""
    template: Literal["plain", "medical"] = "plain"
    """`plain` uses each prompt as it is. `medical` wraps it in CaMOPD's medical prompt (Fig. 7)."""
    turns: TurnChoice | None = added_setting(None)
    """The assistant turns of a conversation that are trained on (SFT) or sampled (distillation).

    `last_unless_weighted` means `all` in conversations that give a turn a `weight`, and `last` in
    others. If unset, it is `all` where answers are trained on or shown to a teacher, and otherwise
    `last_unless_weighted`. Turns of weight 0 are never used.
    """
    shuffle: bool = added_setting(True)
    """Whether each epoch has a random order. Otherwise, prompts are drawn in the sources' order."""
    heldout: bool = added_setting(False)
    """Hold out the whole pool, as for a validation file, instead of `data.heldout_fraction`. Rows
    of other pools that share a prompt or an image with it are dropped from training.
    """


class DataConfig(RowRules):
    """The prompt pools, and the settings that apply to all of them."""

    pools: dict[str, PoolConfig]
    """The prompt pools by name."""
    max_prompt_tokens: PositiveInt = 4096
    """Maximum prompt length in tokens. A longer chat loses its oldest turns; a prompt that still
    does not fit is dropped.
    """
    max_dropped_fraction: Annotated[float, Field(ge=0, le=1)] = added_setting(MAX_DROPPED_FRACTION)
    """The run stops before its first step if it would drop a larger fraction of a trained pool's
    rows or examples. Every reason counts: length limits, masked answers, unusable records, and rows
    that a pool with `heldout: true` has too.
    """
    max_image_tokens: Annotated[int, Field(ge=16)] | None = added_setting(None)
    """Maximum tokens per image, to which larger images are scaled down. They count toward
    `max_prompt_tokens`. If unset, no vision tower is loaded, and a row with an image is an error.
    """
    heldout_fraction: Annotated[float, Field(ge=0, lt=1)] = 0.1
    """Fraction of each pool that is held out from training."""
    split: Literal["content", "id"] | None = added_setting(None)
    """Whether a hash of a record's text or of its ID decides if it is held out. If unset, it is the
    text, except in work that began with another split.
    """
    enable_thinking: bool | None = None
    """Passed to chat templates that support a thinking mode. If unset, the template's default
    applies.
    """
    keep_thinking: bool | None = added_setting(None)
    """Train on answers that have no thought with thinking off, so that they do not teach the model
    to skip its thought. If the chat template forces a thought, the empty one is masked instead.
    Responses are still sampled as `enable_thinking` says. If unset, it is true, except in work that
    began without it.
    """
    date: datetime.date | None = None
    """The date that chat templates see as today, as YYYY-MM-DD. If unset, it is the day on which
    the run started.
    """
    accept_changes: bool = False
    """Allow resuming even if the files, the tokenizer or the chat template now produce different
    prompts.
    """
    unusable: NaturalInt = 0
    """Maximum number of unusable records per pool to skip before raising an error. A record is
    unusable if the chat template rejects it, if part of its text can only be tokenized as a control
    token, or if it lacks an answer that training needs. They count toward
    `max_dropped_fraction`.
    """

    @property
    def keeps_thinking(self) -> bool:
        """`keep_thinking`, with its default applied."""
        return not self.is_lenient if self.keep_thinking is None else self.keep_thinking

    @property
    def needs_torch(self) -> bool:
        """Whether reading the rows may need torch, for images or for the user's own code."""
        sources = (source for pool in self.pools.values() for source in pool.sources)
        return bool(self.max_image_tokens) or any(isinstance(s, CustomSource) for s in sources)
