"""The stage in which both parents answer a pipeline's mixture, and the files of its parts."""

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from megadistill.compat.format_5_rows import written_rows
from megadistill.config.data import FileSource
from megadistill.data.records import Record
from megadistill.data.sources import source_records
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.parts import Part
from megadistill.launch.workflow.shards import KnownFile, Shard
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.comparison import sample_shard
from megadistill.pipelines.context import Context
from megadistill.pipelines.machine import shard_maker
from megadistill.pipelines.measuring import Prompts, read_responses, sample
from megadistill.pipelines.mixture import prompts
from megadistill.pipelines.mixture.answers import AnswerArguments, answer, read_answers
from megadistill.pipelines.mixture.recipe import ABILITIES, DOMAIN, GENERAL, SAFETY
from megadistill.pipelines.mixture.records import (
    TEACHER_CONTEXT,
    UNKNOWN,
    with_response,
    write_rows,
)
from megadistill.pipelines.mixture.rows import Mixture, assemble
from megadistill.pipelines.mixture.sizes import MixtureSizes, prompt_limit, row_lengths
from megadistill.pipelines.mixture.sources import Sources
from megadistill.pipelines.recover.ability_files import load_templates
from megadistill.planning.estimate import Lengths
from megadistill.prepare.contexts import PairedRow
from megadistill.support.atomic import write_atomic
from megadistill.support.hashing import content_hash

DECISION = "mixture"
NEAR_MISS = Lengths(prompt=8, response=12, longest=18)
"""The modeled lengths of a near miss, without its cached prefix."""
ASKED_PER_ROW = {SAFETY: 2, ABILITIES: 2}
"""The modeled requests for each answer that passes its rule."""
NOT_TRAINED = {
    SAFETY: "Refusals were not trained, because the base model refused none of the harmful "
    "training requests within the length limit.",
    ABILITIES: "None of the base model's answers to the prompts for lost abilities passed their "
    "checks, so the run on fixed answers left these prompts out.",
}


