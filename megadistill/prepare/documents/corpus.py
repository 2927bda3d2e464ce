"""The passages of a source, and the questions that are to be written about them."""

import heapq
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Self

from megadistill.config.data import Source
from megadistill.config.documents import DocumentSettings
from megadistill.data.split import stable_hash
from megadistill.migrations.files.stored_reading import defaults_of, source_as_begun
from megadistill.prepare.documents.passages import Passage, split_document
from megadistill.prepare.documents.reading import read_documents


class Task(NamedTuple):
    """One question to write. All three are indices."""

    passage: int
    sentence: int
    attempt: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Corpus:
    """Distinct passages, and the tasks in their order."""

    num_documents: int
    passages: list[Passage]
    tasks: list[Task]

    @classmethod
    def read(
        cls, source: Source, settings: DocumentSettings, key: str = "", root: Path | None = None
    ) -> Self:
        """Read and split the documents, which are those that any work in `root` began with.

        Raises `ValueError` as `read_documents` does.
        """
        source = source_as_begun(source, root) if root else source
        may_skip = root is not None and defaults_of(root).skips_documents
        by_text: dict[str, tuple[Passage, tuple[str, ...]]] = {}
        num_documents = 0
        for document in read_documents(source, settings, key, may_skip=may_skip):
            num_documents += 1
            try:
                for passage in split_document(document, settings.passage_bytes):
                    by_text.setdefault(passage.text, (passage, document.path))
            except RecursionError:
                raise ValueError(
                    f"{document.name}: its HTML is nested too deeply. Close its open tags."
                ) from None
        passages = list(_told_apart([pair for pair in by_text.values() if pair[0].sentences]))
        if not passages:
            name = source.location.name if source.location else "source"
            raise ValueError(f"{name}: has no text to write questions about.")
        return cls(num_documents=num_documents, passages=passages, tasks=_tasks(passages, settings))

    @property
    def num_sentences(self) -> int:
        return sum(len(passage.sentences) for passage in self.passages)

    def describe(self) -> str:
        """Say in a sentence how much there is to do."""
        return (
            f"{self.num_documents:,} document(s) give {len(self.passages):,} passage(s) with "
            f"{self.num_sentences:,} sentence(s), about which {len(self.tasks):,} question(s) are "
            "written."
        )


def _told_apart(passages: Sequence[tuple[Passage, tuple[str, ...]]]) -> Iterator[Passage]:
    """Start each title that several files share with the parts in which their paths differ.

    A name such as `eu` or `200` says nothing by itself, but may be all that tells two files apart.
    """
    paths = defaultdict(set)
    for passage, path in passages:
        paths[passage.title].add(path)
    common = {title: set.intersection(*map(set, group)) for title, group in paths.items()}
    for passage, path in passages:
        named = {*common[passage.title], *passage.title.split(" > ")}
        parts = [part for part in path if part not in named]
        yield replace(passage, title=" > ".join([*parts, passage.title])) if parts else passage


def _tasks(passages: list[Passage], settings: DocumentSettings) -> list[Task]:
    """List the tasks. Under a limit, every passage and then every sentence gets its first one."""
    tasks = (
        Task(index, sentence, attempt)
        for index, passage in enumerate(passages)
        for sentence, text in enumerate(passage.sentences)
        if "\N{REPLACEMENT CHARACTER}" not in text  # The lost character may have been a unit.
        for attempt in range(settings.questions_per_sentence)
    )
    if settings.max_questions is None:
        return list(tasks)
    order = [stable_hash(passage.text) for passage in passages]

    def priority(task: Task) -> tuple[int, int, int]:
        return task.attempt, task.sentence, order[task.passage]

    return sorted(heapq.nsmallest(settings.max_questions, tasks, key=priority))
