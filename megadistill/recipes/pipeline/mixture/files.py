"""Joins the engines' answers into the files that a run reads, one context after another."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import batched, chain, cycle, islice, zip_longest

from megadistill.config.recipe_stages import MixtureConfig
from megadistill.data.records import Record
from megadistill.data.tokens.template import ChatTemplate
from megadistill.evaluate.abilities import ABILITIES as KNOWN_ABILITIES
from megadistill.recipes.pipeline.mixture.answers import Share
from megadistill.recipes.pipeline.mixture.character import untrained_caveats
from megadistill.recipes.pipeline.mixture.composition import (
    ABILITIES,
    CHARACTER,
    DOMAIN,
    DOMAIN_ROWS,
    GENERAL,
    HINTED_ROWS,
    MIXED,
    SAFETY,
    THINKING,
)
from megadistill.recipes.pipeline.mixture.hinted import texts
from megadistill.recipes.pipeline.mixture.hinted.asking import HintedAnswer
from megadistill.recipes.pipeline.mixture.hinted.hints import is_asked
from megadistill.recipes.pipeline.mixture.hinted.rows import (
    REJECTED,
    hinted_rows,
    of_part,
    write_rejected,
)
from megadistill.recipes.pipeline.mixture.records import write_rows
from megadistill.recipes.pipeline.mixture.rows import Parts, base_parts
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.pipeline.scores.findings import Choice
from megadistill.recipes.prompts.contexts import PairedRow
from megadistill.recipes.prompts.contexts.added_requests import with_added

NOT_TRAINED = {
    SAFETY: "Refusals were not trained, because no harmful request fits in the length limit.",
    ABILITIES: "None of the base model's answers to the prompts for abilities passed their checks, "
    "so these prompts were left out.",
}
ONLY_THOUGHTS = (
    "The chat template cannot turn thinking off, so the thinking rows replace the domain rows. If "
    "the model loses too much of the domain, add domain_thinking=false and choose another --output."
)


@dataclass(frozen=True)
class MixtureFiles:
    """A mixture whose stages are done."""

    config: MixtureConfig
    shares: Sequence[Share]
    domain: Sequence[Record]
    added: Sequence[Record]
    """The domain rows, and the other requests that the specialist teaches, with their answers."""
    template: ChatTemplate

    def write(self) -> dict[str, int]:
        """Write the files, and return the number of rows in each. Raises `ValueError`."""
        parts = self._parts
        counts = self._sources.composition.base_rows
        groups = (batched(parts[part], n, strict=False) for part, n in counts.items() if n)
        general = chain.from_iterable(zip_longest(*groups, fillvalue=()))
        files = {DOMAIN: list(self._domain_rows()), GENERAL: list(chain.from_iterable(general))}
        if self._hinted:
            write_rejected(self.config.root / REJECTED, self._hinted)
        if self.config.mixed_apart:
            if not parts[MIXED]:
                raise ValueError(texts.too_few(MIXED, of_part(MIXED, self._hinted)))
            files[MIXED] = parts[MIXED]
        for name, rows in files.items():
            write_rows(self.config.root / f"{name}.jsonl", rows)
        return {name: len(rows) for name, rows in files.items()}

    @property
    def abilities(self) -> list[str]:
        """The abilities that have rows."""
        groups = {item.id: item.group for one, _ in self.shares for item in one.abilities}
        names = {groups[row.student.id] for row in self._parts[ABILITIES]}
        names |= {item.group for one, _ in self.shares for item in one.safety}
        return [name for name in KNOWN_ABILITIES if name in names]

    def choices(self) -> Iterator[Choice]:
        """Describe the rows for abilities, and those of the hinted teacher."""
        if self._parts[ABILITIES]:
            yield Choice(
                setting="Prompts for abilities",
                value=", ".join(KNOWN_ABILITIES[name].title for name in self.abilities),
                reason="They come from model-written templates, which the probes do not use.",
            )
        for part in filter(self._parts.get, HINTED_ROWS):
            yield texts.rows_choice(part, of_part(part, self._hinted))

    def caveats(self, asked_ids: frozenset[str]) -> Iterator[str]:
        """Name what could not be taught. The test asks about the facts of `asked_ids`."""
        sources, parts = self._sources, self._parts
        for part, text in NOT_TRAINED.items():
            if sources.composition.base_rows[part] and not parts[part]:
                yield text
        yield from sources.scope.warnings
        if sources.composition.character_rows:
            yield from untrained_caveats(sources, parts[CHARACTER])
        hints = sources.hints
        for part, count in {MIXED: hints.tasks, THINKING: hints.thoughts}.items() if hints else ():
            if count and not parts[part]:
                yield texts.too_few(part, of_part(part, self._hinted))
        if self._has_only_thoughts:
            yield ONLY_THOUGHTS
        tasks = of_part(MIXED, self._hinted) if parts[MIXED] else []
        if any(is_asked(one.prompt.row, asked_ids) for one in tasks):
            yield texts.ALL_ASKED

    def _domain_rows(self) -> Iterator[PairedRow]:
        """Fill each context with the other rows whose answers are targets, and then domain rows."""
        config, parts = self.config, self._parts
        counts = HINTED_ROWS | {CHARACTER: self._sources.composition.character_rows}
        counts[MIXED] *= not config.mixed_apart
        others = [(cycle(parts[part]), count) for part, count in counts.items() if parts[part]]
        count = DOMAIN_ROWS - sum(count for _, count in others)
        rows = cycle(parts[THINKING]) if self._has_only_thoughts else self._placed(count)
        for _ in range(config.domain_contexts or config.contexts):
            for source, number in ((rows, count), *others):
                yield from islice(source, number)

    def _placed(self, count: int) -> Iterator[PairedRow]:
        """Pass through the contexts without end, with new domain rows for as long as they last."""
        records = with_added(cycle(self.domain), cycle(self.added))
        # Without thinking rows, a specialist's rows must also train the domain in thinking mode.
        may_be_direct = self.config.specialist is None or bool(self._parts[THINKING])
        for sources, _ in cycle(self.shares):
            composition = replace(sources.composition, domain_rows=count)
            is_direct = sources.is_direct and may_be_direct
            share = replace(sources, composition=composition, is_direct=is_direct)
            yield from share.domain_rows(records)

    @cached_property
    def _parts(self) -> Parts:
        """The parts that the base model has answered."""
        parts: Parts = defaultdict(list)
        for sources, answers in self.shares:
            for part, rows in base_parts(sources, answers, self.template).items():
                parts[part] += rows
        for part in HINTED_ROWS:
            parts[part] = hinted_rows(part, self._hinted, self._sources.contexts(1), self.template)
        return parts

    @cached_property
    def _hinted(self) -> list[HintedAnswer]:
        return [one for _, answers in self.shares for one in answers.hinted]

    @property
    def _sources(self) -> Sources:
        return self.shares[0][0]

    @property
    def _has_only_thoughts(self) -> bool:
        """Whether the domain rows would teach the opposite of the thinking rows."""
        return bool(self._parts[THINKING]) and not self._sources.is_direct
