"""Runs `data mixture`, whose stages each start one model.

lengths      the specialist answers a few rows, which shows whether it reasons
specialist   it answers the domain's prompts, if their references will not do
rewrites     another model turns questions into tasks, if there is one
base         the base model writes and answers all other requests
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.config.data import PoolConfig
from megadistill.config.recipe_stages import MixtureConfig
from megadistill.data.records import Record
from megadistill.data.sources import pool_fingerprints
from megadistill.data.tokens.thoughts import may_think
from megadistill.evaluate.respondent import Respondent, open_respondent
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.parts import Part
from megadistill.inference.staging import ShardMaker, begin, uses_gpu
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.shards import Runtime, ShardArguments, Upstream, shard_function
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.mixture.answers import Share, ask_base
from megadistill.recipes.pipeline.mixture.composition import DOMAIN_ROWS
from megadistill.recipes.pipeline.mixture.files import MixtureFiles
from megadistill.recipes.pipeline.mixture.hinted.asking import Hints, accepted_rewrites
from megadistill.recipes.pipeline.mixture.hinted.hints import choose_hints
from megadistill.recipes.pipeline.mixture.prompts import Prompts
from megadistill.recipes.pipeline.mixture.records import with_response
from megadistill.recipes.pipeline.mixture.responses import SampledResponse, greedy_responses
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.pipeline.mixture.specialist import Sample
from megadistill.recipes.pipeline.mixture.split import stored_split
from megadistill.recipes.pipeline.mixture.summary import write_summary
from megadistill.recipes.prompts.contexts.modes import has_thinking_switch

RESULT = "result.json"
RESOURCES = {"name", "runs_dir", "device", "cluster", "shards"}
"""The settings that do not change what is sampled."""
_MODELS = {
    "lengths": "specialist",
    "specialist": "specialist",
    "rewrites": "rewriter",
    "base": "base",
}


class MixtureArguments(ShardArguments):
    """The arguments of every shard."""

    config: Runtime[MixtureConfig]
    split: Runtime[Domain]
    inputs: str
    """The hash of the settings, the models and the rows."""
    earlier: dict[str, Upstream]
    part: Part
    gpu: Runtime[bool]


def run_mixture(config: MixtureConfig, *, wait: bool = False) -> str:
    """Split the rows, run or submit the unfinished shards, and return a status message."""
    config = rules_as_begun(config.begun(), config.root)
    work = begin(config, "data", "mixture")
    split = stored_split(config)
    gpu = uses_gpu(config)
    inputs = _inputs_hash(config, split)
    earlier: dict[str, Upstream] = {}

    def add(name: str, function: Callable[[Path, MixtureArguments], None], parts: int) -> None:
        engine = config.models[_MODELS[name]].engine
        shared: dict[str, Any] = {"config": config, "split": split, "inputs": inputs, "gpu": gpu}
        calls = (
            MixtureArguments(**shared, earlier=earlier, part=Part(n, parts)) for n in range(parts)
        )
        make = ShardMaker(gpu=gpu, threads=engine.threads)
        shards = [make(name, function, arguments, engine.tp) for arguments in calls]
        earlier[name] = work.stage(name, shards, needs=[*earlier][-1:]).upstream(shards)

    for warning in Prompts(config, split).scope.warnings:
        say(warning)
    parts = min(config.shards.count, config.contexts)
    if config.specialist is not None:
        add("lengths", sample_specialist, 1)
        add("specialist", ask_specialist, parts)
    if config.rewriter is not None and config.mixed_prompts and parts:
        add("rewrites", ask_rewriter, 1)
    add("base", ask_base_model, parts)
    return work.run(partial(_finish, work, Mixture(config, split, earlier)), wait=wait)


@dataclass(frozen=True)
class Mixture:
    """A mixture, as far as the finished stages determine it."""

    config: MixtureConfig
    split: Domain
    stages: dict[str, Upstream]

    @classmethod
    def of(cls, arguments: MixtureArguments) -> Mixture:
        return cls(arguments.config, arguments.split, arguments.earlier)

    @cached_property
    def prompts(self) -> Prompts:
        return Prompts(self.config, self.split)

    @cached_property
    def sample(self) -> Sample:
        """The specialist's first answers. Raises `ValueError` if they show a problem."""
        (sample,) = self.results("lengths", Sample) or [Sample()]
        sample.check(self.config, self.split)
        return sample

    @cached_property
    def questions(self) -> list[Record]:
        """The domain prompts that the specialist answers."""
        count = DOMAIN_ROWS * self.config.contexts * self.sample.teaches(self.split)
        return self.prompts.domain[:count]

    @cached_property
    def domain(self) -> list[Record]:
        """The domain rows, with their references or with the specialist's answers."""
        if not self.questions:
            return [record for record in self.prompts.domain if record.answer is not None]
        records = self._answered(self.questions, 0)
        if 2 * len(records) < len(self.questions):
            raise ValueError(
                f"Only {len(records):,} of the specialist's {len(self.questions):,} answers end "
                f"within {self.config.answer_tokens:,} tokens, and only those can be trained on. "
                "Add a larger answer_tokens=N to the command, and choose another --output."
            )
        return records

    @property
    def added(self) -> list[Record]:
        """The requests outside the domain that the specialist teaches, with its answers."""
        return self._answered(self.prompts.added, len(self.questions))

    @cached_property
    def hints(self) -> Hints | None:
        """The rows that the base model answers with a hint."""
        config = self.config
        thoughts = 0 if self.sample.reasons(self.split) else config.thinking_prompts
        if not (config.mixed_prompts or thoughts):
            return None
        records = self.prompts.domain if self.split.has_answers else self.domain
        return choose_hints(config, self.split, records, self.prompts.templates[1], thoughts)

    def sources(self) -> Sources:
        """Collect everything that the base model is asked."""
        config, hints = self.config, self.hints
        if hints and (rewrites := self.results("rewrites", list[SampledResponse])):
            rewritten = accepted_rewrites(hints.rewrite_requests(config.seed), rewrites[0])
            hints = replace(hints, rewritten=rewritten)
        student = self.prompts.templates[0]
        # References without thoughts are trained with thinking off, unless a specialist has been.
        is_new = config.specialist is None and config.base.thinking is None
        is_direct = bool(hints and hints.thoughts) or (is_new and may_think(student.tokenizer))
        sources = self.prompts.sources(self.domain)
        return replace(sources, hints=hints, is_direct=is_direct and has_thinking_switch(student))

    def results[T](self, stage: str, kind: type[T]) -> list[T]:
        """Read the result of each shard of a stage, which need not exist."""
        outputs = self.stages[stage].outputs if stage in self.stages else []
        return [TypeAdapter(kind).validate_json((one / RESULT).read_bytes()) for one in outputs]

    def _answered(self, records: Sequence[Record], start: int) -> list[Record]:
        """Keep the answers that end, since a truncated one would teach the student to stop."""
        parts = self.results("specialist", list[SampledResponse])
        pairs = zip(records, [one for part in parts for one in part][start:], strict=False)
        template = self.prompts.templates[0]
        return [with_response(record, one, template) for record, one in pairs if one.ended]


