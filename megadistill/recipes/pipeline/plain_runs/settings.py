"""The amount of work that `specialize` does, and the settings of its plain runs."""

import json
import math
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from megadistill.config.algorithm import TEACHER_WORDS
from megadistill.data.records import trainable_turns
from megadistill.recipes.pipeline.hardware.machine import TrainingLayout
from megadistill.recipes.pipeline.mixture.run import ROW_TOKENS
from megadistill.recipes.pipeline.presets import PlainMethod
from megadistill.recipes.pipeline.setup.comparison_sizes import ComparisonSizes
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages.run_configs import run_tree
from megadistill.trainer.planning.lengths import Lengths

POOL = "domain"

PAPER_BATCH = 16
PAPER_EPOCHS = 3
PAPER_EXAMPLES = 6000
PAPER_TOP_K = 512
"""The RAFT paper trains for three epochs on about 2,000 answers, in batches of 16."""
FACT_EPOCHS = 10
"""The epochs on facts. They need more than a skill, because each fact is in only one row."""
GPU_EXAMPLES = 32_000
CPU_TOKENS = 88_000
"""The default caps on RAFT: examples on GPUs, and prompt, answer and response tokens on CPUs."""
SFT_CAP_FACTOR = 4
"""SFT's cap relative to RAFT's. Its steps neither sample nor run a teacher, so they cost less."""
MIN_BATCH = 4
WANTED_STEPS = 32
"""A run with fewer steps than this gets a smaller batch instead."""
MIN_STEPS = 4


def answered_count(context: Context) -> int:
    """Count the training rows that have an answer."""
    return context.domain.train.count - context.domain.num_unanswered


def turns_per_row(context: Context) -> float:
    """Return the mean number of answers per answered row. Each becomes a row of the mixture."""
    file = context.domain.train.path
    return _count_turns(file, file.stat().st_mtime_ns) / answered_count(context)


@lru_cache(maxsize=4)
def _count_turns(file: Path, _version: int) -> int:
    with file.open("rb") as lines:
        return sum(len(trainable_turns(json.loads(line)["messages"])) for line in lines)


def mixture_steps(context: Context, rows_per_step: int, scale: float = 1.0) -> int:
    """Count the steps in which a run on the mixture sees as many answers as SFT would."""
    turns = round(examples_of("sft", context, scale) * turns_per_row(context))
    return max(WANTED_STEPS, math.ceil(turns / rows_per_step))


def examples_of(method: PlainMethod, context: Context, scale: float = 1.0) -> float:
    """Count the rows that a plain run draws, up to a cap that a budget may `scale`."""
    rows = answered_count(context)
    lengths = _lengths(context)
    row_tokens = lengths.prompt + lengths.answer + lengths.response
    cap = GPU_EXAMPLES if context.machine.on_gpu else CPU_TOKENS / row_tokens
    cap *= scale * (SFT_CAP_FACTOR if method == "sft" else 1)
    return min(cap, wanted_examples(rows, are_facts=context.domain.knowledge is not None))


def wanted_examples(rows: int, *, are_facts: bool = False) -> int:
    """Count the examples in one epoch of a large file, three of a small one, or ten of facts."""
    epochs = FACT_EPOCHS if are_facts else 1
    return max(epochs * rows, min(PAPER_EPOCHS * rows, PAPER_EXAMPLES))


def size_of(method: PlainMethod, context: Context, scale: float = 1.0) -> tuple[int, int]:
    """Choose the batch size and the steps of a plain run."""
    cluster = context.workspace.config.cluster
    gpus = cluster.nodes * cluster.gpus_per_node
    return batch_and_steps(examples_of(method, context, scale), answered_count(context), gpus)


def batch_and_steps(examples: float, rows: int, gpus: int) -> tuple[int, int]:
    """Choose a batch size and a number of steps. If possible, each GPU gets at least one row."""
    size = PAPER_BATCH
    while size > MIN_BATCH and examples < WANTED_STEPS * size:
        size //= 2
    size = min(max(size, gpus), rows)
    return size, max(MIN_STEPS, math.ceil(examples / size))


