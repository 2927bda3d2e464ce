"""The ability probes of a recovery: their size, their duration and their stages."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Self

from megadistill.config.diagnose import ProbesConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.inference.parts import join_parts
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.checks.refusal_answers import REFUSAL
from megadistill.recipes.diagnose.results import ModelScores, read_scores
from megadistill.recipes.diagnose.suite import ITEMS, ProbeSuite
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages.prompt_parts import (
    divided,
    planned_parts,
    side_engines,
    stored_parts,
)
from megadistill.trainer.planning.lengths import Lengths

BUDGET_SHARE = 0.1
"""The largest part of a time budget that probing all three models takes by default."""
FEWER_ITEMS = (120, 64, 32, 16, 12)
"""The sizes of a probe under a short budget. Smaller ones would miss all but a total loss."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeLimits:
    """The probes' length limits. They are stored, so that other hardware uses the same ones."""

    gpu: bool
    """Whether answers and documents have the lengths that suit GPUs."""
    max_context: int
    thought_tokens: int | None

    @classmethod
    def of(cls, context: Context) -> Self:
        machine = context.machine
        lengths = context.lengths
        room = max(one.limit for one in (lengths.domain, lengths.general, lengths.reasoning))
        return cls(
            gpu=machine.on_gpu,
            max_context=machine.max_context,
            thought_tokens=room + machine.defaults.max_answer_tokens if room else None,
        )


@dataclass(frozen=True)
class Probes:
    """The probes that the base model, the specialist and the returned model all answer."""

    config: RecoverConfig
    context: Context
    items: int
    """The number of items in each probe, or 0 if abilities are not checked."""
    limits: ProbeLimits

    @classmethod
    def budgeted(cls, config: RecoverConfig, context: Context) -> Self:
        """Choose the default number of items, or as many as the budget allows."""
        default = ITEMS[context.machine.on_gpu]
        limits = ProbeLimits.of(context)
        if config.minutes is None or config.probes is not None:
            return cls(config, context, round(context.machine.measured_share * default), limits)
        for items in (default, *(count for count in FEWER_ITEMS if count < default)):
            probes = cls(config, context, items, limits)
            if probes.seconds(2) + probes.seconds(1) <= BUDGET_SHARE * 60 * config.minutes:
                return probes
        return cls(config, context, 0, limits)

    def as_configured(self) -> Self:
        """Apply the setting `probes`, if the user has set it."""
        return self if self.config.probes is None else replace(self, items=self.config.probes)

    def seconds(self, num_models: int) -> float:
        """Estimate the duration of a stage that probes this many models."""
        if not self.items:
            return 0.0
        suite = self._suite
        machine = self.context.machine
        thoughts = self.context.lengths
        answer = suite.answer_tokens / suite.num_answers
        thought = thoughts.reasoning.mean / len(ABILITIES)
        if self.config.enable_thinking:
            thought = max(thought, thoughts.general.mean)
        lengths = Lengths(
            prompt=suite.prompt_tokens / suite.num_answers,
            response=answer + thought,
            longest=4 * answer + thoughts.usual_thought,
        )
        work_s = machine.generation_s(suite.num_answers, lengths, self._parts(num_models))
        return machine.shards_s(num_models, work_s)

    def inputs_stage(self) -> ShardedStage:
        """Create the stage that probes the base model and the specialist."""
        models = {"base": self.config.base, "specialist": self.config.specialist}
        return self.stage("abilities", models)

    def stage(self, name: str, models: Mapping[str, str]) -> ShardedStage:
        """Create the stage that probes `models`, which maps names to paths."""
        suite = self._suite
        machine = self.context.machine
        length = min(suite.context, self.limits.max_context)
        shards = [
            suite.shard(model, machine.served(path, length)) for model, path in models.items()
        ]
        workspace = self.context.workspace
        parts = stored_parts(workspace, name, self._parts(len(models)))
        return workspace.stage(name, divided(shards, parts), concurrency=machine.workers)

    def _parts(self, num_models: int) -> int:
        """Choose the shards per model. A single model shares the GPUs with the final test."""
        machine = self.context.machine
        engines = side_engines(machine) if num_models == 1 else machine.workers // num_models
        return planned_parts(machine, min(engines, self.items), self._suite.num_answers)

    @cached_property
    def _suite(self) -> ProbeSuite:
        config = self.config
        machine = self.context.machine
        may_think = config.enable_thinking is not False
        settings = ProbesConfig(
            items=self.items,
            abilities=[
                name
                for name, one in ABILITIES.items()
                if (may_think or not one.needs_thinking)
                and (config.refusals or name != REFUSAL)
                and name not in config.unprobed
            ],
            thought_tokens=self.limits.thought_tokens,
            enable_thinking=bool(config.enable_thinking),
            date=config.date,
        )
        positions = min(self.limits.max_context, machine.max_context)
        suite = ProbeSuite.of(settings, gpu=self.limits.gpu, positions=positions)
        return replace(suite, gpu=machine.on_gpu)


def scores_of(stage: ShardedStage) -> list[ModelScores]:
    """Read each model's results from a finished `Probes.stage`."""
    scores = [read_scores(output) for output in stage.outputs]
    parts = stage.shards[0].arguments.part.count
    return [join_parts(scores[first : first + parts]) for first in range(0, len(scores), parts)]
