"""Joins the engines' answers into the parts of a mixture, and writes the files that a run reads."""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import cycle, islice
from pathlib import Path

from megadistill.data.records import Record, last_question
from megadistill.data.tokens.template import ChatTemplate
from megadistill.evaluate.answers.degenerate import words_of
from megadistill.recipes.pipeline.mixture.ability_files import load_templates
from megadistill.recipes.pipeline.mixture.answers import BaseAnswers, read_answers
from megadistill.recipes.pipeline.mixture.character import RECALL_ID, untrained_caveats
from megadistill.recipes.pipeline.mixture.composition import (
    ABILITIES,
    CHARACTER,
    DOMAIN,
    GENERAL,
    HINTED,
    MIXED,
    SAFETY,
    THINKING,
)
from megadistill.recipes.pipeline.mixture.hinted import texts as mixed_texts
from megadistill.recipes.pipeline.mixture.hinted.asking import HintedAnswer
from megadistill.recipes.pipeline.mixture.hinted.hints import is_asked
from megadistill.recipes.pipeline.mixture.hinted.rows import (
    MIN_ROWS,
    REJECTED,
    hinted_rows,
    of_part,
    write_rejected,
)
from megadistill.recipes.pipeline.mixture.prompts import validation_rows
from megadistill.recipes.pipeline.mixture.records import write_rows
from megadistill.recipes.pipeline.mixture.rows import Mixture, base_parts, domain_part
from megadistill.recipes.pipeline.mixture.sizes import HELDOUT_SHARE
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.pipeline.mixture.stage import MixtureStage
from megadistill.recipes.pipeline.scores.findings import Choice
from megadistill.recipes.prompts.contexts import WRITTEN_ID, PairedRow
from megadistill.recipes.prompts.contexts.added_requests import ADDED_EVERY, with_added