def layout(method: PlainMethod, context: Context, batch_size: int) -> TrainingLayout:
    """Find the layout of a plain run. Raises `ValueError` if none fits in memory."""
    tree = method_tree(method, context, batch_size)
    return context.machine.training_layout(tree, _lengths(context))


def method_tree(method: PlainMethod, context: Context, batch_size: int) -> dict[str, Any]:
    """Return the config of a plain run, without its steps, optimizer and layout."""
    machine = context.machine
    base = {"path": machine.config.base}
    tree = run_tree(
        machine,
        {POOL: context.domain.train.path},
        prompt_tokens=context.sizes.prompt_tokens,
        response_tokens=_response_tokens(context) if method == "raft" else None,
    )
    algorithm = {"kind": method, "pool": POOL, "max_tokens": row_limit(context)}
    if method == "raft":
        algorithm |= {"teacher": "original", "top_k": min(PAPER_TOP_K, machine.base.vocab_size)}
        tree["teachers"] = {"original": base}
    tree["batch"]["size"] = batch_size
    tree["data"]["keep_thinking"] = True
    if unanswered := context.domain.num_unanswered:
        tree["data"]["unusable"] = unanswered
    return tree | {"name": method, "student": base, "algorithm": algorithm}


def row_limit(context: Context) -> int:
    """Return the limit on a prompt plus its answer. RAFT's teacher reads both, and a response."""
    answer = min(context.domain.answer_tokens.longest, ROW_TOKENS // 2)
    wanted: int = max(ROW_TOKENS, context.sizes.prompt_tokens + answer)
    return min(wanted, context.machine.max_positions - _response_tokens(context) - TEACHER_WORDS)


def _lengths(context: Context) -> Lengths:
    domain = context.domain
    limit = _response_tokens(context)
    return Lengths(
        prompt=domain.prompt_tokens.mean,
        # The responses start out as the base model's, which are longer than most references.
        response=(min(context.response_tokens, limit) + limit) / 2,
        longest=limit,
        longest_prompt=context.longest_prompt,
        answer=domain.answer_tokens.mean,
        prefix=domain.prefix_tokens,
    )


def _whole_answer_tokens(context: Context) -> int:
    """Return a length that nearly all answers fit in, with room for another wording."""
    length = round(1.5 * context.domain.answer_tokens.p95) + 8
    return min(length, context.machine.max_context // 2)


def _response_tokens(context: Context) -> int:
    machine = context.machine
    config = context.workspace.config
    if config.max_tokens is None:
        answer_tokens = min(_whole_answer_tokens(context), machine.defaults.response_tokens)
        return min(context.lengths.domain.usual + answer_tokens, machine.max_positions // 4)
    room = machine.max_positions - context.sizes.prompt_tokens - TEACHER_WORDS
    if config.max_tokens > room:
        raise ValueError(
            f"max_tokens: found {config.max_tokens}, expected at most {room}, because the prompt "
            f"and the answer must also fit in the context of {machine.max_positions} tokens."
        )
    return config.max_tokens


def sizes_at(context: Context, scale: float) -> ComparisonSizes:
    """Choose the comparison's sizes. If it is affordable, answers are generated to their end."""
    machine = context.machine
    sizes = context.sizes_at(scale)
    affordable = round(math.sqrt(scale) * machine.defaults.whole_answer_tokens)
    if machine.config.answer_tokens or affordable < context.domain.answer_tokens.p95:
        return sizes
    whole = sizes.domain_thought_tokens + min(_whole_answer_tokens(context), affordable)
    whole = min(whole, machine.max_context - sizes.prompt_tokens)
    return replace(sizes, answer_tokens=max(sizes.answer_tokens, whole))
