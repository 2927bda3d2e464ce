"""The stages in which a pipeline fits a specialist and its base model."""

import math
import os
import statistics
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

from megadistill.config.data import FileSource
from megadistill.config.fit import FitConfig, SpecialistConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.convert.families import read_spec
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.fitting.answers import answer_shards, with_answers
from megadistill.fitting.calibration import (
    ANSWERED_SHARE,
    GROUP_FILL,
    SAMPLED_FILL,
    Calibration,
    choose_rows,
)
from megadistill.fitting.estimate import (
    ADDED_SHARE,
    CHUNK_TOKENS,
    activation_bytes,
    cpu_ranks,
    device_bytes,
    fit_seconds,
    host_bytes,
    scratch_bytes,
    scratch_seconds,
)
from megadistill.fitting.rows import count_tokens
from megadistill.fitting.scratch import activation_limit, scratch_directory
from megadistill.fitting.sizes import (
    ANSWER_TOKENS,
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
from megadistill.pipelines.ability_rows import NO_ABILITIES, AbilityRows
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.comparison_sizes import NO_LENGTHS
from megadistill.pipelines.context import Context
from megadistill.pipelines.lengths import SampledLengths
from megadistill.pipelines.machine import Machine
from megadistill.planning.estimate import GIB, Lengths
from megadistill.resolve import resolve
from megadistill.support.hashing import content_hash
from megadistill.support.progress import ShardProgress

START_S = 20.0
"""The time to start a fit's process, and to read and write the models."""
CHECK_COST = 0.4
"""The cost of checking a token for wrong rows, relative to fitting it."""
GENERAL_ROWS = 3
"""The general rows for each given prompt, since requests are also written for the contexts."""
PACKAGED_ROWS = 916
CONTEXT_TOKENS = 64
"""The assumed tokens that a context adds to a domain row."""
WAVES = 2
"""The usual number of waves in which a pool is answered."""
TOKEN_FACTORS = (0.5, 4.0)
"""The range of the factor by which a time budget scales the default number of tokens."""
DEFAULT_ANSWER_SHARE = 0.5
MIN_ANSWER_SHARE = 0.25
"""The part of the usual answer that a fit of the default size reads, and the least for any fit."""
HOST_SHARE = 0.7
"""The fraction of a node's memory beyond which no more tokens are added."""


@dataclass(frozen=True, slots=True)
class Engines:
    """The engines that share the answers. They are stored, since the fits' keys depend on them."""

    count: int
    bf16: bool | None = None
    answer_tokens: int | None = None


class FitArguments(ShardArguments):
    """One round of a fit."""

    calibration: KnownFile
    models: tuple[str, str]
    """The hashes of the specialist and the base model."""
    answers: Upstream
    previous: Upstream | None
    """The round whose rows this one starts from."""
    adds_mistakes: bool
    """Whether to add the rows that the model of `previous` gets wrong."""
    general_weight: float
    gpus: Runtime[int]
    target: Runtime[Path]


def fit_round(directory: Path, arguments: FitArguments) -> None:
    """Write the fitted model to `target`, and its summary to `directory` (shard function)."""
    # These import torch.
    from megadistill.fitting.ranks import on_all_ranks  # noqa: PLC0415
    from megadistill.fitting.rounds import Round, calibration_of  # noqa: PLC0415

    if arguments.previous is None:
        unanswered = Calibration.read(arguments.calibration.path)
        calibration = with_answers(unanswered, arguments.answers.outputs)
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


def fit_tokens(
    machine: Machine,
    effort: float,
    lengths: SampledLengths = NO_LENGTHS,
    abilities: AbilityRows = NO_ABILITIES,
    least_effort: float = 0.0,
) -> int:
    """Return the calibration tokens per model for an effort, which is 1 without a time budget.

    Thoughts make each answer longer, so more tokens are needed to cover as many kinds of prompts.
    The tokens of `abilities` are additional, unless time or memory is short. The effort is
    raised to `least_effort` as far as the memory allows.
    """
    for_thoughts = thought_factor(_answer_tokens(machine, lengths), gpu=machine.on_gpu)
    # The check of the memory allows for this.
    checked = min(max(math.sqrt(effort) * for_thoughts, TOKEN_FACTORS[0]), 1)
    effort = max(effort, least_effort)
    factor = math.sqrt(effort) * for_thoughts
    added = size_factor(abilities)
    factor = max(added * min(factor, TOKEN_FACTORS[1]), TOKEN_FACTORS[0])
    default = default_tokens(machine.student)
    if machine.on_gpu:
        # The square lets the lowest efforts reach the few tokens that the solver needs.
        scale = min(effort**2, math.sqrt(effort), TOKEN_FACTORS[1])
        response = max(lengths.response_mean, lengths.general.mean + USUAL_ANSWER)
        wanted = gpu_tokens(machine.student, response)
        raised = min(added * scale * wanted, _tokens_in_memory(machine))
        factor = max(factor, raised / default)
    limit = HOST_SHARE * (machine.host_memory or math.inf)
    # Scratch space is too slow for tokens that the solver does not need.
    while factor > checked and (
        fit_host_bytes(machine, factor * default) > limit
        or fit_scratch_bytes(machine, factor * default) > 0
    ):
        factor = max(checked, 0.9 * factor)
    return round(factor * default / added)


def size_factor(abilities: AbilityRows) -> float:
    """Return the factor by which the prompts for abilities raise the tokens of both models."""
    return 1 + abilities.token_share / 2


def fit_host_bytes(machine: Machine, tokens: float) -> float:
    """Estimate the host memory of a fit's last round, if the first has `tokens` per model."""
    total = 2 * tokens * (1 + ADDED_SHARE)
    spec = machine.student
    more_ranks = 0 if machine.on_gpu else cpu_ranks(spec) - 1
    rank_bytes = host_bytes(spec, 0, 0) + device_bytes(spec, 2, CHUNK_TOKENS["cpu"], gpu=False)
    gpus = machine.config.cluster.gpus_per_node
    return host_bytes(spec, total, gpus, _activation_limit(machine)) + more_ranks * rank_bytes


def fit_scratch_bytes(machine: Machine, tokens: float) -> float:
    """Estimate the scratch space of that round."""
    total = 2 * tokens * (1 + ADDED_SHARE)
    gpus = machine.config.cluster.gpus_per_node
    return scratch_bytes(machine.student, total, gpus, _activation_limit(machine))


def _tokens_in_memory(machine: Machine) -> float:
    """Return the most tokens per model that need no scratch space on a node with GPUs.

    If Slurm decides the node's memory, it is assumed to equal that of its GPUs.
    """
    assumed = machine.config.cluster.gpus_per_node * machine.hardware.memory
    per_token = activation_bytes(machine.student, 2 * (1 + ADDED_SHARE), gpu=True)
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
    """Read the result of a finished `Fits.round_stage`."""
    return _summary(stage.outputs[0])


def _summary(directory: Path) -> FitSummary:
    summary = read_summary(directory)
    assert summary is not None
    return summary


@dataclass(frozen=True, slots=True, kw_only=True)
class _Expected:
    """The rows that one kind of pool is expected to give the first round."""

    count: float
    lengths: Lengths
    sampled: float = 1.0
    """The fraction of them that need an answer."""

    @property
    def tokens(self) -> float:
        return self.count * (self.lengths.prompt + self.lengths.response)

    def within(self, budget: float) -> "_Expected":
        return replace(self, count=self.count * min(1, budget / max(1, self.tokens)))


@dataclass(frozen=True, kw_only=True)
class Fits:
    """The fits of one specialist, on the training rows of a pipeline."""

    context: Context
    specialist: str
    tokens: int
    """The calibration tokens per model in the first round."""
    rounds: int

    def answers_stage(self) -> ShardedStage:
        """Create the stage in which the models answer the calibration prompts."""
        machine, workspace = self.context.machine, self.context.workspace
        stored = self._engines
        engine = Comparison(self.context).served(self.specialist).engine
        shards = answer_shards(
            self._calibration, engine, engines=stored.count, gpu=machine.on_gpu, bf16=stored.bf16
        )
        return workspace.stage("calibration", shards, concurrency=machine.workers)

    def round_stage(
        self,
        name: str,
        previous: ShardedStage | None = None,
        *,
        adds_mistakes: bool = False,
        general_weight: float = 1.0,
    ) -> ShardedStage:
        """Create the stage of one round, which writes `models/NAME-HASH`."""
        workspace = self.context.workspace
        machine = self.context.machine
        gpus = workspace.config.cluster.gpus_per_node
        answers = self.answers_stage()
        arguments = FitArguments(
            calibration=KnownFile.of(self._calibration),
            models=self._hashes,
            answers=answers.upstream(answers.shards),
            previous=None if previous is None else previous.upstream(previous.shards),
            adds_mistakes=adds_mistakes,
            general_weight=general_weight,
            gpus=gpus,
            target=workspace.models,
        )
        make = ShardMaker(gpu=machine.on_gpu, threads=None if gpus else machine.hardware.cores)
        shard = make(name, fit_round, arguments, gpus)
        target = workspace.models / f"{name}-{shard.key[:8]}"
        shard = replace(shard, arguments=arguments.model_copy(update={"target": target}))
        return SpanningStage.of(workspace.stage(name, [shard], concurrency=1))

    def answers_s(self) -> float:
        """Estimate the duration of `answers_stage`."""
        if self._in_pools:
            return self._pools_s()
        machine = self.context.machine
        domain = self.context.domain
        limit = self._answer_tokens
        prompt = self.context.general.prompt_tokens.mean
        lengths = Lengths(prompt=prompt, response=SAMPLED_FILL * limit, longest=limit)
        unanswered = 1 if self._samples_answers else domain.num_unanswered / domain.train.count
        share = ANSWERED_SHARE + unanswered
        count = math.ceil(share * self.tokens / lengths.response / machine.workers)
        return machine.shards_s(1, machine.generation_s(count, lengths) + self._abilities_s(limit))

    def round_s(self, number: int) -> float:
        """Estimate the duration of the round with this number, starting from 1."""
        machine = self.context.machine
        gpus = machine.config.cluster.gpus_per_node
        nodes = machine.config.cluster.nodes if machine.has_gpu_allocation else 1
        tokens = 2 * self.tokens * size_factor(self.context.abilities)
        checked = 1.0
        if self._in_pools:
            tokens = sum(one.tokens for one in self._expected)
            checked = ADDED_SHARE
        seconds = fit_seconds(machine.student, tokens, machine.hardware, max(1, nodes * gpus))
        seconds += scratch_seconds(
            machine.student, tokens / nodes, gpus, _activation_limit(machine)
        )
        return START_S + seconds * (1.0 if number == 1 else 1 + ADDED_SHARE + CHECK_COST * checked)

    def _pools_s(self) -> float:
        """Estimate the duration of `answers_stage`, in which the two models share the engines."""
        machine = self.context.machine
        domain, *general = self._expected
        sides = [general, [domain]] if domain.sampled else [general]
        with_spare = 1 + (self.rounds - 1) * ADDED_SHARE
        seconds = []
        for pools in sides:
            counts = [with_spare * one.sampled * one.count for one in pools]
            share = WAVES * max(1, machine.workers // len(sides))
            weights = [count / sum(counts) for count in counts]
            lengths = Lengths(
                prompt=statistics.fmean([one.lengths.prompt for one in pools], weights),
                response=statistics.fmean([one.lengths.response for one in pools], weights),
                longest=self._answer_tokens,
            )
            wave_s = machine.generation_s(math.ceil(sum(counts) / share), lengths)
            seconds.append(machine.shards_s(1, WAVES * wave_s))
        return max(seconds) if machine.workers >= len(sides) else sum(seconds)

    @property
    def _expected(self) -> tuple[_Expected, _Expected, _Expected]:
        """The domain's rows, the general ones and the abilities'. Any may run out of prompts."""
        context = self.context
        domain, abilities = context.domain, context.abilities
        limit = self._answer_tokens

        def lengths(prompt: float, response: float) -> Lengths:
            return Lengths(prompt=prompt, response=max(1, min(response, limit)), longest=limit)

        sampled = 1.0 if self._samples_answers else domain.num_unanswered / domain.train.count
        if self._keeps_thinking and context.lengths.response_mean:
            sampled = max(sampled, 0.5)  # Half of the tokens are the specialist's own answers.
        prompt = domain.prompt_tokens.mean + CONTEXT_TOKENS
        own = _Expected(
            count=domain.train.count,
            lengths=lengths(prompt, context.response_tokens),
            sampled=sampled,
        )
        response = context.lengths.general.mean + USUAL_ANSWER
        general = _Expected(
            count=GENERAL_ROWS * (PACKAGED_ROWS + context.general.train.count),
            lengths=lengths(USUAL_PROMPT, response),
        ).within(self.tokens)
        added = _Expected(count=abilities.count, lengths=lengths(abilities.mean_tokens, response))
        return (
            own.within(self.tokens),
            general,
            added.within(abilities.token_share * general.tokens),
        )

    @property
    def _in_pools(self) -> bool:
        """Whether the rows are budgeted by the lengths of their sampled answers."""
        context = self.context
        reasons = context.lengths.reasoning_room > 0
        return (context.machine.on_gpu or reasons) and not context.is_legacy

    def _abilities_s(self, limit: int) -> float:
        """Estimate one engine's time for the answers to the abilities' rows and spare rows."""
        machine = self.context.machine
        abilities = self.context.abilities
        lengths = Lengths(prompt=abilities.mean_tokens, response=GROUP_FILL * limit, longest=limit)
        tokens = self.rounds * abilities.token_share * self.tokens / machine.workers
        return machine.generation_s(
            math.ceil(tokens / (lengths.prompt + lengths.response)), lengths
        )

    @property
    def _answer_tokens(self) -> int:
        """The part of an answer that is read. A small fit needs many prompts more than it needs
        long answers, unless these begin with thoughts or show a lost ability.
        """
        context = self.context
        usual = _answer_tokens(context.machine, context.lengths)
        if context.is_legacy or context.lengths.reasoning_room:
            return usual
        share = self.tokens / default_tokens(context.machine.student)
        share *= 1 if context.abilities.files else DEFAULT_ANSWER_SHARE
        return math.ceil(usual * min(max(share, MIN_ANSWER_SHARE), 1))

    @property
    def _engines(self) -> Engines:
        machine = self.context.machine
        answer_tokens = self._answer_tokens
        engines = Engines(machine.workers, bf16=machine.on_gpu, answer_tokens=answer_tokens)
        return self.context.workspace.decided("calibration", Engines, lambda: engines)

    @property
    def _samples_answers(self) -> bool:
        """Whether the specialist reasons, and so writes other texts than the references."""
        is_given = isinstance(self.context.workspace.config, RecoverConfig)
        return is_given and self.context.lengths.response_mean > 0

    @property
    def _keeps_thinking(self) -> bool:
        """Whether `specialize` trained the specialist, with `data.keep_thinking`."""
        is_given = isinstance(self.context.workspace.config, RecoverConfig)
        return not (is_given or self.context.is_legacy)

    @cached_property
    def _hashes(self) -> tuple[str, str]:
        return model_hash(self.specialist), model_hash(self.context.workspace.config.base)

    @cached_property
    def _calibration(self) -> Path:
        """The file with the rows, which is written if it does not exist."""
        context = self.context
        config = context.workspace.config
        answer_tokens = self._engines.answer_tokens
        names = [file.name for file in context.abilities.files]
        version = content_hash([self._hashes, self.tokens, self.rounds, answer_tokens, *names])[:8]
        file = context.workspace.data / f"calibration-{version}.json"
        if not file.exists():
            domain = FileSource(path=str(context.domain.train.path), ignore=(PASSAGE,))
            general = context.general.train
            specialist = SpecialistConfig(
                path=self.specialist, domain=domain, sample_answers=self._samples_answers
            )
            settings = FitConfig(
                specialists=[specialist],
                base=config.base,
                target=str(context.workspace.models),
                general=FileSource(path=str(general.path)) if general.count else None,
                tokens=self.tokens,
                answer_tokens=answer_tokens,
                rounds=self.rounds,
                contexts=not context.is_legacy,
                gpus=config.cluster.gpus_per_node,
                seed=config.seed,
                enable_thinking=config.enable_thinking,
                date=config.date,
            )
            general_tokens = round(self._expected[1].tokens) if self._in_pools else self.tokens
            calibration = choose_rows(
                settings,
                context.abilities.groups(general_tokens),
                keep_thinking=self._keeps_thinking,
                in_pools=self._in_pools,
                is_legacy=context.is_legacy,
            )
            _check_repeats(context.machine, calibration)
            calibration.write(file)
        return file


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
