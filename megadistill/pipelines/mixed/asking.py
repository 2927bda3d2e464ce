"""Lets models answer lists of prompts greedily, in shards that are found by their contents."""

import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from megadistill.data.records import Record
from megadistill.inference.model_argument import ModelArgument
from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.shards import KnownFile, Shard
from megadistill.pipelines import measuring
from megadistill.pipelines.budget import Step
from megadistill.pipelines.machine import shard_maker
from megadistill.pipelines.measuring import Prompts, SampledResponse
from megadistill.pipelines.mixed.plan import MixedPlan
from megadistill.pipelines.mixture.records import write_rows
from megadistill.pipelines.mixture.sizes import ROOM_TOKENS
from megadistill.pipelines.specialize.refining import machine_for
from megadistill.pipelines.timeline import Timeline
from megadistill.prepare.contexts import PairedRow
from megadistill.support.hashing import content_hash

MIN_PART = 128
"""The fewest prompts for which it pays to start another engine."""
SET = "mixed"


@dataclass(frozen=True, slots=True)
class Asker:
    """The maker of the phases in which the teacher and the rewriter answer."""

    plan: MixedPlan
    timeline: Timeline

    def ask(
        self, step: Step, name: str, prompts: Mapping[str, Sequence[Record]]
    ) -> Generator[Phase, None, dict[str, list[SampledResponse]]]:
        """Run the stage `name`. The keys of `prompts` and of the result are the models' paths."""
        context = self.plan.context
        stages = {}
        for number, (path, records) in enumerate(prompts.items()):
            if records:
                shards = self._shards(path, records)
                own_name = f"{name}-{number + 1}" if number else name
                stages[path] = context.workspace.stage(own_name, shards, concurrency=len(shards))
        yield self.timeline.phase(step, list(stages.values()))
        responses: dict[str, list[SampledResponse]] = {path: [] for path in prompts}
        for path, stage in stages.items():
            for shard in stage.shards:
                responses[path] += measuring.read_responses(stage.upstream([shard]))[SET]
        return responses

    def _shards(self, path: str, records: Sequence[Record]) -> list[Shard[Any]]:
        context = self.plan.context
        machine = machine_for(context.machine, path)
        length = prompt_limit(self.plan) + self.plan.answer_tokens + self.plan.thought_tokens + 1
        model = ModelArgument.of("writer", machine.served(path, length))
        parts = max(1, min(machine.workers, len(records) // MIN_PART))
        size = math.ceil(len(records) / parts)
        shards = []
        for start in range(0, len(records), size):
            arguments = measuring.LengthProbeArguments(
                model=model,
                date=machine.config.date,
                gpu=machine.on_gpu,
                prompts={SET: self._prompts(records[start : start + size])},
                whole=(SET,),
            )
            make = shard_maker(machine)
            shards.append(make(f"prompts from {start}", measuring.probe, arguments, model.gpus))
        return shards

    def _prompts(self, records: Sequence[Record]) -> Prompts:
        plan = self.plan
        version = content_hash([[r.messages, r.tools, dict(r.template_kwargs)] for r in records])
        file = plan.context.workspace.data / f"mixed-questions-{version[:8]}.jsonl"
        if not file.exists():
            write_rows(file, (PairedRow(replace(one, answer=None), one) for one in records))
        return Prompts(
            file=KnownFile.of(file),
            count=len(records),
            max_tokens=plan.answer_tokens + plan.thought_tokens,
            thought_tokens=plan.thought_tokens,
        )


def prompt_limit(plan: MixedPlan) -> int:
    """Return the length limit of a domain prompt with its task, its hint and any passage."""
    context = plan.context
    wanted = context.sizes.prompt_tokens + plan.answer_tokens + 2 * ROOM_TOKENS
    return min(wanted, context.machine.max_context // 2)
