"""The shard that chooses among sampled prompts and writes them. It needs no model."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.json_files import write_json_lines
from megadistill.config.data import PoolConfig, RowsSource, Source
from megadistill.config.prepare import ContaminationConfig, DuplicatesConfig
from megadistill.data.sources import read_pool
from megadistill.evaluate.benchmarks import read_questions
from megadistill.inference.blocks import Row, read_blocks
from megadistill.launch.workflow.shards import Runtime, ShardArguments, Upstream, shard_function
from megadistill.prepare.overlap import BenchmarkItems, NearDuplicates
from megadistill.prepare.refine.answer_measures import words_of

PROMPTS = "prompts.jsonl"
SUMMARY = "summary.json"
EXCLUDED = "in `exclude`"
DUPLICATE = "duplicate"
NEAR_DUPLICATE = "near duplicate"
LOWER_SCORE = "lower score"
SURPLUS = "beyond `count`"


class ChooseArguments(ShardArguments):
    """Arguments of the shard that chooses the prompts."""

    candidates: Upstream
    scores: Upstream | None
    count: int
    duplicates: DuplicatesConfig
    contamination: ContaminationConfig
    exclude: list[Source]
    contents: tuple[str, ...]
    """Hashes of the benchmarks' files and of the excluded rows."""
    root: Runtime[Path]
    """The directory that receives a copy of the result."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptSummary:
    """The contents of `summary.json`."""

    wanted: int
    sampled: int
    kept: int
    dropped: dict[str, int]
    """Number of prompts by the first filter that dropped them."""
    mean_tokens: float
    """Mean length of all sampled prompts, including the end of the turn."""
    benchmarks: dict[str, dict[str, int]]
    """Number of items per benchmark that were `looked_for`, or `too_short` for that."""
    content: str
    """Hash of the kept rows."""

    @property
    def warning(self) -> str | None:
        """A warning if there are fewer prompts than wanted."""
        if self.kept >= self.wanted:
            return None
        return (
            f"count: only {self.kept} of the {self.wanted} wanted prompts passed the filters. "
            "Raise `candidates` to sample more."
        )


@shard_function("prepare.choosing:choose")
def choose(directory: Path, arguments: ChooseArguments) -> None:
    """Filter the candidates, and write the best in the order in which they were sampled."""
    candidates = read_blocks(arguments.candidates.outputs)
    filters = Filters(arguments)
    reasons = [row["reason"] or filters.reason(row["prompt"]) for row in candidates]
    usable = [row for row, reason in zip(candidates, reasons, strict=True) if reason is None]
    dropped = Counter(filter(None, reasons))
    if not usable:
        counts = ", ".join(f"{reason}: {count}" for reason, count in dropped.most_common())
        raise ValueError(
            f"model: none of its {len(candidates)} prompts is usable ({counts}). If they did not "
            "end, raise `max_tokens`. Otherwise, raise `candidates` or use another model."
        )
    rows = _best_rows(usable, arguments)
    dropped += Counter({LOWER_SCORE if arguments.scores else SURPLUS: len(usable) - len(rows)})
    summary = PromptSummary(
        wanted=arguments.count,
        sampled=len(candidates),
        kept=len(rows),
        dropped=dict(dropped.most_common()),
        mean_tokens=fmean(row["num_tokens"] for row in candidates),
        benchmarks=filters.benchmarks.counts,
        content=content_hash(rows),
    )
    write_json_lines(directory / PROMPTS, rows)
    write_atomic(directory / SUMMARY, json.dumps(asdict(summary), indent=1))
    publish(directory, arguments.root)


def publish(directory: Path, root: Path) -> None:
    """Copy a shard's result to `root`, unless that result is already there."""
    summary = (directory / SUMMARY).read_text(encoding="utf-8")
    is_there = (root / PROMPTS).exists() and (root / SUMMARY).exists()
    if not is_there or (root / SUMMARY).read_text(encoding="utf-8") != summary:
        write_atomic(root / PROMPTS, (directory / PROMPTS).read_text(encoding="utf-8"))
        write_atomic(root / SUMMARY, summary)


def _best_rows(usable: Sequence[Row], arguments: ChooseArguments) -> list[Row]:
    rows = [{"id": content_hash(row["prompt"]), "prompt": row["prompt"]} for row in usable]
    if arguments.scores is None:
        return rows[: arguments.count]
    by_index = {row["index"]: row["score"] for row in read_blocks(arguments.scores.outputs)}
    scores = [by_index[row["index"]] for row in usable]
    best = sorted(range(len(rows)), key=scores.__getitem__, reverse=True)[: arguments.count]
    return [rows[position] | {"score": round(scores[position], 4)} for position in sorted(best)]


def excluded_texts(sources: list[Source]) -> Iterator[str]:
    """Yield every user message of the sources. Raises `ValueError` for a bad row."""
    whole = [
        one.model_copy(update={"all_splits": True}) if isinstance(one, RowsSource) else one
        for one in sources
    ]
    for record in read_pool(PoolConfig(sources=whole), "exclude"):
        yield from (turn["content"] for turn in record.messages if turn["role"] == "user")


class PromptFilters:
    """Compares each prompt with the benchmarks, the excluded `texts` and the earlier prompts."""

    def __init__(
        self, duplicates: DuplicatesConfig, settings: ContaminationConfig, texts: Sequence[str]
    ) -> None:
        self.benchmarks = BenchmarkItems(settings.n, settings.least, settings.share)
        for name, path in settings.benchmarks.items():
            if path is not None:
                self.benchmarks.add(name, (item.text for item in read_questions(name, path)))
        self._excluded = BenchmarkItems(settings.n, settings.least, settings.share)
        self._excluded.add(EXCLUDED, texts)
        # Rows that are too short for the index must still not be repeated word for word.
        self._excluded_words = {tuple(words_of(text)) for text in texts}
        self._seen: set[str] = set()
        self._near = NearDuplicates(duplicates.n, duplicates.threshold, by_similarity=True)

    def reason(self, prompt: str) -> str | None:
        """Return why the prompt is dropped, or else remember it and return None."""
        if benchmark := self.benchmarks.found_in(prompt):
            return f"in {benchmark}"
        if tuple(words_of(prompt)) in self._excluded_words or self._excluded.found_in(prompt):
            return EXCLUDED
        if prompt in self._seen:
            return DUPLICATE
        self._seen.add(prompt)
        return None if self._near.is_new(prompt) else NEAR_DUPLICATE


class Filters(PromptFilters):
    """The filters of a `choose` shard."""

    def __init__(self, arguments: ChooseArguments) -> None:
        texts = list(excluded_texts(arguments.exclude))
        super().__init__(arguments.duplicates, arguments.contamination, texts)
