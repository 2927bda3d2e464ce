"""The configuration of `megadistill prepare`, which turns public datasets into training files."""

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.field_values import FieldValues
from megadistill.config.fields import (
    Config,
    Fraction,
    Name,
    NaturalInt,
    PositiveInt,
    added_setting,
)
from megadistill.config.rows import RowConfig, SidecarConfig


class DataFilesConfig(Config):
    """The files of a dataset, either on the Hugging Face Hub or local."""

    hub: str | None = None
    """The dataset's `org/name` on the Hub. Files are read from the Hugging Face cache, which
    `--download-only` fills.
    """
    revision: str = "main"
    """Branch, tag or commit on the Hub."""
    files: list[str] = Field(default_factory=list)
    """Glob patterns within the Hub repository, or local paths as in a run's
    `data.pools.NAME.sources`.
    """
    shards: PositiveInt | None = None
    """Download and read only this many of the matching files, evenly spaced in name order. If a
    part runs out of usable rows, it adds more files one at a time. By default, all files are read.
    """
    all_splits: bool = added_setting(False)
    """Also read the files and rows whose name or `split` column marks them as test or validation
    data. A test file that `files` names is read anyway.
    """
    licence: str = "unknown"
    """The license to state in the data card."""

    def contradictions(self) -> Iterator[str]:
        if not self.files:
            yield "files: found none, expected at least one pattern or path"


class RowFilterConfig(Config):
    """Conditions on a source's rows. The data card counts the rows that each one removes."""

    where: FieldValues = Field(default_factory=dict)
    """Field -> value. Only rows that have all of these values are used."""
    exclude: dict[str, list[Annotated[str, Field(min_length=1)]]] = Field(default_factory=dict)
    """Field -> strings. Skip rows whose field contains one of the strings, ignoring case."""


class PartConfig(RowFilterConfig):
    """One part of a data mixture."""

    source: DataFilesConfig
    row: RowConfig = Field(default_factory=RowConfig)
    prompts_only: bool = False
    """Do not read the rows' answers, so that a row with a missing or unparsable answer is still
    usable.
    """
    until_tool_call: bool = added_setting(False)
    """End each conversation at its first unmasked tool call, which becomes the answer."""
    count: PositiveInt | None = None
    """Number of records to draw. Defaults to the part's share of `total`, or to all records."""
    weight: PositiveInt | None = None
    """The part's relative share of `total`."""


class MixtureConfig(Config):
    """A data mixture, drawn at random from several parts."""

    kind: Literal["mixture"] = "mixture"
    parts: dict[Name, PartConfig]
    total: PositiveInt | None = None
    """Number of records to divide among the parts by largest remainder, in proportion to their
    weights or, if they have none, to their counts.
    """
    prompts: Literal["messages", "question"] = "messages"
    """Write each prompt as chat turns (`messages`), or as a single text (`question`) with its
    `options`.
    """

    @property
    def sources(self) -> dict[str, DataFilesConfig]:
        """The source of each part, by the part's name."""
        return {name: part.source for name, part in self.parts.items()}

    def contradictions(self) -> Iterator[str]:
        weights = [part.weight for part in self.parts.values()]
        counts = [part.count for part in self.parts.values()]
        if not self.parts:
            yield "parts: found none, expected at least one"
        elif self.total is None and any(weights):
            yield "parts: found weights without `total`; set `total`, or use `count` instead"
        elif self.total is not None and not all(weights if any(weights) else counts):
            yield "parts: `total` needs a `weight` for every part, or else a `count` for every part"


