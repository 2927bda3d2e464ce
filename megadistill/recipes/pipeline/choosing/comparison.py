"""The stages that compare a pipeline's models on the same held-out rows."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from megadistill.config.inference import ServedConfig
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.parts import join_parts
from megadistill.launch.workflow.shards import KnownFile, Shard, Upstream
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.pipeline.choosing.check_sizes import Checks
from megadistill.recipes.pipeline.hardware.machine import Machine, shard_maker
from megadistill.recipes.pipeline.mixture.scoping import general_file, persona_tokens
from megadistill.recipes.pipeline.scores.measurement import Measurement
from megadistill.recipes.pipeline.setup.comparison_sizes import IFEVAL_PROMPTS, SPLITS
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages import general_kl, measuring
from megadistill.recipes.pipeline.stages.benchmarking import ifeval_stages
from megadistill.recipes.pipeline.stages.measuring import SHORT_SHARE, Prompts
from megadistill.recipes.pipeline.stages.prompt_parts import (
    divided,
    planned_parts,
    side_engines,
    stored_parts,
)
from megadistill.recipes.pipeline.stages.shard_groups import grouped
from megadistill.trainer.planning.lengths import Lengths

IFEVAL_PROMPT_TOKENS = 80
SAMPLES = 6
"""The number of general prompts whose answers the report shows."""
MIN_SAMPLED_PROMPTS = 128
"""The minimum number of prompts per engine in `answers_stage`. Other stages need engines too."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The stages that measure models on the held-out rows, and their modeled durations."""

    context: Context
    busy_engines: int = 0
    """The engines that other stages use while models are measured."""
    is_serial: bool = False
    """Whether the models take turns in one engine."""

    @property
    def ifeval_prompts(self) -> int:
        chosen = self.context.workspace.config.ifeval
        return self.context.sizes.ifeval_prompts if chosen is None else chosen

    @property
    def context_length(self) -> int:
        """The context length in the shards' keys. It stays the same on other GPUs."""
        sizes = self.context.sizes
        wanted = sizes.prompt_tokens + max(sizes.answer_tokens, sizes.general_tokens) + 1
        wanted += persona_tokens(self.context)
        wanted = max(wanted, Checks(self.context, "validation").context_length)
        return min(wanted, sizes.max_context or self.context.machine.max_positions)

    def served(self, path: str) -> ServedConfig:
        answer_tokens = max(self.context.sizes.answer_tokens, self.context.sizes.general_tokens)
        machine = self.context.machine
        longest = max(
            self.context.domain.prompt_tokens.longest, self.context.general.prompt_tokens.longest
        )
        # With less room, later models would read shorter prompts than the earlier ones did.
        if (needed := min(self.context_length, longest + answer_tokens + 1)) > machine.max_context:
            raise ValueError(
                f"The models are compared on texts of up to {needed:,} tokens, but these "
                f"GPUs have memory for only {machine.max_context:,}. Use more or larger GPUs."
            )
        return machine.served(path, self.context_length)

    def answers_stage(self) -> ShardedStage:
        """Create the stage that samples the answers which every measurement needs."""
        return self._stage("answers", [shard for parts in self._answer_shards() for shard in parts])

    def measure_stage(self, name: str, models: Mapping[str, str], split: Split) -> ShardedStage:
        """Create the stage that measures `models`, which maps names to paths."""
        answers = self.answers_stage()
        base_answers, *references = map(answers.upstream, self._answer_shards())
        estimators = self._estimators
        if estimators != self.context.workspace.decision(
            general_kl.ESTIMATORS, general_kl.KlEstimators
        ):
            self.context.workspace.store(general_kl.ESTIMATORS, estimators)
        measured = [self._model(model, path) for model, path in models.items()]
        shards = [self._measure(model, split, base_answers, *references) for model in measured]
        kl_shards = []
        if estimators.full_vocabulary:
            base = self._model("base", self.context.workspace.config.base)
            others = [model for model in measured if model.identity != base.identity]
            kl_shards = [self._general_kl(model, base, split, base_answers) for model in others]
        planned = self._measure_parts(len(shards), len(kl_shards), split)
        parts = stored_parts(self.context.workspace, name, planned)
        return self._stage(name, divided(shards, parts), kl_shards)

    def benchmark_stages(
        self, models: Mapping[str, str]
    ) -> tuple[list[ShardedStage], Callable[[], Path | None]]:
        """Create the stages of the final test's benchmarks, and a function for their results."""
        if not self.ifeval_prompts:
            return [], lambda: None
        sizes = self.context.sizes
        max_tokens = sizes.ifeval_tokens
        # A model may have learned longer thoughts from the domain than the base model has.
        extra = max(0, sizes.domain_thought_tokens - sizes.general_thought_tokens)
        length = max_tokens + extra + 512
        return ifeval_stages(
            self.context.workspace,
            {name: self.context.machine.served(path, length) for name, path in models.items()},
            limit=self.ifeval_prompts if self.ifeval_prompts < IFEVAL_PROMPTS else None,
            max_tokens=max_tokens,
            concurrency=self.context.machine.workers,
            thinking_max_tokens=max_tokens + extra if extra else None,
            parts=self._benchmark_parts(len(models)),
        )

    def answers_s(self) -> float:
        """Estimate the duration of `answers_stage`."""
        machine = self.context.machine
        work_s = machine.generation_s(
            sum(self.context.sizes.general_rows.values()), self._general_lengths, self._answer_parts
        )
        if self.context.reference_model is not None:
            rows = sum(self.context.sizes.domain_rows.values())
            work_s = max(
                work_s, machine.generation_s(rows, self._domain_lengths, self._answer_parts)
            )
        return machine.shards_s(1, work_s)

    def measure_s(self, num_models: int, split: Split, *, with_base: bool) -> float:
        """Estimate the duration of `measure_stage`."""
        machine = self.context.machine
        general = self._general_lengths
        estimators = self._estimators
        num_kls = num_models - with_base
        parts = self._measure_parts(num_models, num_kls * estimators.full_vocabulary, split)
        domain_rows = self.context.sizes.domain_rows[split]
        work_s = machine.generation_s(domain_rows, self._domain_lengths, parts)
        reading_s = machine.reading_s(
            self.context.sizes.general_rows[split], general.prompt + general.response
        )
        work_s += reading_s / parts if estimators.sampled else 0.0
        kl_s = machine.group_s(num_kls, 2 * reading_s) if estimators.full_vocabulary else 0.0
        room = self.context.sizes.general_thought_tokens
        opening = SHORT_SHARE * (general.longest - room)
        openings = Lengths(
            prompt=general.prompt,
            response=min(self.context.lengths.general.mean + opening, room + opening),
            longest=room + opening,
        )
        work_s += machine.generation_s(self.context.sizes.general_rows[split], openings, parts)
        work_s += machine.generation_s(SAMPLES if split == "test" else 0, general, parts)
        work_s += Checks(self.context, split, parts).seconds()
        answering_s = machine.group_s(num_models, work_s)
        is_parallel = num_models + num_kls <= machine.workers
        return max(answering_s, kl_s) if is_parallel else answering_s + kl_s

    def benchmarks_s(self, num_models: int) -> float:
        """Estimate the duration of `benchmark_stages`."""
        if not self.ifeval_prompts:
            return 0.0
        limit = self.context.sizes.ifeval_tokens
        response = min(0.7 * limit, self.context.lengths.general.mean + 400)
        lengths = Lengths(prompt=IFEVAL_PROMPT_TOKENS, response=response, longest=limit)
        parts = self._benchmark_parts(num_models)
        work_s = self.context.machine.generation_s(self.ifeval_prompts, lengths, parts)
        return (
            self.context.machine.shards_s(num_models, work_s)
            + self.context.machine.shards_s(num_models, 0) / 2
        )

    @property
    def _answer_parts(self) -> int:
        machine = self.context.machine
        sizes = self.context.sizes
        prompts = [sum(sizes.general_rows.values())]
        if self.context.reference_model is not None:
            prompts.append(sum(sizes.domain_rows.values()))
        engines = machine.workers // len(prompts)
        return planned_parts(machine, engines, max(prompts), MIN_SAMPLED_PROMPTS)

    def _measure_parts(self, num_models: int, num_kls: int, split: Split) -> int:
        """Choose the shards per model, so that they and the KL shards all start at once."""
        machine = self.context.machine
        sizes = self.context.sizes
        engines = (machine.workers - self.busy_engines - num_kls) // max(1, num_models)
        return planned_parts(machine, engines, sizes.domain_rows[split] + sizes.general_rows[split])

    def _benchmark_parts(self, num_models: int) -> int:
        machine = self.context.machine
        return planned_parts(machine, side_engines(machine) // num_models, self.ifeval_prompts)

    @property
    def _estimators(self) -> general_kl.KlEstimators:
        return general_kl.choose_estimators(self.context.workspace, self.context.machine)

    @property
    def _general_lengths(self) -> Lengths:
        limit = self.context.sizes.general_tokens
        response = self.context.lengths.general.mean + 0.8 * (
            limit - self.context.sizes.general_thought_tokens
        )
        prompt = self.context.general.prompt_tokens.mean
        return Lengths(prompt=prompt, response=min(response, limit), longest=limit)

    @property
    def _domain_lengths(self) -> Lengths:
        limit = self.context.sizes.answer_tokens
        response = min(self.context.response_tokens, limit)
        return Lengths(
            prompt=self.context.domain.prompt_tokens.mean, response=response, longest=limit
        )

    def _stage(self, name: str, *groups: Sequence[Shard[Any]]) -> ShardedStage:
        workers = 1 if self.is_serial else self.context.machine.workers
        shards = grouped(*groups, workers=workers, can_reload=self.context.machine.can_reload)
        return self.context.workspace.stage(name, shards, concurrency=workers)

    def _general(self, split: Split, *, is_base: bool = False) -> Prompts:
        return Prompts(
            file=KnownFile.of(general_file(self.context, split, is_base=is_base)),
            count=self.context.sizes.general_rows[split],
            max_tokens=self.context.sizes.general_tokens,
            thought_tokens=self.context.sizes.general_thought_tokens,
        )

    def _domain(self, split: Split) -> Prompts:
        return Prompts(
            file=KnownFile.of(getattr(self.context.domain, split).path),
            count=self.context.sizes.domain_rows[split],
            max_tokens=self.context.sizes.answer_tokens,
            thought_tokens=self.context.sizes.domain_thought_tokens,
        )

    def _answer_shards(self) -> list[list[Shard[Any]]]:
        """List the parts of the base model's answers, and those of any sampled references."""
        workspace = self.context.workspace
        shards = [
            self._answers(workspace.config.base, "base", partial(self._general, is_base=True))
        ]
        if self.context.reference_model is not None:
            shards.append(self._answers(self.context.reference_model, "references", self._domain))
        parts = stored_parts(workspace, "answers", self._answer_parts)
        return [divided([shard], parts) for shard in shards]

    def _answers(self, path: str, name: str, prompts: Callable[[Split], Prompts]) -> Shard[Any]:
        sets: dict[str, Prompts] = {split: prompts(split) for split in SPLITS}
        return sample_shard(self.context.machine, self._model(name, path), sets)

    def _model(self, name: str, path: str) -> ModelArgument:
        model = ModelArgument.of(name, self.served(path))
        return model.model_copy(
            update={"identity": model.identity | {"context": self.context_length}}
        )

    def _measure(
        self,
        model: ModelArgument,
        split: Split,
        base_answers: Upstream,
        references: Upstream | None = None,
    ) -> Shard[Any]:
        checks = Checks(self.context, split).arguments(is_base=model.name == "base")
        arguments = measuring.MeasureArguments(
            model=model,
            date=self.context.workspace.config.date,
            gpu=self.context.machine.on_gpu,
            split=split,
            domain=self._domain(split),
            metric=self.context.metric,
            references=references,
            general=self._general(split, is_base=model.name == "base"),
            base_answers=base_answers,
            samples=SAMPLES if split == "test" else 0,
            with_nll=self._estimators.sampled,
            checks=checks,
        )
        make = shard_maker(self.context.machine)
        return make(f"measure {model.name}", measuring.measure, arguments, model.gpus)

    def _general_kl(
        self, model: ModelArgument, base: ModelArgument, split: Split, base_answers: Upstream
    ) -> Shard[Any]:
        general = self._general(split)
        base_general = self._general(split, is_base=True)
        arguments = general_kl.GeneralKlArguments(
            model=model,
            base=base,
            date=self.context.workspace.config.date,
            gpu=self.context.machine.on_gpu,
            split=split,
            general=general,
            base_general=None if base_general == general else base_general,
            base_answers=base_answers,
        )
        make = shard_maker(self.context.machine)
        return make(f"general KL of {model.name}", general_kl.measure_kl, arguments, gpus=1)


def sample_shard(machine: Machine, model: ModelArgument, prompts: dict[str, Prompts]) -> Shard[Any]:
    """Create the shard in which a model answers each set of `prompts`."""
    arguments = measuring.SampleArguments(
        model=model, date=machine.config.date, gpu=machine.on_gpu, prompts=prompts
    )
    return shard_maker(machine)(f"sample {model.name}", measuring.sample, arguments, model.gpus)


def measurements(stage: ShardedStage, models: Iterable[str]) -> dict[str, Measurement]:
    """Read the results of a finished `Comparison.measure_stage`, by model name."""
    parts = defaultdict(list)
    kls = {}
    for shard, output in zip(stage.shards, stage.outputs, strict=True):
        if shard.function is general_kl.measure_kl:
            kls[shard.arguments.model.name] = general_kl.read_kls(output)
        else:
            parts[shard.arguments.model.name].append(measuring.read_measurement(output))
    return {name: replace(join_parts(parts[name]), forward_kl=kls.get(name, ())) for name in models}
