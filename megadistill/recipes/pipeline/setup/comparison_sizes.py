"""The number and length of the held-out texts on which a pipeline compares its models."""

import math
from dataclasses import dataclass
from typing import Self

from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.sizes import MAX_DIALOGUES
from megadistill.recipes.checks.refusal_check import MAX_REQUESTS, MIN_REQUESTS
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.setup.prompt_limits import prompt_room, row_share, wanted_limit
from megadistill.recipes.pipeline.stages.lengths import SampledLengths

SPLITS: tuple[Split, ...] = ("validation", "test")
IFEVAL_PROMPTS = 541
MIN_IFEVAL_PROMPTS = 50
"""With fewer prompts, the confidence interval is too wide to be worth the time."""
CPU_DOMAIN_TOKENS = 42_000
"""The size of the domain's validation set on CPUs. With fewer tokens, the standard error of a token
F1 is larger than the default limit on its loss.
"""
MIN_ITEMS = 8
"""With fewer items in a check, even a total failure is hardly significant."""
NO_LENGTHS = SampledLengths()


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
    dialogues: int = 0
    """The number of whole conversations in the test."""
    domain_thought_tokens: int = 0
    general_thought_tokens: int = 0
    """The parts of `answer_tokens` and `general_tokens` that are room for a thought."""
    max_context: int | None = None
    """The engines' longest sequence when the work was planned. It is kept on other hardware."""
    harmful_requests: int = 0
    """The size of the refusal check."""
    relative_speed: float | None = None
    """The speed of the GPUs that the batch is sized for. It stays once rows are sampled."""

    @classmethod
    def of(
        cls,
        machine: Machine,
        domain: Domain,
        general: Domain,
        scale: float,
        lengths: SampledLengths = NO_LENGTHS,
    ) -> Self:
        """Choose the sizes. `scale` is the amount of work, which is 1 without a time budget."""
        defaults = machine.defaults
        root = math.sqrt(scale)
        room = machine.max_context // 2
        answer_tokens = max(round(1.5 * domain.answer_tokens.p95) + 8, lengths.answer_limit)
        if domain.metric is not None and domain.metric.kind == "token_f1":
            # The other metrics need the end of an answer. This one can rank models by its start.
            answer_tokens = min(answer_tokens, max(64, round(defaults.f1_tokens * root)))
        answer_tokens = min(machine.config.answer_tokens or answer_tokens, room)
        response_tokens = max(min(domain.answer_tokens.mean, answer_tokens), lengths.response_mean)
        row_tokens = domain.prompt_tokens.mean + response_tokens
        fewest, most = defaults.domain_rows
        usual_rows = min(max(fewest, CPU_DOMAIN_TOKENS / row_tokens), most)
        usual_rows *= row_share(machine, domain) * machine.measured_share
        domain_rows = max(32, round(min(root, scale) * usual_rows))
        general_rows = max(16, round(root * machine.measured_share * defaults.general_rows))
        harmful_requests = min(max(MIN_REQUESTS, round(root * MAX_REQUESTS)), MAX_REQUESTS)
        ifeval = round(machine.measured_share * defaults.ifeval_prompts * scale**2)
        longest = max(domain.prompt_tokens.longest, general.prompt_tokens.longest, 256)
        prompt_tokens = min(
            longest + 32,
            wanted_limit(machine, domain, general),
            prompt_room(machine, domain, lengths),
        )
        general_tokens = min(defaults.general_tokens, room)
        ifeval_tokens = min(defaults.ifeval_tokens, room)
        # A thought matters more than a few very long prompts, which are shortened.
        usual_prompt = max(domain.prompt_tokens.p95, general.prompt_tokens.p95) + 32
        free = machine.max_context - min(prompt_tokens, usual_prompt) - 1
        domain_thought = max(0, min(lengths.domain.limit, free - answer_tokens))
        general_thought = max(0, min(lengths.general.limit, free - general_tokens))
        return cls(
            domain_rows={
                "validation": min(domain_rows, domain.validation.count),
                "test": min(defaults.test_factor * domain_rows, domain.test.count),
            },
            answer_tokens=domain_thought + answer_tokens,
            general_rows={
                "validation": min(general_rows, general.validation.count),
                "test": min(general_rows, general.test.count),
            },
            general_tokens=general_thought + general_tokens,
            prompt_tokens=prompt_tokens,
            ifeval_prompts=min(ifeval, IFEVAL_PROMPTS) if ifeval >= MIN_IFEVAL_PROMPTS else 0,
            ifeval_tokens=max(ifeval_tokens, min(general_thought + ifeval_tokens, free - 512)),
            dialogues=min(general_rows // 4, MAX_DIALOGUES),
            domain_thought_tokens=domain_thought,
            general_thought_tokens=general_thought,
            max_context=machine.max_context,
            harmful_requests=harmful_requests if machine.config.refusals else 0,
            relative_speed=machine.relative_speed,
        )