class ConversationsConfig(RowFilterConfig, SidecarConfig):
    """Conversations split by length. The longest become prompts, and the rest SFT examples."""

    kind: Literal["conversations"] = "conversations"
    source: DataFilesConfig
    id: str | None = None
    """Field that identifies a row."""
    messages: str = "conversations"
    """Field with the turns, `role`/`content` or `from`/`value`."""
    reserve: PositiveInt = 10_000
    """Number of conversations to reserve as prompts. The longest are chosen, without their last
    turn.
    """
    min_turns: PositiveInt = 2
    """Skip conversations with fewer turns. A system message counts as a turn."""
    sft_turns: Literal["last", "all"] = "last"
    """Write each remaining conversation as one row (`last`), or as one row for each unmasked
    assistant turn, in which the earlier turns are only context (`all`).
    """

    @property
    def sources(self) -> dict[str, DataFilesConfig]:
        """The single source, under the name that the data card uses."""
        return {"conversations": self.source}


SourcesConfig = Annotated[MixtureConfig | ConversationsConfig, Field(discriminator="kind")]


class DuplicatesConfig(Config):
    """Removal of repeated prompts. It keeps each prompt in memory, with about 1 kB of index."""

    n: PositiveInt = 5
    """Words per n-gram. A shorter text is one n-gram. In scripts without spaces between words
    (Chinese, Japanese, Thai), each character counts as a word.
    """
    threshold: Fraction = 0.8
    """A small edit makes a near duplicate only if the n-grams of the edited lines keep at least
    this Jaccard similarity.
    """


class ContaminationConfig(Config):
    """Decontamination: removal of records that share word n-grams with a benchmark item.

    It needs 400 bytes of memory per word of the benchmarks.
    """

    benchmarks: dict[str, str | None]
    """Benchmark name -> `hub`, `packaged` or a file, as in an evaluation's `benchmarks.NAME.path`.
    Null skips the benchmark, and the data card says so.
    """
    unchecked: dict[str, str] = Field(default_factory=dict)
    """Benchmark name -> why it is not checked by default. Unless it is added to `benchmarks`, the
    log and the data card say so.
    """
    n: PositiveInt = 13
    """Words per n-gram. A shorter item is matched as a whole if it has at least `least` words."""
    share: Fraction = 0.2
    """Drop a record if it contains at least this fraction of an item's n-grams, not counting
    the wording that the item shares with others of its benchmark.
    """
    least: PositiveInt = 8
    """Minimum number of words of an item. Shorter items are not checked, and the data card counts
    them.
    """


class PrepareConfig(Config):
    """The configuration of one prepared dataset, as read by `megadistill prepare`."""

    name: Name
    """Base name of the output files: `NAME.jsonl`, `NAME.card.md` and `NAME.card.json`."""
    output_dir: str = "./data"
    """Directory for the output files."""
    seed: int = 0
    """Random seed."""
    recipe: SourcesConfig
    sft_name: Name | None = None
    """Base name of the SFT file that `recipe.kind: conversations` also writes."""
    duplicates: DuplicatesConfig | None = Field(default_factory=DuplicatesConfig)
    """Set to null to keep near duplicates."""
    contamination: ContaminationConfig | None = None
    tokenizer: str | None = None
    """A model whose tokenizer and chat template measure lengths. By default, lengths are counted in
    words.
    """
    heldout_fraction: Annotated[float, Field(ge=0, lt=1)] = 0.02
    """The `data.heldout_fraction` of the run that will read the file, so that the data card can
    count both splits.
    """
    unusable: NaturalInt = 0
    """Maximum number of malformed rows and empty or placeholder prompts to skip. The data card
    counts them by reason, and one more is an error."""
    departures: list[str] = Field(default_factory=list)
    """Differences from the published method, with their reasons. The data card lists them."""
    max_line_mib: PositiveInt = 64
    """Maximum length of an input line, in MiB. A longer line is an error."""

    def contradictions(self) -> Iterator[str]:
        if isinstance(self.recipe, ConversationsConfig) != (self.sft_name is not None):
            yield "sft_name: required if recipe.kind is conversations, and not allowed otherwise"
        if self.sft_name == self.name:
            yield f"sft_name: found {self.sft_name!r}, expected a name that differs from `name`"
