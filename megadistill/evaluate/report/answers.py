"""Several models' answers to the same prompts: their file in a run's report, and their display."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from rich.box import ROUNDED
from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.common.utils.terminal import plain_text
from megadistill.launch.rundir import RunDir


@dataclass(frozen=True, slots=True, kw_only=True)
class ShownAnswer:
    """One model's answer to one prompt."""

    text: str
    is_truncated: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class AnsweredPrompt:
    """A prompt with each model's answer."""

    pool: str
    prompt: str
    answers: Mapping[str, ShownAnswer]
    """Column heading -> the answer of that model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SideBySide:
    """Greedy answers to the first held-out prompts of a run's pools."""

    steps: int
    """The number of steps behind the export that answered."""
    counts: Mapping[str, int]
    """Pool -> the number of prompts that were asked for. A pool may hold out fewer."""
    max_tokens: int
    prompts: tuple[AnsweredPrompt, ...]


def answers_file(run: RunDir) -> Path:
    """Return the file in which a run's answers are stored."""
    return run.report / "answers.json"


def write_answers(run: RunDir, answers: SideBySide) -> None:
    """Store the answers, in place of any earlier ones, unless the run is read-only."""
    if run.is_read_only:
        return
    run.report.mkdir(mode=0o700, exist_ok=True)
    write_atomic(answers_file(run), json.dumps(asdict(answers), indent=1))


def read_answers(run: RunDir, steps: int) -> SideBySide | None:
    """Return the stored answers, unless the run has since been extended to another `steps`."""
    answers = read_as(SideBySide, answers_file(run))
    return answers if answers is not None and answers.steps == steps else None


def answer_tables(name: str, answers: SideBySide) -> Iterator[RenderableType]:
    """Render each prompt for a terminal, followed by a table with a column per model."""
    title = f"\n{name}: greedy answers to the first held-out prompts"
    yield plain_text(title, "bold")
    for item in answers.prompts:
        yield Text.assemble(plain_text(f"\n[{item.pool}] ", "bold"), plain_text(item.prompt))
        table = Table(box=ROUNDED, expand=True)
        for heading in item.answers:
            table.add_column(plain_text(heading), ratio=1, overflow="fold")
        table.add_row(*(_cell(answer, answers.max_tokens) for answer in item.answers.values()))
        yield table
    for pool, count in answers.counts.items():
        if (shown := sum(item.pool == pool for item in answers.prompts)) < count:
            yield plain_text(f"Pool {pool} holds out {shown} of the {count} prompts asked for.")


def _cell(answer: ShownAnswer, max_tokens: int) -> Text:
    note = f" [truncated at {max_tokens} tokens]" if answer.is_truncated else ""
    return Text.assemble(plain_text(answer.text), (note, "dim"))
