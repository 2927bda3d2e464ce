"""The benchmark interface: how items are read, and how answers are sampled and scored."""

import heapq
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from fnmatch import fnmatchcase
from itertools import groupby
from pathlib import Path
from typing import Any, Literal, Self

from megadistill.common.locate import PACKAGE, locate
from megadistill.config.rows import Message, Tool
from megadistill.data.readers import hub
from megadistill.data.readers.files import BadRowError, Longest, read_all, split_files
from megadistill.data.readers.files import Row as FileRow
from megadistill.data.records import Record
from megadistill.data.rows.unused import UnusedFields
from megadistill.data.split import stable_hash
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.evaluate.projection import read_fields
from megadistill.evaluate.rows import AUTO, BenchmarkRow, with_context
from megadistill.evaluate.sandbox import Mode
from megadistill.inference.blocks import Row
from megadistill.inference.requests import ChatRequest, SamplingParams
from megadistill.migrations.files.stored_reading import source_as_begun

PACKAGED = "packaged"
HUB = "hub"
"""Value of `path` that stands for a benchmark's published files on the Hugging Face Hub."""
LONGEST = Longest(512 << 20)
"""Maximum size of a row. It is large because of LiveCodeBench's hidden tests."""
DRAW_SEED = 42
"""Seed for subsampling a benchmark's items. The RAFT paper does not specify one."""
SHORTENED = "shortened_for_judge"
"""Key in a score's details: 1 when a judge saw only part of the answer."""
Block = Literal["general", "domain", "reward", "heldout"]
"""A group of table columns.

`heldout` metrics are in nats per token (lower is better), and a `reward` is on its environment's
own scale. The others are fractions from 0 to 1.
"""


Fields = Mapping[str, Any]
"""A row of a benchmark's data file. The fields differ between benchmarks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Item:
    """One question of a benchmark."""

    id: str
    messages: tuple[Message, ...]
    text: str
    """The question without its prompt template, used for decontamination."""
    choices: Mapping[str, str] = field(default_factory=dict)
    """Option letter -> option text, for multiple-choice questions."""
    reference: Any = None
    """The reference that the scorer compares answers with, as any JSON-serializable value."""
    group: str = "all"
    """Task or category, for benchmarks whose score is a macro average."""
    tools: tuple[Tool, ...] = ()
    """Definitions of the tools that the model is offered."""
    template_kwargs: Mapping[str, Any] = field(default_factory=dict)
    """Variables for the chat template. They override those in the system's config."""

    @classmethod
    def of(cls, record: Record, *, reference: Any) -> Self:
        """Create the item that asks for a record's answer."""
        questions = [turn["content"] for turn in record.messages if turn["role"] == "user"]
        return cls(
            id=record.id,
            messages=record.messages,
            text=questions[-1],
            reference=reference,
            tools=record.tools,
            template_kwargs=record.template_kwargs,
        )

    @property
    def chat_inputs(self) -> dict[str, Any]:
        """The tools and template variables, if there are any."""
        inputs = {"tools": self.tools, "template_kwargs": self.template_kwargs}
        return {name: value for name, value in inputs.items() if value}

    def key_fields(self) -> dict[str, Any]:
        """Return the fields that identify the item in the key of a stored score.

        Empty `chat_inputs` are omitted, since stored keys do not have them.
        """
        values = asdict(self)
        del values["tools"], values["template_kwargs"]
        return values | self.chat_inputs


@dataclass(frozen=True, slots=True, kw_only=True)
class ItemOptions:
    """The settings of a benchmark that generates its items."""

    seed: int = 0
    context_tokens: int | None = None
    """Requested length of long documents, or None for the benchmark's default."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """A model's full response, for scorers that need more than its answer."""

    answer: str
    thought: str | None = None
    """The thought before the answer, or None if there is no thought block."""
    is_truncated: bool = False
    """Whether a length limit ended the response."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Score:
    """The score of one answer."""

    value: float
    """The score, from 0 to 1 unless it is an environment's reward."""
    extracted: str | None = None
    """The final answer extracted from the text, or None if there was none."""
    weight: float = 1.0
    """Weight of this answer in the benchmark's mean."""
    details: Mapping[str, float] = field(default_factory=dict)
    """Additional metrics, averaged over the scored answers."""
    hole: str | None = None
    """Why the score is missing. The protocol decides which `value` and `weight` count then."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tools:
    """Resources for scoring by execution: the benchmark's official code and a sandbox mode."""

    checkout: Path
    sandbox: Mode