@dataclass(frozen=True)
class MixtureStage:
    """The mixture of a pipeline."""

    context: Context
    specialist: str
    max_steps: int
    """The number of steps that get rows of their own. A longer run repeats them."""
    is_direct: bool = False
    """Whether the domain rows turn thinking off, because another branch teaches their thoughts."""
    generated: KnownFile | None = None
    """General prompts that the base model has written."""

    @cached_property
    def sizes(self) -> MixtureSizes:
        """The planned sizes, until `answers_stage` stores them."""
        stored = self.context.workspace.decision(DECISION, MixtureSizes)
        sizes = stored or MixtureSizes.planned(self.context, self.max_steps)
        if ABILITIES in self._released_files and not sizes.recipe.ability_rows:
            return replace(sizes, recipe=replace(sizes.recipe, ability_rows=1))  # It has refusals.
        return sizes

    @cached_property
    def domain(self) -> list[Record]:
        """A record for each turn of the training rows, in random order."""
        return prompts.domain_turns(self.context)

    def answers_stage(self) -> ShardedStage:
        """Create the stage in which the parents write what the rows lack."""
        workspace = self.context.workspace
        workspace.decided(DECISION, MixtureSizes, lambda: self.sizes)
        name = "direct-mixture" if self.is_direct else "mixture"
        return workspace.stage(name, self._shards, concurrency=self.context.machine.workers)

    def answers_s(self) -> float:
        """Estimate the duration of `answers_stage`."""
        machine, sizes = self.context.machine, self.sizes
        lengths = row_lengths(self.context, sizes.recipe)
        engines = sizes.engines_for(sizes.counts[GENERAL])
        attempts = sizes.size * sizes.recipe.near_miss_attempts
        seconds = machine.generation_s(math.ceil(attempts / engines), NEAR_MISS)
        for part, count in sizes.counts.items():
            if part != DOMAIN:  # The base model's engine caches the contexts.
                uncached = replace(
                    lengths[part], prompt=lengths[part].prompt - lengths[part].prefix
                )
                asked = ASKED_PER_ROW.get(part, 1) * count
                seconds += machine.generation_s(math.ceil(asked / engines), uncached)
            elif self._samples_domain:
                share = math.ceil(count / sizes.engines_for(count))
                seconds += machine.generation_s(share, lengths[part])
        return machine.shards_s(1 + self._samples_domain, 0.0) + seconds

    def files(self) -> dict[str, Path]:
        """Write the rows, once `answers_stage` is done. Return the files of the parts with any."""
        files = {part: self._file(part) for part in self.sizes.counts}
        if self._released_files:
            return {part: file for part, file in self._released_files.items() if part in files}
        if not all(file.exists() for file in files.values()):
            mixture = self._assembled()
            for part, file in files.items():
                write_rows(file, mixture.get(part, ()))
        return {part: file for part, file in files.items() if file.stat().st_size}

    def caveats(self) -> list[str]:
        """Name the planned parts that have no rows."""
        if self._released_files:
            return []
        files = self.files()
        return [NOT_TRAINED[part] for part in self.sizes.counts if part not in files]

    def prompts_file(self, part: str, count: int) -> Path:
        """Write this many general or domain prompts in contexts, for the student to answer."""
        if not (file := self._file(f"{part}-prompts")).exists():
            rows = prompts.paired_rows(self.context, self._answered(), self.domain, self.generated)
            write_rows(file, islice(rows[part], count))
        return file

    def _assembled(self) -> Mixture:
        """Join the engines' shares, each with the domain answers that are known by now."""
        domain = self._answered()
        earlier = prompts.earlier_turns(self.context, domain)
        template = load_templates(self.context.machine)[0]
        shares = self._outputs(answer)
        mixture: Mixture = defaultdict(list)
        for index, (shard, output) in enumerate(shares):
            own = Part(index, len(shares)).of(domain) or domain
            sources = replace(shard.arguments.read_sources(), domain=own, earlier=earlier)
            for part, rows in assemble(sources, read_answers(output), template).items():
                mixture[part] += rows
        return mixture

    def _answered(self) -> list[Record]:
        """Return the domain rows with their references, or with the specialist's answers."""
        if self._released_files and self._samples_domain:
            path = str(self._released_files[DOMAIN])
            return list(source_records(FileSource(path=path, ignore=(TEACHER_CONTEXT["name"],))))
        if not (shards := [shard for shard, _ in self._outputs(sample)]):
            return self._used_domain
        responses = read_responses(self.answers_stage().upstream(shards))[DOMAIN]
        template = load_templates(self.context.machine)[0]
        pairs = zip(self._used_domain, responses, strict=True)
        return [with_response(record, response, template) for record, response in pairs]

    def _outputs(self, function: Callable[..., None]) -> list[tuple[Shard[Any], Path]]:
        stage = self.answers_stage()
        pairs = zip(stage.shards, stage.outputs, strict=True)
        return [(shard, output) for shard, output in pairs if shard.function is function]

    @cached_property
    def _shards(self) -> list[Shard[Any]]:
        if self._released_files:
            return []
        sizes = self.sizes
        engines = sizes.engines_for(sizes.counts[GENERAL])
        shards = [self._base_shard(Part(index, engines)) for index in range(engines)]
        if self._samples_domain:
            engines = sizes.engines_for(len(self._used_domain))
            shards += [self._specialist_shard(Part(index, engines)) for index in range(engines)]
        return shards

    def _base_shard(self, part: Part) -> Shard[Any]:
        machine = self.context.machine
        if not (file := self._file(f"sources-{part.index}").with_suffix(".json")).exists():
            write_atomic(file, TypeAdapter(Sources).dump_json(self._sources.share(part)).decode())
        model = ModelArgument.of("base", machine.served(machine.config.base, self._context_length))
        arguments = AnswerArguments(
            model=model, date=machine.config.date, gpu=machine.on_gpu, sources=KnownFile.of(file)
        )
        return shard_maker(machine)("sample base", answer, arguments, model.gpus)

    def _specialist_shard(self, part: Part) -> Shard[Any]:
        machine = self.context.machine
        records = part.of(self._used_domain)
        if not (file := self._file(f"domain-questions-{part.index}")).exists():
            write_rows(file, (PairedRow(replace(one, answer=None), one) for one in records))
        max_tokens = self.sizes.recipe.domain_tokens
        asked = Prompts(file=KnownFile.of(file), count=len(records), max_tokens=max_tokens)
        served = machine.served(self.specialist, self._context_length)
        return sample_shard(machine, "specialist", served, {DOMAIN: asked})

    @cached_property
    def _sources(self) -> Sources:
        """The base model's prompts. Only a follow-up shows it a domain answer. If that is not known
        yet, its text is a little off the subject, but it later scores that text after the real one.
        """
        context, sizes = self.context, self.sizes
        return Sources(
            recipe=sizes.recipe,
            size=sizes.size,
            earlier=prompts.earlier_turns(context, self._used_domain),
            general=prompts.general_prompts(context, self.generated)[: sizes.counts[GENERAL]],
            safety=prompts.safety_items(context, sizes.counts.get(SAFETY, 0)),
            abilities=prompts.lost_ability_items(context),
            ignored=prompts.ignored_parts(context),
            is_direct=self.is_direct,
            seed=prompts.seed_of(context),
        )

    @property
    def _context_length(self) -> int:
        lengths = row_lengths(self.context, self.sizes.recipe).values()
        return prompt_limit(self.context) + int(max(one.longest for one in lengths)) + 1

    @property
    def _used_domain(self) -> list[Record]:
        if not self._samples_domain:
            return [record for record in self.domain if record.answer is not None]
        records = self.domain[: self.sizes.counts[DOMAIN]]
        return [replace(one, answer=UNKNOWN) if one.answer is None else one for one in records]

    @property
    def _samples_domain(self) -> bool:
        """Whether many references are missing, or they lack the specialist's thoughts."""
        domain = self.context.domain
        is_unanswered = 4 * domain.num_unanswered > domain.train.count
        return is_unanswered or self.context.lengths.response_mean > 0

    @cached_property
    def _released_files(self) -> dict[str, Path]:
        return written_rows(self.context.workspace.data, is_direct=self.is_direct)

    def _file(self, name: str) -> Path:
        abilities = [file.name for file in self.context.abilities.files]
        generated = self.generated.content if self.generated else None
        inputs = [asdict(self.sizes), abilities, self._samples_domain, generated, self.is_direct]
        return self.context.workspace.data / f"mixture-{name}-{content_hash(inputs)[:8]}.jsonl"
