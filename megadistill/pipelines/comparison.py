"""The stages that compare a pipeline's models on the same held-out rows."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, Self

from megadistill.config.inference import ServedConfig
from megadistill.config.matching import MatchConfig
from megadistill.inference.model_argument import ModelArgument
from megadistill.launch.workflow.shards import KnownFile, Shard, Upstream
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines import general_kl, measuring
from megadistill.pipelines.ability_rows import NO_ABILITIES, AbilityRows
from megadistill.pipelines.benchmarking import ifeval_stages
from megadistill.pipelines.lengths import SampledLengths
from megadistill.pipelines.machine import Machine
from megadistill.pipelines.machine import shard_maker as shard_maker
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.measuring import SHORT_SHARE, Prompts
from megadistill.pipelines.preparation.domain import Domain
from megadistill.pipelines.pruning import is_deleted, model_argument
from megadistill.pipelines.shard_groups import grouped
from megadistill.pipelines.workspace import Workspace
from megadistill.planning.estimate import Lengths

Split = Literal["validation", "test"]
SPLITS: tuple[Split, ...] = ("validation", "test")
IFEVAL_PROMPTS = 541
MIN_IFEVAL_PROMPTS = 50
"""With fewer prompts, the confidence interval is too wide to be worth the time."""
IFEVAL_PROMPT_TOKENS = 80
CPU_DOMAIN_TOKENS = 42_000
"""The size of the domain's validation set on CPUs. With fewer tokens, the standard error of a token
F1 is larger than the default limit on its loss.
"""
NO_LENGTHS = SampledLengths()
SAMPLES = 6
"""The number of general prompts whose answers the report shows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparisonSizes:
    """The number and length of the texts on which models are compared."""

    domain_rows: dict[Split, int]
    answer_tokens: int
    """The length limit of a domain answer. Like the other limits, it includes the thought."""
    general_rows: dict[Split, int]
    general_tokens: int
    prompt_tokens: int
    """The length limit of a prompt, also in training."""
    ifeval_prompts: int
    ifeval_tokens: int
    domain_thought_tokens: int = 0
    general_thought_tokens: int = 0
    """The parts of `answer_tokens` and `general_tokens` that are room for a thought."""
    max_context: int | None = None
    """The longest sequence that the engines had memory for. It stays when the hardware changes."""

    @classmethod
    def of(
        cls,
        machine: Machine,
        domain: Domain,
        general: Domain,
        effort: float,
        lengths: SampledLengths = NO_LENGTHS,
    ) -> Self:
        """Choose the sizes. `effort` scales the work, and is 1 without a time budget."""
        gpu = machine.on_gpu
        scale = math.sqrt(effort)
        room = machine.max_context // 2
        answer_tokens = max(round(1.5 * domain.answer_tokens.p95) + 8, lengths.answer_limit)
        if domain.metric is not None and domain.metric.kind == "token_f1":
            # The other metrics need the end of an answer. This one can rank models by its start.
            answer_tokens = min(answer_tokens, max(64, round((2048 if gpu else 96) * scale)))
        answer_tokens = min(machine.config.answer_tokens or answer_tokens, room)
        response_tokens = max(min(domain.answer_tokens.mean, answer_tokens), lengths.response_mean)
        row_tokens = domain.prompt_tokens.mean + response_tokens
        usual_rows = 1024 if gpu else min(max(96, CPU_DOMAIN_TOKENS / row_tokens), 512)
        domain_rows = max(32, round(min(scale, effort) * usual_rows))
        general_rows = max(16, round(scale * (256 if gpu else 32)))
        ifeval = min(IFEVAL_PROMPTS, round((IFEVAL_PROMPTS if gpu else 64) * effort**2))
        longest = max(domain.prompt_tokens.longest, general.prompt_tokens.longest, 256)
        prompt_tokens = min(longest + 32, 8192 if gpu else 2048, room)
        general_tokens = min(512 if gpu else 96, room)
        ifeval_tokens = min(4096 if gpu else 256 if effort < 2 else 512, room)
        # A thought matters more than a few very long prompts, which lose their start.
        usual_prompt = max(domain.prompt_tokens.p95, general.prompt_tokens.p95) + 32
        free = machine.max_context - min(prompt_tokens, usual_prompt) - 1
        domain_thought = max(0, min(lengths.domain.limit, free - answer_tokens))
        general_thought = max(0, min(lengths.general.limit, free - general_tokens))
        return cls(
            domain_rows={
                "validation": min(domain_rows, domain.validation.count),
                "test": min((2 if gpu else 1) * domain_rows, domain.test.count),
            },
            answer_tokens=domain_thought + answer_tokens,
            general_rows={
                "validation": min(general_rows, general.validation.count),
                "test": min(general_rows, general.test.count),
            },
            general_tokens=general_thought + general_tokens,
            prompt_tokens=prompt_tokens,
            ifeval_prompts=ifeval if ifeval >= MIN_IFEVAL_PROMPTS else 0,
            ifeval_tokens=max(ifeval_tokens, min(general_thought + ifeval_tokens, free - 512)),
            domain_thought_tokens=domain_thought,
            general_thought_tokens=general_thought,
            max_context=machine.max_context,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The held-out rows of a pipeline, and the stages that measure models on them."""

    workspace: Workspace
    machine: Machine
    domain: Domain
    general: Domain
    sizes: ComparisonSizes
    reference_model: str | None = None
    """The model whose sampled answers are the references, if the domain rows have none."""
    lengths: SampledLengths = NO_LENGTHS
    abilities: AbilityRows = NO_ABILITIES
    """The prompts that are fitted and trained on beside the general ones."""
    probes_s: float = 0.0
    """The modeled duration of probing the returned model's abilities."""

    def sizes_at(self, effort: float) -> ComparisonSizes:
        """Choose the sizes for an effort, which is 1 without a time budget."""
        return ComparisonSizes.of(self.machine, self.domain, self.general, effort, self.lengths)

    @property
    def caveats(self) -> list[str]:
        """Sentences about what the rows and the length limits cannot show."""
        parts = (self.domain, self.general, self.lengths, self.abilities)
        return [caveat for part in parts for caveat in part.caveats]

    @property
    def response_tokens(self) -> float:
        """The mean length of a response to a domain prompt, with its thought."""
        return max(self.domain.answer_tokens.mean, self.lengths.response_mean)

    @property
    def metric(self) -> MatchConfig:
        assert self.domain.metric is not None
        return self.domain.metric

    @property
    def ifeval_prompts(self) -> int:
        chosen = self.workspace.config.ifeval
        return self.sizes.ifeval_prompts if chosen is None else chosen

    @property
    def context(self) -> int:
        """The context length by which measurements are identified, whatever the GPU."""
        sizes = self.sizes
        wanted = sizes.prompt_tokens + max(sizes.answer_tokens, sizes.general_tokens) + 1
        return min(wanted, sizes.max_context or self.machine.max_positions)

    def served(self, path: str) -> ServedConfig:
        answer_tokens = max(self.sizes.answer_tokens, self.sizes.general_tokens)
        machine = self.machine
        longest = max(self.domain.prompt_tokens.longest, self.general.prompt_tokens.longest)
        # With less room, later models would read shorter prompts than the earlier ones did.
        if (needed := min(self.context, longest + answer_tokens + 1)) > machine.max_context:
            raise ValueError(
                f"The models are compared on texts of up to {needed:,} tokens, but these "
                f"GPUs have memory for only {machine.max_context:,}. Use more or larger GPUs."
            )
        return machine.served(path, self.context)

    def answers_stage(self) -> ShardedStage:
        """Create the stage that samples the answers which every measurement needs."""
        shards = [self._answers(self.workspace.config.base, "base", self._general)]
        if self.reference_model is not None:
            shards.append(self._answers(self.reference_model, "references", self._domain))
        return self._stage("answers", shards)

    def measure_stage(self, name: str, models: Mapping[str, str], split: Split) -> ShardedStage:
        """Create the stage that measures `models`, which maps names to paths."""
        answers = self.answers_stage()
        base_answers, *references = (answers.upstream([shard]) for shard in answers.shards)
        estimators = self._estimators
        if estimators != self.workspace.decision(general_kl.ESTIMATORS, general_kl.KlEstimators):
            self.workspace.store(general_kl.ESTIMATORS, estimators)
        measured = [self._model(model, path) for model, path in models.items()]
        shards = [self._measure(model, split, base_answers, *references) for model in measured]
        if not estimators.full_vocabulary:
            return self._stage(name, shards)
        base = self._model("base", self.workspace.config.base)
        others = [model for model in measured if model.identity != base.identity]
        kl_shards = [self._general_kl(model, base, split, base_answers) for model in others]
        return self._stage(name, shards, kl_shards)

    def measurable(self, name: str, models: Mapping[str, str]) -> dict[str, str]:
        """Leave out the deleted models for which the validation stage `name` has no result."""
        return {
            model: path
            for model, path in models.items()
            if not is_deleted(self.workspace, path)
            or self.measure_stage(name, {model: path}, "validation").is_done
        }

    def benchmark_stages(
        self, models: Mapping[str, str]
    ) -> tuple[list[ShardedStage], Callable[[], Path | None]]:
        """Create the stages of the final test's benchmarks, and a function for their results."""
        if not self.ifeval_prompts:
            return [], lambda: None
        sizes = self.sizes
        max_tokens = sizes.ifeval_tokens
        # A model may have learned longer thoughts from the domain than the base model has.
        extra = max(0, sizes.domain_thought_tokens - sizes.general_thought_tokens)
        context = max_tokens + extra + 512
        return ifeval_stages(
            self.workspace,
            {name: self.machine.served(path, context) for name, path in models.items()},
            limit=self.ifeval_prompts if self.ifeval_prompts < IFEVAL_PROMPTS else None,
            max_tokens=max_tokens,
            concurrency=self.machine.workers,
            thinking_max_tokens=max_tokens + extra if extra else None,
        )

    def answers_s(self) -> float:
        """Estimate the duration of `answers_stage`."""
        machine = self.machine
        work_s = machine.generation_s(sum(self.sizes.general_rows.values()), self._general_lengths)
        if self.reference_model is not None:
            rows = sum(self.sizes.domain_rows.values())
            work_s = max(work_s, machine.generation_s(rows, self._domain_lengths))
        return machine.shards_s(1, work_s)

    def measure_s(self, num_models: int, split: Split, *, with_base: bool = False) -> float:
        """Estimate the duration of `measure_stage`. A test always includes the base model."""
        machine = self.machine
        general = self._general_lengths
        work_s = machine.generation_s(self.sizes.domain_rows[split], self._domain_lengths)
        estimators = self._estimators
        reading_s = machine.reading_s(
            self.sizes.general_rows[split], general.prompt + general.response
        )
        work_s += reading_s if estimators.sampled else 0.0
        num_kls = num_models - (with_base or split == "test")
        kl_s = machine.group_s(num_kls, 2 * reading_s) if estimators.full_vocabulary else 0.0
        room = self.sizes.general_thought_tokens
        opening = SHORT_SHARE * (general.longest - room)
        openings = Lengths(
            prompt=general.prompt,
            response=min(self.lengths.general.mean + opening, room + opening),
            longest=room + opening,
        )
        work_s += machine.generation_s(self.sizes.general_rows[split], openings)
        work_s += machine.generation_s(SAMPLES if split == "test" else 0, general)
        answering_s = machine.group_s(num_models, work_s)
        is_parallel = num_models + num_kls <= machine.workers
        return max(answering_s, kl_s) if is_parallel else answering_s + kl_s

    def benchmarks_s(self, num_models: int) -> float:
        """Estimate the duration of `benchmark_stages`."""
        if not self.ifeval_prompts:
            return 0.0
        limit = self.sizes.ifeval_tokens
        response = min(0.7 * limit, self.lengths.general.mean + 400)
        lengths = Lengths(prompt=IFEVAL_PROMPT_TOKENS, response=response, longest=limit)
        work_s = self.machine.generation_s(self.ifeval_prompts, lengths)
        return self.machine.shards_s(num_models, work_s) + self.machine.shards_s(num_models, 0) / 2

    @property
    def _estimators(self) -> general_kl.KlEstimators:
        return general_kl.choose_estimators(self.workspace, self.machine)

    @property
    def _general_lengths(self) -> Lengths:
        limit = self.sizes.general_tokens
        response = self.lengths.general.mean + 0.8 * (limit - self.sizes.general_thought_tokens)
        prompt = self.general.prompt_tokens.mean
        return Lengths(prompt=prompt, response=min(response, limit), longest=limit)

    @property
    def _domain_lengths(self) -> Lengths:
        limit = self.sizes.answer_tokens
        response = min(self.response_tokens, limit)
        return Lengths(prompt=self.domain.prompt_tokens.mean, response=response, longest=limit)

    def _stage(self, name: str, *groups: Sequence[Shard[Any]]) -> ShardedStage:
        workers = self.machine.workers
        shards = grouped(*groups, workers=workers, can_reload=self.machine.can_reload)
        return self.workspace.stage(name, shards, concurrency=workers)

    def _general(self, split: Split) -> Prompts:
        return Prompts(
            file=KnownFile.of(getattr(self.general, split).path),
            count=self.sizes.general_rows[split],
            max_tokens=self.sizes.general_tokens,
            thought_tokens=self.sizes.general_thought_tokens,
        )

    def _domain(self, split: Split) -> Prompts:
        return Prompts(
            file=KnownFile.of(getattr(self.domain, split).path),
            count=self.sizes.domain_rows[split],
            max_tokens=self.sizes.answer_tokens,
            thought_tokens=self.sizes.domain_thought_tokens,
        )

    def _answers(self, path: str, name: str, prompts: Callable[[Split], Prompts]) -> Shard[Any]:
        sets: dict[str, Prompts] = {split: prompts(split) for split in SPLITS}
        return _sample_shard(self.machine, self._model(name, path), sets)

    def _model(self, name: str, path: str) -> ModelArgument:
        model = model_argument(self.workspace, name, self.served(path))
        return model.model_copy(update={"identity": model.identity | {"context": self.context}})

    def _measure(
        self,
        model: ModelArgument,
        split: Split,
        base_answers: Upstream,
        references: Upstream | None = None,
    ) -> Shard[Any]:
        arguments = measuring.MeasureArguments(
            model=model,
            date=self.workspace.config.date,
            gpu=self.machine.on_gpu,
            split=split,
            domain=self._domain(split),
            metric=self.metric,
            references=references,
            general=self._general(split),
            base_answers=base_answers,
            samples=SAMPLES if split == "test" else 0,
            with_nll=self._estimators.sampled,
        )
        make = shard_maker(self.machine)
        return make(f"measure {model.name}", measuring.measure, arguments, model.gpus)

    def _general_kl(
        self, model: ModelArgument, base: ModelArgument, split: Split, base_answers: Upstream
    ) -> Shard[Any]:
        arguments = general_kl.GeneralKlArguments(
            model=model,
            base=base,
            date=self.workspace.config.date,
            gpu=self.machine.on_gpu,
            split=split,
            general=self._general(split),
            base_answers=base_answers,
        )
        make = shard_maker(self.machine)
        return make(f"general KL of {model.name}", general_kl.measure_kl, arguments, gpus=1)


def sample_shard(
    machine: Machine, name: str, served: ServedConfig, prompts: dict[str, Prompts]
) -> Shard[Any]:
    """Create the shard in which a model answers each set of `prompts`."""
    return _sample_shard(machine, ModelArgument.of(name, served), prompts)


def _sample_shard(
    machine: Machine, model: ModelArgument, prompts: dict[str, Prompts]
) -> Shard[Any]:
    arguments = measuring.SampleArguments(
        model=model, date=machine.config.date, gpu=machine.on_gpu, prompts=prompts
    )
    return shard_maker(machine)(f"sample {model.name}", measuring.sample, arguments, model.gpus)


def measurements(stage: ShardedStage, models: Mapping[str, str]) -> dict[str, Measurement]:
    """Read the results of a finished `Comparison.measure_stage`, by model name."""
    results = {}
    kls = {}
    for shard, output in zip(stage.shards, stage.outputs, strict=True):
        if shard.function is general_kl.measure_kl:
            kls[shard.arguments.model.name] = general_kl.read_kls(output)
        else:
            results[shard.arguments.model.name] = measuring.read_measurement(output)
    return {name: replace(results[name], forward_kl=kls.get(name, ())) for name in models}
