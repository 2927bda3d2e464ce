"""The stages in which the parents answer a pipeline's mixture."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.data.records import Record
from megadistill.inference.parts import Part
from megadistill.launch.workflow.shards import KnownFile, Shard
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.prepare.general_prompts import CANDIDATES_PER_PROMPT
from megadistill.recipes.pipeline.hardware.machine import machine_for, shard_maker
from megadistill.recipes.pipeline.mixture import prompts
from megadistill.recipes.pipeline.mixture.ability_files import load_templates
from megadistill.recipes.pipeline.mixture.answers import AnswerArguments, answer
from megadistill.recipes.pipeline.mixture.composition import (
    ABILITIES,
    CHARACTER,
    DOMAIN,
    GENERAL,
    MIXED,
    SAFETY,
)
from megadistill.recipes.pipeline.mixture.hinted.amounts import HintedAmounts
from megadistill.recipes.pipeline.mixture.hinted.asking import (
    REWRITE_SHARE,
    Hints,
    accepted_rewrites,
)
from megadistill.recipes.pipeline.mixture.hinted.hints import choose_hints
from megadistill.recipes.pipeline.mixture.records import with_response, write_rows
from megadistill.recipes.pipeline.mixture.scoping import scope_of
from megadistill.recipes.pipeline.mixture.sizes import MixtureSizes, row_lengths
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages import measuring
from megadistill.recipes.pipeline.stages.measuring import Prompts, SampledResponse
from megadistill.recipes.pipeline.stages.prompt_parts import divided
from megadistill.recipes.prompts.contexts import Contexts, PairedRow
from megadistill.recipes.prompts.contexts.added_requests import (
    ADDED_EVERY,
    added_requests,
    adds_requests,
)
from megadistill.recipes.prompts.contexts.modes import has_thinking_switch
from megadistill.trainer.planning.lengths import Lengths

NEAR_MISS = Lengths(prompt=8, response=12, longest=18)
"""The modeled lengths of a near miss, without its cached prefix."""
WRITTEN_SHARE = 0.4
"""The modeled length of a general prompt that the base model writes, relative to its limit."""
ASKED_PER_ROW = {GENERAL: 1, SAFETY: 1, ABILITIES: 2, CHARACTER: 1}
"""The modeled requests for each of the base model's answers that is kept."""


@dataclass(frozen=True, slots=True)
class RewriteLimit:
    """The length limit of a rewritten question. Other hardware would choose another."""

    tokens: int


