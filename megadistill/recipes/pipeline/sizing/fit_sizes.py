"""The size of a pipeline's fit, and its estimated time, memory and scratch space."""

import math
from dataclasses import replace

from megadistill.recipes.fit.estimate import (
    CHUNK_TOKENS,
    activation_bytes,
    attention_seconds,
    cpu_ranks,
    device_bytes,
    fit_seconds,
    host_bytes,
    scratch_bytes,
    scratch_seconds,
)
from megadistill.recipes.fit.scratch import activation_limit, scratch_directory, scratch_problem
from megadistill.recipes.fit.sizes import (
    ANSWER_TOKENS,
    MIN_ROWS,
    PROMPT_TOKENS,
    USUAL_ANSWER,
    USUAL_PROMPT,
    default_tokens,
    gpu_tokens,
    thought_factor,
)
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.setup.comparison_sizes import NO_LENGTHS
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages.lengths import SampledLengths

START_S = 20.0
"""The time to start a fit's process, and to read and write the models."""
TOKEN_FACTORS = (0.5, 4.0)
"""The range of the factor by which a time budget scales the default number of tokens."""
DEFAULT_TOKEN_FACTOR = 2
"""The token factor without a budget. A mixture has fewer answer tokens than the rows of `fit`."""
MIN_GPU_ANSWERS = 256
"""A fit on GPUs spills to slow scratch space only to reach this many answers per model."""
HOST_SHARE = 0.7
"""The fraction of a node's memory beyond which no more tokens are added."""


def fit_tokens(machine: Machine, scale: float, lengths: SampledLengths = NO_LENGTHS) -> int:
    """Return the calibration tokens per model. `scale` is 1 without a time budget.

    Thoughts make each answer longer, so more tokens are needed to cover as many kinds of prompts.
    """
    factor = DEFAULT_TOKEN_FACTOR * min(scale, math.sqrt(scale))
    factor *= thought_factor(fit_answer_tokens(machine, lengths), gpu=machine.on_gpu)
    factor = min(max(factor, TOKEN_FACTORS[0]), TOKEN_FACTORS[1])
    checked = min(factor, 1)  # The memory check before the work covers this much.
    needed = checked
    default = default_tokens(machine.student)
    if machine.on_gpu:
        # The square lets the shortest budgets reach the few tokens that the solver needs.
        share = min(scale**2, math.sqrt(scale), TOKEN_FACTORS[1])
        response = max(lengths.response_mean, lengths.general.mean + USUAL_ANSWER)
        wanted = gpu_tokens(machine.student, response)
        needed = min(factor, MIN_GPU_ANSWERS * (USUAL_PROMPT + response) / default)
        raised = min(share * wanted, _tokens_in_memory(machine))
        factor = max(factor, raised / default)
    while factor > checked and not _has_room(machine, factor * default, may_spill=factor <= needed):
        factor = max(checked, 0.9 * factor)
    return round(factor * default)


def _has_room(machine: Machine, tokens: float, *, may_spill: bool) -> bool:
    if fit_host_bytes(machine, tokens) > HOST_SHARE * (machine.host_memory or math.inf):
        return False
    if not (spilled := fit_scratch_bytes(machine, tokens)):
        return True
    return may_spill and (machine.config.slurm or scratch_problem(spilled) is None)


def with_long_rows(context: Context, tokens: int, scale: float) -> int:
    """Raise a fit's tokens until they cover enough domain rows, as far as the memory allows."""
    machine = context.machine
    domain = context.domain
    length = min(domain.prompt_tokens.mean, context.longest_prompt) - domain.prefix_tokens
    wanted = min(MIN_ROWS * min(scale, 1), domain.train.count) * length
    while wanted > tokens and not _has_room(machine, wanted, may_spill=False):
        wanted *= 0.9
    return max(tokens, round(wanted))


def fit_s(machine: Machine, tokens: int, row_tokens: float = 0.0) -> float:
    """Estimate the duration of a fit, given its tokens per model and the length of a domain row."""
    spec = machine.student
    gpus = machine.config.cluster.gpus_per_node
    nodes = machine.config.cluster.nodes if machine.has_gpu_allocation else 1
    ranks = max(1, nodes * gpus)
    # CPUs fit in fp32, which is several times slower than bf16 on those that have both.
    hardware = replace(machine.hardware, flops=machine.fp32_flops or machine.hardware.flops)
    seconds = START_S + fit_seconds(spec, 2 * tokens, hardware, ranks)
    if row_tokens > PROMPT_TOKENS[False]:
        seconds += attention_seconds(spec, tokens, row_tokens, hardware) / ranks
    return seconds + scratch_seconds(spec, 2 * tokens / nodes, gpus, _activation_limit(machine))


def fit_host_bytes(machine: Machine, tokens: float) -> float:
    """Estimate the host memory of a fit with this many tokens per model."""
    total = 2 * tokens
    spec = machine.student
    more_ranks = 0 if machine.on_gpu else cpu_ranks(spec) - 1
    rank_bytes = host_bytes(spec, 0, 0) + device_bytes(spec, 2, CHUNK_TOKENS["cpu"], gpu=False)
    gpus = machine.config.cluster.gpus_per_node
    return host_bytes(spec, total, gpus, _activation_limit(machine)) + more_ranks * rank_bytes


def fit_scratch_bytes(machine: Machine, tokens: float) -> float:
    """Estimate the scratch space of a fit with this many tokens per model."""
    total = 2 * tokens
    gpus = machine.config.cluster.gpus_per_node
    return scratch_bytes(machine.student, total, gpus, _activation_limit(machine))


def _tokens_in_memory(machine: Machine) -> float:
    """Return the most tokens per model that need no scratch space on a node with GPUs.

    If Slurm decides the node's memory, it is assumed to equal that of its GPUs.
    """
    assumed = machine.config.cluster.gpus_per_node * machine.hardware.memory
    per_token = activation_bytes(machine.student, 2, gpu=True)
    return _activation_limit(machine, assumed) / per_token


def _activation_limit(machine: Machine, assumed: float = math.inf) -> float:
    """Return the memory for activations. A node whose memory is unknown has `assumed` bytes."""
    config = machine.config
    memory = machine.host_memory or assumed
    if config.slurm:
        return activation_limit(memory, config.cluster.expected_environment())
    return activation_limit(memory) if scratch_directory() else math.inf


def fit_answer_tokens(machine: Machine, lengths: SampledLengths) -> int:
    """Return the number of answer tokens that the fit reads, which covers most thoughts."""
    return min(ANSWER_TOKENS[machine.on_gpu] + lengths.reasoning_room, machine.max_context // 2)
