"""Reads and writes the prompts of a mixture."""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from megadistill.config.data import DataConfig, FileSource, PackagedSource
from megadistill.config.intent import DEFAULT_INTENT
from megadistill.config.recipe_stages import MixtureConfig
from megadistill.data.abridging import abridged_records
from megadistill.data.examples import RecordExamples, Settings, read_examples
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.tokens.template import ChatTemplate, template_of
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.protocol import Item
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.choosing import excluded_texts
from megadistill.prepare.general_prompts import WantedPrompts
from megadistill.recipes.fit.calibration import MAX_RECORDS, general_records, sample_records
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.domain_sources import with_fields
from megadistill.recipes.pipeline.mixture.composition import (
    DOMAIN_ROWS,
    SAFETY_ABILITIES,
    Composition,
)
from megadistill.recipes.pipeline.mixture.records import as_earlier_turn
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.prompts.abilities.rules import ability_items
from megadistill.recipes.prompts.contexts import GIVEN_SHARE, Contexts
from megadistill.recipes.prompts.contexts.added_requests import (
    ADDED_EVERY,
    added_requests,
    adds_requests,
)
from megadistill.recipes.prompts.contexts.modes import mode_variables
from megadistill.recipes.prompts.contexts.near_misses import MAX_PROMPTS
from megadistill.recipes.prompts.contexts.scopes import DEFAULT_SCOPE, SAMPLE, Scope

EARLIER_TOKENS = 384
WRITTEN_TOKENS = 96
"""The length limits of a domain answer in an earlier turn, and of a prompt that a model writes."""
ASKED_PER_ROW = 3
"""The requests for each row of the abilities, since only right answers are kept."""
ABILITY_WEIGHTS = {"tool_calls": 3, "language": 3, "thinking": 3, "long_context": 0.5}
"""The abilities that get more or fewer requests than the others."""
CONTEXT_SHARE = 0.75
"""The length of a long context as a fraction of the limit, since tokenizers differ."""