NOT_TRAINED = {
    SAFETY: "Refusals were not trained, because no harmful request fits in the length limit.",
    ABILITIES: "None of the base model's answers to the prompts for lost abilities passed their "
    "checks, so these prompts were left out.",
}
ONLY_THOUGHTS = (
    "The chat template cannot turn thinking off, so the thinking rows replace the domain rows. If "
    "the model loses too much of the domain, add domain_thinking=false and choose another --output."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MixtureFiles:
    """The files of each part that has rows, and what the report says about them."""

    training: dict[str, Path]
    heldout: dict[str, Path]
    """The rows on which a run validates. A part is missing if all of its requests are trained."""
    choices: tuple[Choice, ...]
    caveats: tuple[str, ...]


@dataclass(frozen=True)
class SampledMixture:
    """A mixture whose stages are done."""

    stage: MixtureStage

    def files(self) -> MixtureFiles:
        """Write the rows, unless that has been done."""
        name = self.stage.file("files").stem
        return self.stage.context.workspace.decided(name, MixtureFiles, self._write)

    @cached_property
    def training(self) -> Mixture:
        """The rows that are fitted and trained on."""
        sizes = self.stage.sizes
        parts = {part: self._trained(part, rows) for part, rows in self._answered.items()}
        # Each pass has the contexts of the other parts, but new rows for as long as they last.
        records = with_added(cycle(self._domain_split[0]), cycle(self._added_split[0]))
        count = sizes.counts[DOMAIN] - self._heldout_count(DOMAIN)
        passes = (self._placed(records, count) for _ in range(sizes.domain_passes))
        return parts | {DOMAIN: [row for rows in passes for row in rows]}

    def _trained(self, part: str, rows: list[PairedRow]) -> list[PairedRow]:
        count = self._heldout_count(part)
        if part not in HINTED:
            return rows[:-count] or rows
        heldout = {_request(part, row) for row in rows[-count:]}  # These are in no fixed contexts.
        return [row for row in rows if _request(part, row) not in heldout] or rows

    def _heldout(self) -> Mixture:
        """Take the rows of the last contexts. Leave out those whose request is trained too."""
        records = with_added(cycle(self._domain_split[1]), cycle(self._added_split[1]))
        domain = self._placed(records, self._heldout_count(DOMAIN))
        heldout = {DOMAIN: domain}
        for part, rows in self._answered.items():
            trained = {_request(part, row) for row in self.training[part]}
            last = rows[-self._heldout_count(part) :]
            heldout[part] = [row for row in last if _request(part, row) not in trained]
        return heldout

    def _write(self) -> MixtureFiles:
        stage = self.stage
        parts = [part for part in stage.sizes.recipe.rows if part in self.training]
        if self._replaces_domain:
            parts.remove(DOMAIN)  # The specialist would teach the opposite on the same prompts.
        heldout = self._heldout()
        files = MixtureFiles(
            training={part: stage.file(part) for part in parts},
            heldout={part: stage.file(f"{part}-heldout") for part in parts if heldout[part]},
            choices=tuple(self._choices(parts)),
            caveats=tuple(self._caveats()),
        )
        for rows, paths in ((self.training, files.training), (heldout, files.heldout)):
            for part, path in paths.items():
                write_rows(path, rows[part])
        if self._hinted:
            write_rejected(stage.context.workspace.data / REJECTED, self._hinted)
        return files

    def _choices(self, parts: Sequence[str]) -> Iterator[Choice]:
        rows = len(self.training[DOMAIN])
        added = rows // ADDED_EVERY if self.stage.added else 0
        distinct = min(len(self._domain_split[0]), rows - added)
        others = f" Another {added:,} rows teach the intended changes outside the domain."
        answers = "the specialist's answers" if self.stage.sizes.samples_domain else "references"
        yield Choice(
            setting="Rows in the mixture",
            value=", ".join(f"{part} {len(self.training[part]):,}" for part in parts),
            reason=f"The domain rows are {distinct:,} prompts with {answers}, in the same varied "
            "contexts as the general ones." + others * bool(added),
        )
        for part in filter(HINTED.__contains__, parts):
            yield mixed_texts.rows_choice(part, of_part(part, self._hinted))

    def _caveats(self) -> Iterator[str]:
        for part in self.stage.sizes.recipe.rows:
            if part == CHARACTER:
                yield from untrained_caveats(self._shares[0][0], self.training.get(part, ()))
            elif part not in self.training:
                yield NOT_TRAINED.get(part) or mixed_texts.too_few(
                    part, of_part(part, self._hinted)
                )
        if self._replaces_domain:
            yield ONLY_THOUGHTS
        tasks = of_part(MIXED, self._hinted) if MIXED in self.training else []
        asked_ids = self.stage.context.domain.asked_ids
        if any(is_asked(one.prompt.row, asked_ids) for one in tasks):
            yield mixed_texts.ALL_ASKED

    def _placed(self, records: Iterator[Record], count: int) -> list[PairedRow]:
        shares = [sources for sources, _ in self._shares]
        # Without thinking rows, these rows must also train the domain in thinking mode.
        if THINKING not in self._answered:
            shares = [replace(sources, is_direct=False) for sources in shares]
        rows = (row for sources in shares for row in domain_part(sources, records, self._template))
        return list(islice(rows, count))

    def _heldout_count(self, part: str) -> int:
        sizes = self.stage.sizes
        if part in HINTED:  # They are scarce, and a request may be in two of them.
            return min(MIN_ROWS, math.ceil(HELDOUT_SHARE / 2 * len(self._answered[part])))
        return sizes.heldout_size * sizes.recipe.rows[part]

    @cached_property
    def _domain_split(self) -> tuple[list[Record], list[Record]]:
        """The domain's rows for training, and those for its validation loss."""
        stage = self.stage
        if not stage.sizes.samples_domain and (validation := validation_rows(stage.context)):
            return stage.domain, validation
        return self._split(stage.domain)

    @property
    def _added_split(self) -> tuple[list[Record], list[Record]]:
        return self._split(self.stage.added)

    def _split(self, records: list[Record]) -> tuple[list[Record], list[Record]]:
        count = min(self._heldout_count(DOMAIN), math.ceil(HELDOUT_SHARE * len(records)))
        return records[:-count] or records, records[-count:]

    @cached_property
    def _answered(self) -> Mixture:
        """The parts that the base model has answered."""
        parts: Mixture = defaultdict(list)
        sizes = self.stage.sizes
        end = 0
        for sources, answers in self._shares:
            end += sources.size
            heldout = min(max(end - (sizes.size - sizes.heldout_size), 0), sources.size)
            for part, rows in base_parts(sources, answers, self._template, heldout).items():
                parts[part] += rows
        contexts = self._shares[0][0].contexts(1)
        for part in sizes.hinted:
            parts[part] = hinted_rows(part, self._hinted, contexts, self._template)
        return {part: rows for part, rows in parts.items() if rows}

    @cached_property
    def _shares(self) -> list[tuple[Sources, BaseAnswers]]:
        stage = self.stage.base_stage()
        pairs = zip(stage.shards, stage.outputs, strict=True)
        return [(shard.arguments.read_sources(), read_answers(output)) for shard, output in pairs]

    @cached_property
    def _hinted(self) -> list[HintedAnswer]:
        return [one for _, answers in self._shares for one in answers.hinted]

    @property
    def _replaces_domain(self) -> bool:
        return THINKING in self.training and not self._shares[0][0].is_direct

    @property
    def _template(self) -> ChatTemplate:
        return load_templates(self.stage.context.machine)[0]


def _request(part: str, row: PairedRow) -> str:
    """Identify a row's request, whatever its context and letter case.

    One that is written for its context, such as a follow-up, is identified together with that.
    """
    if row.student.id == WRITTEN_ID or row.student.id.startswith(RECALL_ID):
        return str(row.student.messages)
    if part == GENERAL:  # A few words may precede its text.
        return row.student.id
    return " ".join(words_of(last_question(row.teacher.messages)))
