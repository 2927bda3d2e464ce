"""The prompts from which a mixture is made."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import Self

from megadistill.data.records import Record
from megadistill.evaluate.protocol import Item
from megadistill.inference.parts import Part
from megadistill.prepare.general_prompts import WantedPrompts
from megadistill.prepare.refine.reasoning import has_reasoning
from megadistill.recipes.pipeline.mixture.composition import Composition
from megadistill.recipes.pipeline.mixture.hinted.asking import Hints
from megadistill.recipes.prompts.abilities.rules import is_harmful
from megadistill.recipes.prompts.contexts import Contexts, PairedRow
from megadistill.recipes.prompts.contexts.modes import in_mode
from megadistill.recipes.prompts.contexts.scopes import DEFAULT_SCOPE, Scope


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """The inputs of a mixture, each in random order. A part that runs out of them repeats them."""

    composition: Composition
    size: int
    """The mixture has this many times the composition's rows."""
    earlier: Sequence[Record]
    """Domain rows as they appear in earlier turns: short, and without thoughts."""
    general: Sequence[Record]
    wanted_prompts: WantedPrompts | None = None
    """The further general prompts that the base model is to write."""
    safety: Sequence[Item] = ()
    """Harmful requests and their harmless lookalikes."""
    abilities: Sequence[Item] = ()
    """Requests with the rules that the base model's answers must pass."""
    hints: Hints | None = None
    ignored: Sequence[str] = ()
    """The parts of a conversation that a chat template leaves out."""
    is_direct: bool = False
    """Whether domain rows without a thought turn thinking off, so as not to teach skipping it."""
    scope: Scope = DEFAULT_SCOPE
    seed: int = 0

    def share(self, part: Part) -> Self:
        """Return one engine's share, which is a smaller mixture with other prompts and contexts."""
        wanted = self.wanted_prompts
        return replace(
            self,
            size=len(part.of(range(self.size))),
            general=part.of(self.general) or self.general,
            wanted_prompts=wanted and replace(wanted, count=len(part.of(range(wanted.count)))),
            safety=part.of(self.safety),
            abilities=part.of(self.abilities),
            hints=self.hints.share(part) if self.hints else None,
            seed=self.seed + 1000 * part.index,
        )

    @property
    def for_safety(self) -> Self:
        """The sources of the safety rows, which leave a character's prompt to its own part."""
        if not self.composition.character_rows:
            return self
        return replace(self, scope=replace(self.scope, personas=()))

    def contexts(self, rows: int, near_misses: Sequence[str] = ()) -> Contexts:
        """Return the contexts of a part with this many rows in the composition."""
        return Contexts(
            domain=self.earlier,
            ignored=self.ignored,
            near_misses=near_misses,
            restyles_domain=False,
            rows_per_context=rows,
            scope=self.scope,
            seed=self.seed,
        )

    def domain_rows(self, records: Iterator[Record]) -> Iterator[PairedRow]:
        """Yield the next records in their contexts."""
        count = self.composition.domain_rows
        for row in islice(self.contexts(count).domain_rows(records), self.size * count):
            is_direct = self.is_direct and not has_reasoning(row.student)
            yield _in_mode(row, thinks=False) if is_direct else row

    def general_rows(
        self, near_misses: Sequence[str], written: Sequence[str] = ()
    ) -> Iterator[PairedRow]:
        """Yield the general requests in their contexts, given those that the base model wrote."""
        count = self.composition.general_rows
        prompts = list(self.general)
        rng = random.Random(f"written/{self.seed}")
        for number, text in enumerate(written):
            record = Record(id=f"written-{self.seed}-{number}", prompt=text)
            prompts.insert(rng.randint(0, len(prompts)), record)
        rows = self.contexts(count, near_misses).general_rows(cycle(prompts))
        for number, row in enumerate(islice(rows, self.size * count)):
            # Use both modes, or the student would tell the teachers apart by `enable_thinking`.
            thinks = number % 2 == 0 and not self.scope.stops_thinking
            yield _in_mode(row, thinks=thinks) if self.is_direct else row

    def as_asked(self, items: Sequence[Item]) -> list[Item]:
        """Give these requests the prompts with which the base model answers them."""
        asked = []
        for item in items:
            record = Record(id=item.id, prompt=item.messages, **item.chat_inputs)
            record = self._for_base(self.scope.on_either_side(record), item)
            asked.append(
                replace(item, messages=record.messages, template_kwargs=record.template_kwargs)
            )
        return asked

    def item_rows(self, records: Sequence[Record], count: int, *, is_seen: bool) -> list[PairedRow]:
        """Put the answered items of a part with `count` rows in their contexts."""
        items = {item.id: item for item in (*self.safety, *self.abilities)}
        rows = self.contexts(count).answered_rows(cycle(records), is_seen=is_seen)
        return [
            replace(row, teacher=self._for_base(row.teacher, items[row.student.id]))
            for row in islice(rows, self.size * count)
        ]

    def _for_base(self, record: Record, item: Item) -> Record:
        """Show the persona, except before a harmful request, with which a character may comply."""
        if is_harmful(item):
            return self.scope.in_mode(replace(record, prompt=item.messages))
        return self.scope.for_base(record)


def _in_mode(row: PairedRow, *, thinks: bool) -> PairedRow:
    return PairedRow(in_mode(row.student, thinks=thinks), in_mode(row.teacher, thinks=thinks))
