"""The length limit of a pipeline's prompts, which follows the rows, the models and the memory."""

from megadistill.recipes.fit.sizes import PROMPT_TOKENS, outlier_tokens
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.stages.lengths import SampledLengths

ROOM_TOKENS = 768
"""The room for the system prompt, the tools and the small talk that a context adds to a prompt."""


def wanted_limit(machine: Machine, *prompts: Domain) -> int:
    """Return the user's limit, or else the one that excludes only outliers."""
    p95 = max(one.prompt_tokens.p95 for one in prompts)
    return machine.config.max_prompt_tokens or outlier_tokens(p95, gpu=machine.on_gpu)


def prompt_room(machine: Machine, domain: Domain, lengths: SampledLengths) -> int:
    """Return the longest prompt that leaves an engine room for a context and a response."""
    config = machine.config
    answer = max(
        round(1.5 * domain.answer_tokens.p95) + 8,
        lengths.answer_limit,
        config.answer_tokens or 0,
        machine.defaults.response_tokens,
        machine.defaults.general_tokens,
    )
    thought = max(lengths.domain.limit, lengths.general.limit, lengths.reasoning_room)
    response = max(thought + answer, config.max_tokens or 0)
    return max(machine.max_context // 2, machine.max_context - ROOM_TOKENS - response - 1)


def row_share(machine: Machine, domain: Domain) -> float:
    """Return the fraction of the usual number of rows to measure. It is below 1 for long rows."""
    return min(1.0, PROMPT_TOKENS[machine.on_gpu] / max(1.0, domain.prompt_tokens.mean))