@shard_function("mixture:sample_specialist")
def sample_specialist(directory: Path, arguments: MixtureArguments) -> None:
    """Write the specialist's `Sample`."""
    with _started("specialist", arguments) as model:
        sample = Sample.ask(model, arguments.config, arguments.split, gpu=arguments.gpu)
    _write(directory, Sample, sample)


@shard_function("mixture:ask_specialist")
def ask_specialist(directory: Path, arguments: MixtureArguments) -> None:
    """Write the specialist's responses, of which there are often none."""
    mixture = Mixture.of(arguments)
    _ask(directory, "specialist", mixture.questions + mixture.prompts.added, arguments)


@shard_function("mixture:ask_rewriter")
def ask_rewriter(directory: Path, arguments: MixtureArguments) -> None:
    """Write the rewriter's responses."""
    hints = Mixture.of(arguments).hints
    requests = hints.rewrite_requests(arguments.config.seed) if hints else []
    _ask(directory, "rewriter", [request for _, request in requests], arguments)


@shard_function("mixture:ask_base_model")
def ask_base_model(directory: Path, arguments: MixtureArguments) -> None:
    """Write one share of the requests, with the base model's answers."""
    sources = Mixture.of(arguments).sources().share(arguments.part)
    with _started("base", arguments) as model:
        _write(directory, Share, Share(sources, ask_base(model, sources)))


def _ask(directory: Path, key: str, records: Sequence[Record], arguments: MixtureArguments) -> None:
    limits = arguments.config.answer_tokens, arguments.config.thought_tokens
    responses = []
    if own := arguments.part.of(records):
        with _started(key, arguments) as model:
            responses = greedy_responses(model, own, *limits)
    _write(directory, list[SampledResponse], responses)


def _started(key: str, arguments: MixtureArguments) -> AbstractContextManager[Respondent]:
    config = arguments.config
    return open_respondent(config.models[key], gpu=arguments.gpu, date=config.date)


def _write[T](directory: Path, kind: type[T], result: T) -> None:
    write_atomic(directory / RESULT, TypeAdapter(kind).dump_json(result).decode())


def _inputs_hash(config: MixtureConfig, split: Domain) -> str:
    general = config.general and pool_fingerprints(PoolConfig(sources=[config.general]), "general")
    return content_hash(
        [
            config.model_dump(mode="json", exclude=RESOURCES | config.models.keys()),
            {key: ModelArgument.of(key, model).identity for key, model in config.models.items()},
            [fingerprint(rows.path) for rows in (split.train, split.validation, split.test)],
            general,
        ]
    )


def _finish(work: StagedWork, mixture: Mixture) -> str:
    config = mixture.config
    for stage in work.stages:
        stage.check()
        mixture.sample.check(config, mixture.split)  # This is clearer than a later shard's log.
    files = None
    if shares := mixture.results("base", Share):
        template = mixture.prompts.templates[0]
        files = MixtureFiles(config, shares, mixture.domain, mixture.added, template)
    return write_summary(config, mixture.split, mixture.sample, files).describe(config.root)