@dataclass(frozen=True)
class Prompts:
    """The prompts that follow from the settings. Every process draws the same ones."""

    config: MixtureConfig
    split: Domain

    @cached_property
    def templates(self) -> list[ChatTemplate]:
        """The chat templates of the student and of the base model."""
        models = (self.config.specialist or self.config.base, self.config.base)
        return [template_of(load_tokenizer(model.path)) for model in models]

    @cached_property
    def scope(self) -> Scope:
        """The scope. Raises `ValueError` if the rows do not allow it."""
        config = self.config
        if config.intent == DEFAULT_INTENT:
            return DEFAULT_SCOPE
        has_specialist = config.specialist is not None
        return Scope.of(
            config.intent, self._sample(SAMPLE), self.templates, has_specialist=has_specialist
        )

    @cached_property
    def domain(self) -> list[Record]:
        """The turns of a random sample of the training rows, with enough for every context."""
        config = self.config
        count = max(DOMAIN_ROWS * (config.domain_contexts or config.contexts), MAX_RECORDS)
        turns = [
            turn
            for record in self._sample(count)
            for turn in (*map(record.at_turn, trainable_turns(record.messages)), record)
        ]
        random.Random(config.seed).shuffle(turns)
        if not (kept := self._within_limit(turns)):
            raise ValueError(
                f"max_prompt_tokens: found {config.max_prompt_tokens}, but every training prompt "
                f"is longer, and the longest has {self.split.prompt_tokens.longest:,} tokens."
            )
        return kept

    @cached_property
    def general(self) -> list[Record]:
        """The packaged prompts together with the user's."""
        own = self.config.general and with_fields(self.config.general, "general", answers=False)
        records = general_records(own, self.config.seed)
        return self._within_limit([replace(one, answer=None, answer_fields={}) for one in records])

    @cached_property
    def added(self) -> list[Record]:
        """The requests outside the domain that the specialist teaches, as the user intends."""
        config = self.config
        if config.specialist is None or not adds_requests(config):
            return []
        answered = [record for record in self.domain if record.answer is not None]
        contexts = Contexts(
            domain=self._as_earlier(answered) or self.domain,
            ignored=self._ignored,
            scope=self.scope,
            seed=config.seed,
        )
        composition = Composition.of(config)
        return added_requests(
            contexts,
            self.general,
            DOMAIN_ROWS * config.contexts // ADDED_EVERY,
            has_lookalikes=bool(composition.character_rows and composition.safety_rows),
        )

    def sources(self, domain: Sequence[Record]) -> Sources:
        """Collect what the base model is asked, given the domain rows with their answers."""
        config = self.config
        composition = Composition.of(config)
        counts = {part: config.contexts * rows for part, rows in composition.base_rows.items()}
        general, safety, abilities = counts.values()
        safety_names = [name for name in SAFETY_ABILITIES if name not in config.changed_abilities]
        names = [name for name in config.abilities if name not in SAFETY_ABILITIES]
        return Sources(
            composition=composition,
            size=config.contexts,
            earlier=self._as_earlier(domain),
            general=self.general[:general],
            wanted_prompts=self._wanted(math.ceil(GIVEN_SHARE * general) - len(self.general)),
            safety=self._requests(safety_names, safety),
            abilities=self._requests(names, ASKED_PER_ROW * abilities),
            ignored=self._ignored,
            scope=self.scope,
            seed=config.seed,
        )

    @property
    def _ignored(self) -> list[str]:
        return sorted({part for one in self.templates for part in one.ignored})

    def _sample(self, count: int) -> list[Record]:
        source = FileSource(path=str(self.split.train.path), ignore=(PASSAGE,))
        source = rules_as_begun(source, self.config.root)
        return sample_records(source, "domain", self.config.seed, count)

    def _as_earlier(self, records: Sequence[Record]) -> list[Record]:
        limit = min(EARLIER_TOKENS, self.config.base.max_model_len // 8)
        abridged = abridged_records(records[:MAX_PROMPTS])
        return [as_earlier_turn(record, limit, self.templates[0]) for record in abridged]

    def _wanted(self, count: int) -> WantedPrompts | None:
        """Ask for general prompts that overlap none of the test's, so that no row repeats one."""
        if count <= 0:
            return None
        return WantedPrompts(
            count=count,
            max_tokens=min(WRITTEN_TOKENS, self.config.base.max_model_len // 8),
            excluded=list(excluded_texts([PackagedSource(name="general")])),
        )

    def _requests(self, names: Sequence[str], count: int) -> list[Item]:
        """Write about `count` requests for these abilities, which both models can read in full."""
        config = self.config
        rng = random.Random(config.seed)
        weights = {name: ABILITY_WEIGHTS.get(name, 1) for name in names if count}
        limit = round(CONTEXT_SHARE * config.max_prompt_tokens)
        items = []
        for name, weight in weights.items():
            share = math.ceil(count * weight / sum(weights.values()))
            for item in ability_items(name, share, seed=config.seed, context_tokens=limit):
                # Some templates think only when asked to, and others by default. Cover both modes.
                thinks = ABILITIES[name].needs_thinking
                is_set = thinks or (config.base.thinking is None and rng.getrandbits(1))
                variables = mode_variables(thinks=thinks) if is_set else {}
                items.append(replace(item, template_kwargs=variables))
        records = [Record(id=one.id, prompt=one.messages, **one.chat_inputs) for one in items]
        outcomes = zip(*(self._read(records, one) for one in self.templates), strict=True)
        kept = [
            item
            for item, pair in zip(items, outcomes, strict=True)
            if all(one.examples and not (one.ignored or one.is_shortened) for one in pair)
        ]
        rng.shuffle(kept)
        return kept

    def _within_limit(self, records: Sequence[Record]) -> list[Record]:
        """Drop the oldest turns of long chats. A run would do that only for the student."""
        limit = self.config.max_prompt_tokens
        long = {n: one for n, one in enumerate(records) if len(str(one.messages).encode()) > limit}
        outcomes = self._read([*long.values()], self.templates[0])
        kept = {
            number: [example.record for example in outcome.examples]
            for number, outcome in zip(long, outcomes, strict=True)
        }
        return [one for number, record in enumerate(records) for one in kept.get(number, [record])]

    def _read(self, records: Sequence[Record], template: ChatTemplate) -> list[RecordExamples]:
        config = self.config
        data = DataConfig(
            pools={},
            max_prompt_tokens=config.max_prompt_tokens,
            enable_thinking=config.base.thinking,
            date=config.date,
        )
        settings = Settings(data=data, turns="last", needs_answers=False, max_answered=None)
        return list(read_examples(records, template, settings))
