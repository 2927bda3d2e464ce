"""The stage in which a pipeline fits a specialist and its base model on its mixture."""

import math
import os
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from pathlib import Path

from megadistill.config.data import FileSource
from megadistill.config.fit import FitConfig, SpecialistConfig
from megadistill.convert.families import read_spec
from megadistill.fitting.answers import with_answers
from megadistill.fitting.calibration import (
    Calibration,
    take_rows,
)
from megadistill.fitting.estimate import (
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
from megadistill.fitting.rows import count_tokens
from megadistill.fitting.scratch import activation_limit, scratch_directory, scratch_problem
from megadistill.fitting.sizes import (
    ANSWER_TOKENS,
    MIN_ROWS,
    PROMPT_TOKENS,
    USUAL_ANSWER,
    USUAL_PROMPT,
    default_tokens,
    gpu_tokens,
    thought_factor,
)
from megadistill.fitting.summary import FitSummary, read_summary
from megadistill.inference.model_argument import model_hash
from megadistill.inference.staging import ShardMaker
from megadistill.launch.workflow.allocation.spanning import SpanningStage
from megadistill.launch.workflow.shards import KnownFile, Runtime, ShardArguments, Upstream
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.mixture.files import SampledMixture
from megadistill.pipelines.mixture.recipe import DOMAIN, HINTED
from megadistill.pipelines.mixture.sizes import prompt_limit
from megadistill.pipelines.plan.comparison_sizes import NO_LENGTHS
from megadistill.pipelines.plan.machine import Machine
from megadistill.pipelines.stages.lengths import SampledLengths
from megadistill.pipelines.workspace.context import Context
from megadistill.planning.estimate import GIB
from megadistill.prepare.contexts import PairedRow
from megadistill.resolve import resolve
from megadistill.support.hashing import content_hash
from megadistill.support.progress import ShardProgress

START_S = 20.0
"""The time to start a fit's process, and to read and write the models."""
TOKEN_FACTORS = (0.5, 4.0)
"""The range of the factor by which a time budget scales the default number of tokens."""
USEFUL_FACTOR = 2
"""That factor without a budget. A mixture's rows have fewer answer tokens than those of `fit`."""
FEWEST_ANSWERS = 256
"""The answers per model for which a fit on GPUs uses scratch space. It is too slow for more."""
HOST_SHARE = 0.7
"""The fraction of a node's memory beyond which no more tokens are added."""


class FitArguments(ShardArguments):
    """A fit. The fields with defaults are for the queued jobs of versions 0.4 and 0.5."""

    calibration: KnownFile
    models: tuple[str, str]
    """The hashes of the specialist and the base model."""
    answers: Upstream | None = None
    previous: Upstream | None = None
    """The round whose rows this one starts from."""
    adds_mistakes: bool = False
    """Whether to add the rows that the model of `previous` gets wrong."""
    general_weight: float = 1.0
    gpus: Runtime[int]
    target: Runtime[Path]


def fit_round(directory: Path, arguments: FitArguments) -> None:
    """Write the fitted model to `target`, and its summary to `directory` (shard function)."""
    # These import torch.
    from megadistill.fitting.ranks import on_all_ranks  # noqa: PLC0415
    from megadistill.fitting.rounds import Round, calibration_of  # noqa: PLC0415

    if arguments.previous is None:
        unanswered = Calibration.read(arguments.calibration.path)
        calibration = with_answers(
            unanswered, arguments.answers.outputs if arguments.answers else []
        )
        previous = None
    else:
        calibration = calibration_of(arguments.previous.outputs[0])
        previous = _summary(arguments.previous.outputs[0])
    work = Round(
        calibration=calibration,
        previous=previous.model if previous and arguments.adds_mistakes else None,
        previous_fallbacks=previous.fallbacks if previous else {},
        copies_previous=False,
        general_weight=arguments.general_weight,
        target=arguments.target,
        work=directory,
        on_block=partial(ShardProgress.write, output=directory),
    )
    spec = read_spec(resolve("model", calibration.teachers[0].path))
    on_all_ranks(work.run, arguments.gpus, cpu_ranks(spec))


def fit_tokens(machine: Machine, scale: float, lengths: SampledLengths = NO_LENGTHS) -> int:
    """Return the calibration tokens per model. `scale` is 1 without a time budget.

    Thoughts make each answer longer, so more tokens are needed to cover as many kinds of prompts.
    """
    factor = USEFUL_FACTOR * min(scale, math.sqrt(scale))
    factor *= thought_factor(_answer_tokens(machine, lengths), gpu=machine.on_gpu)
    factor = min(max(factor, TOKEN_FACTORS[0]), TOKEN_FACTORS[1])
    checked = min(factor, 1)  # The check of the memory allows for this.
    needed = checked
    default = default_tokens(machine.student)
    if machine.on_gpu:
        # The square lets the shortest budgets reach the few tokens that the solver needs.
        share = min(scale**2, math.sqrt(scale), TOKEN_FACTORS[1])
        response = max(lengths.response_mean, lengths.general.mean + USUAL_ANSWER)
        wanted = gpu_tokens(machine.student, response)
        needed = min(factor, FEWEST_ANSWERS * (USUAL_PROMPT + response) / default)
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
    machine, domain = context.machine, context.domain
    length = min(domain.prompt_tokens.mean, context.longest_prompt) - domain.prefix_tokens
    wanted = min(MIN_ROWS * min(scale, 1), domain.train.count) * length
    while wanted > tokens and not _has_room(machine, wanted, may_spill=False):
        wanted *= 0.9
    return max(tokens, round(wanted))


def fit_s(machine: Machine, tokens: int, row_tokens: float = 0.0) -> float:
    """Estimate the duration of a fit, given its tokens per model and in a domain row."""
    spec, gpus = machine.student, machine.config.cluster.gpus_per_node
    nodes = machine.config.cluster.nodes if machine.has_gpu_allocation else 1
    seconds = START_S + fit_seconds(spec, 2 * tokens, machine.hardware, max(1, nodes * gpus))
    if row_tokens > PROMPT_TOKENS[False]:
        seconds += attention_seconds(spec, tokens, row_tokens, machine.hardware) / max(
            1, nodes * gpus
        )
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
    """Estimate the scratch space of that fit."""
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
        return activation_limit(memory, os.environ | config.cluster.environment)
    return activation_limit(memory) if scratch_directory() else math.inf


def _answer_tokens(machine: Machine, lengths: SampledLengths) -> int:
    """Return the part of an answer that is read. It reaches beyond most thoughts."""
    return min(ANSWER_TOKENS[machine.on_gpu] + lengths.reasoning_room, machine.max_context // 2)


def summary_of(stage: ShardedStage) -> FitSummary:
    """Read the result of a finished `fit_stage`."""
    return _summary(stage.outputs[0])


def _summary(directory: Path) -> FitSummary:
    summary = read_summary(directory)
    assert summary is not None
    return summary


def fit_stage(mixture: SampledMixture, specialist: str, tokens: int) -> ShardedStage:
    """Create the stage that fits `specialist` and the base model, and writes `models/fit-HASH`."""
    context = mixture.stage.context
    workspace, machine = context.workspace, context.machine
    gpus = workspace.config.cluster.gpus_per_node
    arguments = FitArguments(
        calibration=KnownFile.of(calibration_file(mixture, specialist, tokens)),
        models=(model_hash(specialist), model_hash(workspace.config.base)),
        gpus=gpus,
        target=workspace.models,
    )
    make = ShardMaker(gpu=machine.on_gpu, threads=None if gpus else machine.hardware.cores)
    shard = make("fit", fit_round, arguments, gpus)
    target = workspace.models / f"fit-{shard.key[:8]}"
    shard = replace(shard, arguments=arguments.model_copy(update={"target": target}))
    return SpanningStage.of(workspace.stage("fit", [shard], concurrency=1))


def calibration_file(mixture: SampledMixture, specialist: str, tokens: int) -> Path:
    """Write the mixture's last rows as those of a fit, so that a run begins with other ones."""
    context = mixture.stage.context
    config = context.workspace.config
    file = mixture.stage.file(f"calibration-{content_hash([specialist, tokens])[:8]}", ".json")
    if file.exists():
        return file
    source = FileSource(path=str(context.domain.train.path))
    settings = FitConfig(
        specialists=[SpecialistConfig(path=specialist, domain=source)],
        base=config.base,
        target=str(context.workspace.models),
        tokens=tokens,
        max_prompt_tokens=prompt_limit(context, mixture.stage.sizes.recipe),
        answer_tokens=_answer_tokens(context.machine, context.lengths),
        gpus=config.cluster.gpus_per_node,
        seed=config.seed,
        enable_thinking=config.enable_thinking,
        date=config.date,
    )
    parts = {part: rows[::-1] for part, rows in mixture.training.items() if part not in HINTED}
    calibration = take_rows(
        settings,
        parts.pop(DOMAIN),
        _interleaved(parts.values()),
        keep_thinking=mixture.stage.sizes.recipe.learns_references,
    )
    _check_repeats(context.machine, calibration)
    calibration.write(file)
    return file


def _interleaved(parts: Iterable[Sequence[PairedRow]]) -> list[PairedRow]:
    """Merge the parts so that every stretch of the result has their proportions."""
    placed = ((number / len(rows), row) for rows in parts for number, row in enumerate(rows))
    return [row for _, row in sorted(placed, key=itemgetter(0))]


def _check_repeats(machine: Machine, calibration: Calibration) -> None:
    """Raise `ValueError` if repeated prefixes exceed the budget, and with it the host's memory."""
    packing, memory = calibration.packing, machine.host_memory
    if packing is None or packing.free_repeats == 1 or memory is None:
        return
    held = [count_tokens(one.rows + one.unanswered, packing).held for one in calibration.teachers]
    if (needed := fit_host_bytes(machine, statistics.fmean(held))) > memory:
        raise ValueError(
            f"The fit needs {needed / GIB:.0f} GiB of host memory, but there are "
            f"{memory / GIB:.0f} GiB, because this model computes the prefix that rows share again "
            "for each row. Use more memory, or a shorter system prompt."
        )