@dataclass(frozen=True)
class MixtureStage:
    """The sampling of a mixture. Each of its stages can be created once those above it are done."""

    context: Context
    sizes: MixtureSizes

    def specialist_stage(self) -> ShardedStage:
        """Create the stage in which the specialist answers, if `asks_specialist`."""
        config = self.context.workspace.config
        assert isinstance(config, RecoverConfig)
        limit = self.sizes.recipe.domain_tokens
        records = self._questions + self._added_requests
        return self._greedy_stage("domain-answers", config.specialist, records, limit)

    def rewriter_stage(self) -> ShardedStage:
        """Create the stage in which the `rewriter` turns questions into tasks."""
        assert self.rewriter is not None
        hints = self.hints
        requests = [request for _, request in hints.rewrite_requests(self._seed)]
        wanted = RewriteLimit(hints.answer_tokens + hints.thought_tokens)
        name = self.file("rewrite-limit").stem
        limit = self.context.workspace.decided(name, RewriteLimit, lambda: wanted).tokens
        return self._greedy_stage("mixed-rewrites", self.rewriter, requests, limit)

    def base_stage(self) -> ShardedStage:
        """Create the stage in which the base model writes everything else."""
        shards = self._base_shards
        return self.context.workspace.stage("mixture", shards, concurrency=self._workers)

    def specialist_s(self) -> float:
        """Estimate the duration of `specialist_stage`, or return 0 if it is not needed."""
        count = self.sizes.counts[DOMAIN] * self.sizes.samples_domain
        return self._greedy_s(count + self._added_count, DOMAIN)

    def rewriter_s(self) -> float:
        """Do the same for `rewriter_stage`."""
        count = round(REWRITE_SHARE * self.sizes.hinted[MIXED]) if self.rewriter else 0
        return self._greedy_s(count, MIXED)

    def base_s(self) -> float:
        """Estimate the duration of `base_stage`."""
        machine, sizes = self.context.machine, self.sizes
        lengths = row_lengths(self.context, sizes.recipe)
        asked = {part: n * sizes.counts.get(part, 0) for part, n in ASKED_PER_ROW.items()}
        limit = prompts.written_limit(self.context)
        written = replace(NEAR_MISS, response=WRITTEN_SHARE * limit, longest=limit)
        work = [
            (sizes.size * sizes.recipe.near_miss_attempts, NEAR_MISS),
            (round(CANDIDATES_PER_PROMPT * sizes.written_prompts), written),
        ]
        for part, count in (asked | sizes.hinted).items():
            one = lengths[part]  # The engine caches the contexts.
            work.append((count, replace(one, prompt=one.prompt - one.prefix)))
        engines = sizes.base_engines
        work_s = sum(machine.generation_s(math.ceil(count / engines), one) for count, one in work)
        return machine.shards_s(engines, work_s)

    @property
    def asks_specialist(self) -> bool:
        return self.sizes.samples_domain or bool(self._added_requests)

    @property
    def rewriter(self) -> str | None:
        """The model that rewrites questions for mixed use, unless the base model does."""
        config = self.context.workspace.config
        shared = config.rewriter if isinstance(config, SpecializeConfig) else None
        path = HintedAmounts(self.context).config.rewriter or shared
        return path if MIXED in self.sizes.hinted and path != config.base else None

    @cached_property
    def domain(self) -> list[Record]:
        """The domain rows, with their references or with the specialist's answers."""
        if not self.sizes.samples_domain:
            return [record for record in self._turns if record.answer is not None]
        return self._sampled[: len(self._questions)]

    @property
    def added(self) -> list[Record]:
        """The requests outside the domain that the specialist teaches, with its answers."""
        return self._sampled[len(self._questions) :] if self._added_requests else []

    @cached_property
    def hints(self) -> Hints:
        """The rows of the hinted parts. Without references, they have the specialist's answers."""
        records = self._turns
        if not self.context.domain.has_answers:
            pairs = zip(self.domain, _responses(self.specialist_stage()), strict=False)
            records = [record for record, response in pairs if response.ended]
        return choose_hints(self.context, records, self.sizes.hinted)

    def file(self, name: str, suffix: str = ".jsonl") -> Path:
        """Return the path of one of this mixture's files."""
        return self.context.workspace.data / f"mixture-{name}-{self.sizes.key}{suffix}"

    @cached_property
    def _base_shards(self) -> list[Shard[Any]]:
        machine, engines = self.context.machine, self.sizes.base_engines
        model = machine.model_argument("base", machine.config.base, self.sizes.context_length)
        shards = []
        for index in range(engines):
            if not (file := self.file(f"sources-{index}", ".json")).exists():
                sources = self._sources.share(Part(index, engines))
                write_atomic(file, TypeAdapter(Sources).dump_json(sources).decode())
            arguments = AnswerArguments(
                model=model,
                date=machine.config.date,
                gpu=machine.on_gpu,
                sources=KnownFile.of(file),
            )
            shards.append(shard_maker(machine)("sample base", answer, arguments, model.gpus))
        return shards

    @cached_property
    def _sources(self) -> Sources:
        context, sizes = self.context, self.sizes
        hints = self.hints if sizes.hinted else None
        if hints and self.rewriter:
            requests = hints.rewrite_requests(self._seed)
            rewritten = accepted_rewrites(requests, _responses(self.rewriter_stage()))
            hints = replace(hints, rewritten=rewritten)
        template = load_templates(context.machine)[0]
        composition = sizes.recipe
        # References without thoughts are trained with thinking off.
        may_switch = (
            composition.learns_references and context.workspace.config.enable_thinking is None
        )
        is_direct = composition.thinking_rows > 0 or (
            may_switch and context.lengths.usual_thought > 0
        )
        return Sources(
            recipe=composition,
            size=sizes.size,
            earlier=prompts.earlier_turns(context, self.domain),
            general=prompts.general_prompts(context)[: sizes.counts[GENERAL]],
            wanted_prompts=prompts.wanted_prompts(context, sizes.written_prompts),
            safety=prompts.safety_items(context, sizes.counts.get(SAFETY, 0)),
            abilities=prompts.lost_ability_items(
                context, ASKED_PER_ROW[ABILITIES] * sizes.counts.get(ABILITIES, 0)
            ),
            hints=hints,
            ignored=prompts.ignored_parts(context),
            is_direct=is_direct and has_thinking_switch(template),
            scope=scope_of(context),
            seed=self._seed,
        )

    def _greedy_stage(
        self, name: str, path: str, records: Sequence[Record], max_tokens: int
    ) -> ShardedStage:
        machine = machine_for(self.context.machine, path)
        if not (file := self.file(f"{name}-prompts")).exists():
            write_rows(file, (PairedRow(replace(one, answer=None), one) for one in records))
        model = machine.model_argument("writer", path, self.sizes.context_length)
        asked = Prompts(file=KnownFile.of(file), count=len(records), max_tokens=max_tokens)
        arguments = measuring.LengthProbeArguments(
            model=model,
            date=machine.config.date,
            gpu=machine.on_gpu,
            prompts={name: asked},
            whole=(name,),
        )
        shard = shard_maker(machine)(name, measuring.probe, arguments, model.gpus)
        shards = divided([shard], self.sizes.engines_for(len(records))) if records else []
        return self.context.workspace.stage(name, shards, concurrency=machine.workers)

    def _greedy_s(self, count: int, part: str) -> float:
        if not count:
            return 0.0
        machine, engines = self.context.machine, self.sizes.engines_for(count)
        lengths = row_lengths(self.context, self.sizes.recipe)[part]
        return machine.shards_s(engines, machine.generation_s(math.ceil(count / engines), lengths))

    @cached_property
    def _turns(self) -> list[Record]:
        return prompts.domain_turns(self.context, self.sizes.domain_draws)

    @property
    def _questions(self) -> list[Record]:
        return self._turns[: self.sizes.counts[DOMAIN]] if self.sizes.samples_domain else []

    @property
    def _added_count(self) -> int:
        config = self.context.workspace.config
        is_wanted = isinstance(config, RecoverConfig) and adds_requests(config)
        return self.sizes.counts[DOMAIN] // ADDED_EVERY if is_wanted else 0

    @cached_property
    def _added_requests(self) -> list[Record]:
        if not self._added_count:
            return []
        context = self.context
        answered = [record for record in self._turns if record.answer is not None]
        contexts = Contexts(
            domain=prompts.earlier_turns(context, answered) or self._turns,
            ignored=prompts.ignored_parts(context),
            scope=scope_of(context),
            seed=self._seed,
        )
        refuses = self.sizes.recipe.rows.keys() >= {CHARACTER, SAFETY}
        general = prompts.general_prompts(context)
        return added_requests(contexts, general, self._added_count, has_lookalikes=refuses)

    @cached_property
    def _sampled(self) -> list[Record]:
        template = load_templates(self.context.machine)[0]
        records = self._questions + self._added_requests
        pairs = zip(records, _responses(self.specialist_stage()), strict=True)
        return [with_response(record, response, template) for record, response in pairs]

    @property
    def _workers(self) -> int:
        return self.context.machine.workers

    @property
    def _seed(self) -> int:
        return self.context.workspace.config.seed


def _responses(stage: ShardedStage) -> Sequence[SampledResponse]:
    return measuring.read_responses(stage.upstream(stage.shards)).get(stage.name, ())
