"""The sizes and the modeled durations of the phases that teach mixed use."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from megadistill.config.mixed_use import MixedUseConfig, Way
from megadistill.pipelines.budget import Step
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.context import Context
from megadistill.pipelines.mixed.scope import restores_thinking, teaches_tasks
from megadistill.pipelines.steps import ANSWER_MIXED, TRAIN_MIXED, TRY_HINTS, VALIDATE_MIXED
from megadistill.planning.estimate import Lengths
from megadistill.prepare.contexts import ROWS_PER_CONTEXT

MIXED = "mixed"
THINKING = "thinking"
"""The names of the added branches: tasks, and plain domain prompts with a thought."""
FIRST_SHARE = 1 / 3
"""The share of the prompts on which every task and hint is tried."""
THINKING_SHARE = 1 / 3
REWRITE_SHARE = 1 / 6
"""The thinking prompts and the requests for rewrites, as shares of the number of mixed prompts."""
EPOCHS = 3
MIN_STEPS = 12
ASSUMED_YIELD = 0.5
"""The share of the teacher's answers that a plan expects to pass the checks."""
WRAPPER_TOKENS = 30
PASSES = 4
"""The cost of training on a row and scoring it with a teacher, in forward passes."""


@dataclass(frozen=True, slots=True)
class MixedPlan:
    """The amount of work, which follows from the settings and the kind of device."""

    context: Context

    @property
    def config(self) -> MixedUseConfig:
        return self.context.workspace.config.mixed_use or MixedUseConfig()

    @property
    def prompts(self) -> dict[str, int]:
        """The number of prompts that the teacher answers for each added branch, if there is any."""
        count = self.config.prompts or self.context.machine.defaults.mixed_prompts
        prompts = {MIXED: count} if teaches_tasks(self.context) else {}
        if restores_thinking(self.context):
            prompts[THINKING] = round(THINKING_SHARE * count)
        return prompts

    @property
    def rows_per_step(self) -> int:
        """The rows of one added branch in a step."""
        return ROWS_PER_CONTEXT * self.context.machine.defaults.contexts_per_step

    @property
    def answer_tokens(self) -> int:
        """The length limit of an answer to a mixed prompt, without its thought."""
        context = self.context
        defaults = context.machine.defaults
        reference = min(context.domain.answer_tokens.p95, defaults.max_answer_tokens)
        wanted = context.workspace.config.max_tokens or reference + defaults.mixed_answer_tokens
        return min(wanted, context.machine.max_context // 8)

    @property
    def thought_tokens(self) -> int:
        """The room for the teacher's thought."""
        lengths = self.context.lengths
        limit = max(lengths.domain.limit, lengths.general.limit, lengths.reasoning.limit)
        return min(limit, self.context.machine.max_context // 2 - self.answer_tokens - 1)

    @property
    def lengths(self) -> Lengths:
        """The lengths of a hinted prompt and its response."""
        domain = self.context.domain
        thought = min(self.context.lengths.usual_thought / 2, self.thought_tokens)
        response = 0.6 * self.answer_tokens + thought
        return Lengths(
            prompt=domain.prompt_tokens.mean + domain.answer_tokens.mean + WRAPPER_TOKENS,
            response=response,
            answer=response,
            longest=self.answer_tokens + self.thought_tokens,
        )

    @property
    def fewest_steps(self) -> int:
        """The steps to which a budget may cut a run. The user's own are not reduced."""
        return self.run_steps({MIXED: 0})

    @property
    def planned_steps(self) -> int:
        """The expected steps of a run, before the teacher has answered."""
        return self.run_steps({name: ASSUMED_YIELD * n for name, n in self.prompts.items()})

    def run_steps(self, rows: Mapping[str, float]) -> int:
        """Return the steps of a run whose added branches have this many rows."""
        steps = math.ceil(EPOCHS * max(rows.values()) / self.rows_per_step)
        return self.config.steps or self.context.workspace.config.steps or max(MIN_STEPS, steps)

    def steps(self) -> list[Step]:
        """Model the duration of each phase. There are none if nothing is to be taught."""
        if not (prompts := self.prompts):
            return []
        machine = self.context.machine
        count = sum(prompts.values())
        ways = self.config.ways
        steps = self.planned_steps
        fewest = self.fewest_steps
        step_s = sum(map(self._step_s, ways))
        start_s = len(ways) * machine.run_start_s
        return [
            TRY_HINTS.taking(self._answering_s((FIRST_SHARE + REWRITE_SHARE) * count)),
            ANSWER_MIXED.taking(self._answering_s((1 - FIRST_SHARE) * count)),
            TRAIN_MIXED.taking(start_s + steps * step_s, least_s=start_s + fewest * step_s),
            VALIDATE_MIXED.taking(Comparison(self.context).measure_s(len(ways), "validation")),
        ]

    def _answering_s(self, count: float) -> float:
        machine = self.context.machine
        work_s = machine.generation_s(math.ceil(count / machine.workers), self.lengths)
        return machine.shards_s(1, work_s)

    def _step_s(self, way: Way) -> float:
        """Estimate a step without searching for a layout, which every effort would repeat."""
        machine, lengths = self.context.machine, self.lengths
        # The general and the domain rows are shorter, and together cost about half of a branch.
        rows = round(self.rows_per_step * (0.5 + len(self.prompts)))
        seconds = PASSES * machine.reading_s(rows, lengths.prompt + lengths.response)
        sampled = 0 if way == "fixed" else math.ceil(self.rows_per_step / machine.workers)
        return seconds / machine.workers + machine.generation_s(sampled, lengths)
