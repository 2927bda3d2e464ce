"""Infers the prompt format from rows that are already rendered in one of their columns."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from megadistill.config.data import RowsSource
from megadistill.config.rows import Message, field_names
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.records import last_question
from megadistill.data.rows.cells import Cells
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.layouts import read_format, read_source
from megadistill.data.rows.prompt_formats import Gaps, PromptFormat
from megadistill.data.rows.rendered import Rendered, split_around, split_rendered
from megadistill.data.rows.sidecars import add_context
from megadistill.data.shared_text import FIELD, SharedText
from megadistill.data.sources import source_rows

NUM_ROWS = 200
FIXED_SHARE = 0.9
"""The share of the prompts that a text must be in to be a part of their format."""
_EXPLANATION = re.compile(r"(?i)(explanation|rationale|reasoning|solution|thought|^cot)s?$")
"""The names of columns that may repeat the question and end with the answer, but are no prompts."""
_INPUT_HEADING = re.compile(r"\s{0,4}### ?(?:Input|Context):?\s*")


@dataclass(frozen=True, slots=True, kw_only=True)
class ShownFormat:
    """The rendered texts in one column of the first rows."""

    column: str
    examples: tuple[Rendered, ...]
    is_beside: bool
    """Whether the source reads its prompts from other columns."""
    has_other_turns: bool = False
    """Whether the words of those prompts differ from this column's, system prompts aside."""
    is_complete: bool = False
    """Whether every row can be read from this column instead."""
    answer_column: str | None = None
    """The column with the answers, if this one has none."""

    @property
    def prompt_format(self) -> PromptFormat:
        """The format with the most common text in each gap."""
        headings = [_INPUT_HEADING.search(last_question(one.turns)) for one in self.examples]
        pairs = list(zip(self.examples, headings, strict=True))
        with_input = _common_gaps([one.gaps for one, heading in pairs if heading])
        without = _common_gaps([one.gaps for one, heading in pairs if not heading])
        usual = _common_gaps([one.usual_gaps for one in self.examples])
        usual["assistant>end"] = ""  # Trainers append EOS to a text that has no end token.
        separator = _most_common(match[0] for match in headings if match) if with_input else None
        return PromptFormat(usual | with_input | without, separator, with_input)

    @property
    def message_pattern(self) -> str | None:
        """The fixed text of the user's turns around their varying parts, if they have any."""
        questions = [last_question(one.turns) for one in self.examples]
        pattern = _most_common(map(SharedText.of(questions, FIXED_SHARE).pattern, questions))
        return pattern if _INPUT_HEADING.sub("", pattern).replace(FIELD, "").strip() else None

    @property
    def system_prompt(self) -> str | None:
        """The system prompt that all examples have."""
        first = self.examples[0].turns[0]
        is_shared = all(one.turns[0] == first for one in self.examples)
        return str(first["content"]) if is_shared and first["role"] == "system" else None


def shown_format(source: RowsSource) -> ShownFormat | None:
    """Return the column in which most of a source's first rows are rendered, if there is one."""
    if source.text_format == "plain":
        return None
    rows = list(islice(source_rows(source), NUM_ROWS))
    found: list[ShownFormat] = []
    for row in rows:
        with suppress(BadRowError):  # It is reported with its place when the rows are split.
            found += filter(None, [_shown_in(row, source)])
    if 2 * len(found) <= len(rows):
        return None
    return ShownFormat(
        column=_most_common(one.column for one in found),
        examples=tuple(one.examples[0] for one in found),
        is_beside=found[0].is_beside,
        has_other_turns=any(one.has_other_turns for one in found),
        is_complete=len(found) == len(rows) and all(one.examples[0].is_certain for one in found),
        answer_column=found[0].answer_column,
    )


def _shown_in(row: Row, source: RowsSource) -> ShownFormat | None:
    cells = Cells(standard_values(row, source), settings=source)
    draft = read_format(cells, source.row) if source.row else read_source(cells, source)
    if draft.rendered is not None:
        return ShownFormat(column=draft.name, examples=(draft.rendered,), is_beside=False)
    for name in reversed(field_names(source.context)):
        add_context(draft, cells, name)
    if cells.find((source.tools,)):  # Only the model's own template can have rendered them.
        return None
    question = last_question(draft.turns).strip()
    answer = draft.turns[-1]["content"] if draft.turns[-1]["role"] == "assistant" else ""
    opening = question.partition("\n")[0].strip()
    for name, text in cells.values.items():
        if name in cells.used or not isinstance(text, str) or text.strip() == question:
            continue
        if opening not in text or _EXPLANATION.search(str(name)):
            continue
        example = split_rendered(text, source.text_pattern) or split_around(text, question, answer)
        example = example or split_around(text, opening, answer)
        if example is not None:
            asked = draft.turns[:-1] if answer else draft.turns
            return ShownFormat(
                column=name,
                examples=(example,),
                is_beside=True,
                has_other_turns=_words(asked) != _words(example.turns[:-1]),
                answer_column=None if example.answer else draft.answer_name,
            )
    return None


def _words(turns: Iterable[Message]) -> list[str]:
    text = " ".join(turn["content"] for turn in turns if turn["role"] != "system")
    return _INPUT_HEADING.sub(" ", text).split()


def _common_gaps(examples: Sequence[Gaps]) -> dict[str, str]:
    keys = dict.fromkeys(key for gaps in examples for key in gaps)
    return {key: _most_common(gaps[key] for gaps in examples if key in gaps) for key in keys}


def _most_common(texts: Iterable[str]) -> str:
    return Counter(texts).most_common(1)[0][0]