@dataclass(frozen=True, slots=True)
class PublishedFile:
    """A file of a dataset on the Hugging Face Hub."""

    repository: str
    """`org/name@revision`."""
    name: str
    """Its path in the repository."""


Chat = Callable[[Iterable[ChatRequest]], Awaitable[str]]
"""A model in a multi-turn scene: one request per attempt -> the first non-empty reply."""
MultiTurn = Callable[[Item, Chat, Chat], Awaitable[str]]
"""(item, evaluated system, judge) -> the scene's transcript, as `score_replies` expects it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Judged:
    """Callbacks for scoring with a judge model."""

    requests: Callable[[Item, str], Sequence[ChatRequest]]
    """(item, answer) -> the requests to the judge; empty if rules can score the answer."""
    parse: Callable[[str], object]
    """Parser of a reply. If it returns None, the request is retried once."""
    score_replies: Callable[[Item, str, Sequence[str]], Score]
    """(item, answer, the judge's replies) -> the score."""
    votes: bool = False
    """Whether verdicts are binary, so that several judges can vote."""
    shortened_requests: Callable[[Item, str, float], Sequence[ChatRequest]] | None = None
    """(item, answer, fraction) -> the requests with only that fraction of the answer.

    Used when an answer exceeds the judge's context. By default, `requests` is called with the
    shortened answer.
    """


def no_item(row: Fields) -> Item:
    """Reject a row, for results that have no questions: held-out metrics and imported logs."""
    raise ValueError(
        "this benchmark has no questions; list it under `heldout_metrics` or `recorded`"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Benchmark:
    """A benchmark's evaluation protocol. The built-in ones are defined in `benchmarks/`."""

    title: str
    rows: Callable[[Fields], Item | list[Item] | None] = no_item
    """Converter from a data row to an item, or to a list of items.

    It returns None for a row of another benchmark in the same file, and raises `ValueError` or
    `KeyError` for an invalid row. `rows.read_record` reads a conversation in any format. Without
    it, the row's system prompt, history and tools are added to the item unless they were read.
    """
    generate: Callable[[ItemOptions], Iterable[Item]] | None = None
    """Deterministic generator of finitely many items, instead of `rows` and a data file."""
    ignore: tuple[str, ...] = ()
    """Patterns for the fields that the warning about unused fields does not name."""
    block: Block = "general"
    sampling: SamplingParams = field(default_factory=SamplingParams)
    score: Callable[[Item, str], Score] | None = None
    score_calls: Callable[[Item, str, Sequence[ToolCall]], Score] | None = None
    """Scorer that also receives the answer's tool calls, parsed in the model's own format."""
    score_response: Callable[[Item, Response], Score] | None = None
    """Scorer that also receives the thought, and whether the answer was truncated."""
    run: Callable[[Item, str, Tools], Score] | None = None
    """Scorer that executes the answer. It is slow, so it is called from several threads."""
    needs: Path | None = None
    """File that `run` needs from the benchmark's official code, relative to the checkout."""
    run_version: int = 1
    """Version of `run` or of a probe's rules. Answers are scored again when it changes."""
    judged: Judged | None = None
    multi_turn: MultiTurn | None = None
    """Generator of a multi-turn answer, in which the judge also takes turns."""
    remark: Callable[[Mapping[str, Sequence[Row]], float], str] | None = None
    """(system -> scored transcripts, confidence level) -> a note to print below the table."""
    packaged: str | None = None
    """Location of the data file in a Python package, used for `path: packaged`."""
    published: tuple[PublishedFile, ...] = ()
    """The data files on the Hugging Face Hub, used for `path: hub`."""
    question_fields: tuple[str, ...] | None = None
    """Fields that make up a question, for a file whose other fields (hidden tests) are large."""
    hint: str = ""
    """Instructions for obtaining the data, shown in error messages."""
    strip_thinking: bool = True
    """Whether to remove the model's thought before scoring."""
    draws: int | None = None
    """Size of a deterministic subsample of the items, or None to use all of them."""
    groups: Literal["none", "mean_of_means"] = "none"
    """With `mean_of_means`, the score is macro-averaged over tasks, then over categories.

    An item's group is then `category/task`.
    """
    size: int | None = None
    """Number of items in the full benchmark."""
    higher_is_better: bool = True
    is_lenient: bool = False
    """Whether the rows are read for work that began without today's checks. See `as_begun`."""

    def as_begun(self, root: Path) -> Self:
        """Return the benchmark as the work in `root` reads its rows."""
        return replace(self, is_lenient=True) if source_as_begun(AUTO, root).is_lenient else self

    @property
    def scores_by_rules(self) -> bool:
        """Whether answers can be scored without a judge."""
        return bool(self.score or self.score_calls or self.score_response or self.run)

    @property
    def is_share(self) -> bool:
        """Whether scores are fractions, shown in points, rather than rewards or nats per token."""
        return self.block not in ("reward", "heldout")


def benchmark_paths(benchmark: Benchmark, path: str, *, download: bool = True) -> list[Path]:
    """Resolve a config's `path` to a file, a directory, or the files from the Hub.

    Raises `ValueError` with instructions for obtaining missing data.
    """
    if benchmark.generate is not None and path == PACKAGED:
        return []
    try:
        if path == HUB:
            return _hub_paths(benchmark, download=download)
        if path == PACKAGED and benchmark.packaged is None:
            raise ValueError(f"path: found packaged, but {benchmark.title} has no packaged data")
        name = f"{PACKAGE}{benchmark.packaged}" if path == PACKAGED else path
        return [locate("data", name, key="path")]
    except ValueError as error:
        raise ValueError(f"{error}. {benchmark.title}: {benchmark.hint}") from None


def _hub_paths(benchmark: Benchmark, *, download: bool) -> list[Path]:
    """Check the published files against their repositories' listings, then fetch them."""
    if not benchmark.published:
        raise ValueError(f"path: found hub, but {benchmark.title} has no files on the Hub")
    paths = []
    for repository, files in groupby(benchmark.published, key=lambda file: file.repository):
        names = [file.name for file in files]
        listed = hub.list_files(repository, names, key="path", download=download)
        paths += hub.download_files(listed, key="path", download=download)
    return paths


def benchmark_file(benchmark: Benchmark, path: str, *, download: bool = True) -> Path:
    """Resolve `path` to one file or directory. Several files from the Hub give their directory."""
    first, *others = benchmark_paths(benchmark, path, download=download)
    return first.parent if others else first


def published_in(benchmark: Benchmark, directory: Path) -> list[Path]:
    """Find the benchmark's files in a download of its repository.

    Such a directory also holds other splits and releases, which must not be read. For any other
    directory, the result is empty.
    """
    files = [directory / file.name for file in benchmark.published]
    is_one_repository = len({file.repository for file in benchmark.published}) == 1
    return files if is_one_repository and all(file.is_file() for file in files) else []


def data_files(benchmark: Benchmark, path: Path) -> list[Path]:
    """List the files to read for a file or a directory. Of several splits, that is the test."""
    paths = published_in(benchmark, path) or [path]
    return [file for source in paths for file in split_files(str(source), "test")]


def read_benchmark(
    benchmark: Benchmark, file: Path, *, warn_as: str | None = None
) -> Iterator[Item]:
    """Read the items of a file or directory. Raises `ValueError` naming an invalid row.

    With `warn_as`, a warning that starts with it names the fields that are not used.
    """
    files = data_files(benchmark, file)
    rows = read_all(files, LONGEST, is_lenient=benchmark.is_lenient)
    return items_of_rows(benchmark, rows, files, warn_as=warn_as)


def read_files(
    benchmark: Benchmark, files: Sequence[Path], *, questions_only: bool = False
) -> Iterator[Item]:
    """Read the items of several files.

    With `questions_only`, an item's `reference` may be incomplete.
    """
    if questions_only and benchmark.question_fields is not None:
        rows = read_fields(files, benchmark.question_fields, LONGEST)
    else:
        rows = read_all(files, LONGEST, is_lenient=benchmark.is_lenient)
    return items_of_rows(benchmark, rows, files)


def items_of_rows(
    benchmark: Benchmark,
    rows: Iterable[FileRow],
    files: Sequence[Path],
    *,
    warn_as: str | None = None,
) -> Iterator[Item]:
    """Convert rows to items. Raises `ValueError` for an invalid row or if there are no items."""
    items = _items(benchmark, rows, files, warn_as)
    if benchmark.draws is None:
        return items
    return iter(heapq.nsmallest(benchmark.draws, items, key=lambda item: _sampling_key(item.id)))


def _sampling_key(item_id: str) -> int:
    return stable_hash(f"{DRAW_SEED}/{item_id}")


def _items_of(benchmark: Benchmark, row: BenchmarkRow) -> list[Item]:
    """Convert one row to items. Raises `ValueError` with the location of an invalid row."""
    place = row.original.place
    try:
        if benchmark.generate is not None or benchmark.rows is stored_item:
            return [stored_item(row)]
        result = benchmark.rows(row) or []
        items = result if isinstance(result, list) else [result]
        if row.is_record or benchmark.multi_turn is not None:
            return items
        return [_with_context(item, row) for item in items]
    except KeyError as error:
        names = sorted(row.original.values)
        raise ValueError(f"{place} has no field {error}; it has {names}") from None
    except BadRowError as error:
        raise error.at(place) from None
    except ValueError as error:
        raise ValueError(f"{place}: {error}") from None


def stored_item(row: Fields) -> Item:
    """Restore an item from the file that an evaluation passes to its shards."""
    values = json.loads(row["item"])
    return Item(**values | {name: tuple(values[name]) for name in ("messages", "tools")})


def _with_context(item: Item, row: BenchmarkRow) -> Item:
    record = with_context(item.messages, row)
    return replace(
        item,
        messages=record.messages,
        tools=item.tools or record.tools,
        template_kwargs={**record.template_kwargs, **item.template_kwargs},
    )


def _items(
    benchmark: Benchmark, rows: Iterable[FileRow], files: Sequence[Path], warn_as: str | None
) -> Iterator[Item]:
    seen: dict[str, int] = {}
    unused = None if warn_as is None else UnusedFields(warn_as)
    for row in rows:
        # Row numbers restart in every file.
        number = row.number if len(files) == 1 else row.name
        fields = BenchmarkRow(row, number, unused, is_lenient=benchmark.is_lenient)
        if unused is not None:
            patterns = benchmark.ignore
            unused.known.update(n for n in fields if any(fnmatchcase(str(n), p) for p in patterns))
        for item in _items_of(benchmark, fields):
            if item.id in seen:
                raise ValueError(
                    f"{row.place} has the id {item.id!r} of row {seen[item.id]}; ids must be unique"
                )
            seen[item.id] = row.number
            yield item
        if unused is not None:
            unused.known.update(fields.used)
    if not seen:
        paths = ", ".join(map(str, files))
        raise ValueError(f"{paths}: found no items of {benchmark.title}; {benchmark.hint}")
    if unused is not None:
        unused.warn("If the model should see one, add its text to the question.")


def user(text: str) -> tuple[Message, ...]:
    """Build a conversation that consists of one user message."""
    return ({"role": "user", "content": text},)
