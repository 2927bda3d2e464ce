"""`megadistill plan` for a fit: prints its modeled time, memory and disk space."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from statistics import fmean
from typing import Self

from megadistill.common.locate import local
from megadistill.common.utils.model_files import ADAPTER_CONFIG
from megadistill.config.fit import FitConfig
from megadistill.config.inference import EngineConfig
from megadistill.launch.node_checks import count_gpus
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.computation import computation_problem
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit import estimate
from megadistill.recipes.fit.adapter_checks import adapter_problem
from megadistill.recipes.fit.calibration import ANSWERED_SHARE, PromptSurvey
from megadistill.recipes.fit.estimate import ADDED_SHARE, CHUNK_TOKENS
from megadistill.recipes.fit.scratch import (
    LIMIT_VARIABLE,
    activation_limit,
    scratch_directory,
    scratch_problem,
    usable_memory,
)
from megadistill.recipes.fit.sizes import (
    ANSWER_TOKENS,
    WORDY_MARGIN,
    tokens_for_rows,
    wanted_tokens,
)
from megadistill.trainer.planning.estimate import GIB
from megadistill.trainer.planning.hardware import GPUS, Hardware, HardwareName, measured_cpu

WIDTH = 38
"""The width of the column of labels."""
ASSUMED_MEMORY = 32 * GIB
"""The host memory for each GPU that is assumed if the plan is for another machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Node:
    """The GPUs and the host memory of the node that a plan is for."""

    gpus: int
    is_here: bool
    memory: float
    limit: float
    """The bytes of activations that stay in memory."""

    @classmethod
    def of(cls, gpus: int) -> Self:
        """Describe this machine if it has the GPUs, and otherwise an assumed node."""
        is_here = not gpus or count_gpus() >= gpus
        memory = usable_memory() if is_here else gpus * ASSUMED_MEMORY
        has_disk = not is_here or scratch_directory() is not None
        limit = activation_limit(memory) if has_disk else math.inf
        return cls(gpus=gpus, is_here=is_here, memory=memory, limit=limit)

    @property
    def description(self) -> str:
        subject = "This machine has" if self.is_here else "The node is assumed to have"
        memory = f"{subject} {self.memory / GIB:.0f} GiB of memory."
        if math.isinf(self.limit):
            return f"{memory} It holds all activations. To limit that, set TMPDIR to a disk."
        beyond = f"{self.limit / GIB:.1f} GiB ({LIMIT_VARIABLE})"
        return f"{memory} Activations beyond {beyond} go to scratch space."

    def problem(self, host: float, scratch: float) -> str | None:
        """Return why this machine lacks these bytes of memory and scratch space, or None."""
        if self.is_here and host > self.memory:
            return f"it needs {host / GIB:.1f} of {self.memory / GIB:.1f} GiB of host memory."
        return scratch_problem(scratch) if self.is_here else None


def describe_plan(
    config: FitConfig,
    name: HardwareName | None = None,
    price: float | None = None,
    surveys: Sequence[PromptSurvey] = (),
) -> Iterator[str]:
    """Yield the lines of the plan for one node. Only the base model's config is downloaded.

    `name` defaults to H100s if the fit has GPUs. `price` is that of one GPU-hour.
    """
    spec = read_spec(resolve_model(config.base, key="base", files=["config.json"]))
    yield from _mismatches(config)
    name = name or ("h100" if config.gpus else "cpu")
    hardware = measured_cpu(spec, "fp32", CHUNK_TOKENS["cpu"]) if name == "cpu" else GPUS[name]
    gpus = 0 if hardware.cores else max(1, config.gpus)
    place = f"{gpus} x {name}" if gpus else f"{hardware.cores} CPU core(s)"
    billions = spec.num_parameters / 1e9
    yield f"A fit of {billions:.2f}B parameters on {place}. All figures are modeled."
    if config.returns_specialist:
        disk = estimate.disk_bytes(config, 2 * spec.num_parameters)
        yield f"The general weight is 0, so it only copies the specialist ({disk / GIB:.1f} GiB)."
        if config.adapter_rank is not None:
            yield "It then fits an adapter of it, whose time and memory are not modeled."
        return
    yield config.intent_sentence
    node = _Node.of(gpus)
    in_memory = estimate.tokens_in_memory(config, spec, node.limit)
    for_rows = max((tokens_for_rows(one.prompts, in_memory) for one in surveys), default=0)
    tokens = config.tokens or max(for_rows, wanted_tokens(spec, gpu=gpus > 0, in_memory=in_memory))
    lengths = [row.prompt_length for one in surveys for row in one.prompts] or [1]
    yield from _survey_lines(surveys)
    if config.tokens is None:
        yield "Unless `tokens` is set, a model that reasons may get more tokens than shown here."
    yield f"It reads {tokens:,} tokens for each of {config.num_teachers} models in the first round."
    yield node.description
    seconds = _phases(config, spec, hardware, tokens, node, fmean(lengths, lengths))
    yield from _time_lines(seconds, gpus * price if price is not None and gpus else None)
    yield from _memory_lines(config, spec, hardware, tokens, node, max(lengths))


def _survey_lines(surveys: Sequence[PromptSurvey]) -> Iterator[str]:
    if not surveys:
        yield "The rows are assumed to be short, since they or the base model cannot be read here."
    for one in surveys:
        losses = [f"{count} are left out because {why}" for why, count in one.dropped.items()]
        if one.shortened:
            losses.append(f"{one.shortened} lose their oldest turns")
        if losses:
            yield f"Warning: Of {one.count} sampled rows of {one.name}, {'; '.join(losses)}."


def _memory_lines(
    config: FitConfig, spec: ModelSpec, hardware: Hardware, tokens: int, node: _Node, longest: int
) -> Iterator[str]:
    """Yield the memory and disk space of the last round, and whether it fits."""
    gpus = node.gpus
    disk = estimate.disk_bytes(config, 2 * spec.num_parameters)
    chunk_tokens = max(CHUNK_TOKENS["cuda" if gpus else "cpu"], longest)
    fitting = estimate.device_bytes(spec, config.num_teachers, chunk_tokens, gpu=gpus > 0)
    most_tokens = estimate.tokens_of_round(config, tokens, config.rounds)
    host = estimate.host_bytes(spec, most_tokens, gpus, node.limit)
    scratch = estimate.scratch_bytes(spec, most_tokens, gpus, node.limit)
    tp = estimate.engine_gpus(spec, hardware.memory) if gpus else 0
    if gpus:
        sizes = {
            "each GPU, fitting": fitting,
            f"each of {tp} GPU(s), sampling, at least": estimate.gpu_engine_bytes(spec, tp),
            "host memory": host,
        }
    else:
        fitting += host
        sizes = {"memory, fitting": fitting, "memory, sampling": estimate.cpu_engine_bytes(spec)}
    yield from _size_lines(sizes | {"scratch space": scratch, "disk, for 16-bit weights": disk})
    if tp > gpus:
        yield f"\nDoes not fit: sampling the answers takes {tp} of these GPUs."
    elif (peak := fitting if gpus else max(sizes.values())) > hardware.memory:
        yield f"\nDoes not fit: it needs {peak / GIB:.1f} of {hardware.memory / GIB:.1f} GiB."
    elif problem := node.problem(host, scratch):
        yield f"\nDoes not fit: {problem}"
    else:
        yield f"\nIt fits in {hardware.memory / GIB:.1f} GiB{' per GPU' if gpus else ''}."


def _time_lines(seconds: dict[str, float], hourly_cost: float | None) -> Iterator[str]:
    total_s = sum(seconds.values())
    yield "\nTime"
    for phase, duration_s in (seconds | {"total": total_s}).items():
        yield f"  {phase:<{WIDTH}}{timedelta(seconds=round(duration_s))!s:>9}"
    if hourly_cost is not None:
        yield f"  {'cost':<{WIDTH}}{hourly_cost * total_s / 3600:>9.2f}"


def _size_lines(sizes: dict[str, float]) -> Iterator[str]:
    yield "\nMemory and disk, in GiB"
    for part, size in sizes.items():
        yield f"  {part:<{WIDTH}}{size / GIB:>9.1f}"


def _mismatches(config: FitConfig) -> Iterator[str]:
    """Compare the configs of the local specialists with the base's. Others may not exist yet."""
    for specialist in config.specialists:
        directory = local("model", specialist.path)
        if directory is None or (directory / ADAPTER_CONFIG).exists():
            continue
        has_config = (directory / "config.json").exists()
        problem = computation_problem(directory, config.base) if has_config else None
        if has_config and config.adapter_rank is not None:
            problem = problem or adapter_problem(specialist.path, config.base)
        if problem:
            yield f"Warning: The fit would be rejected. {problem}"


def _phases(
    config: FitConfig, spec: ModelSpec, hardware: Hardware, tokens: int, node: _Node, length: float
) -> dict[str, float]:
    """Estimate the seconds of each phase, if the domain rows have answers and this `length`."""
    gpus = node.gpus
    ranks = max(1, gpus)
    seconds = {"answers": _answer_seconds(config, spec, hardware, tokens, gpus)}
    for number in range(1, config.rounds + 1):
        total = estimate.tokens_of_round(config, tokens, number)
        round_s = estimate.fit_seconds(spec, total, hardware, ranks)
        round_s += estimate.scratch_seconds(spec, total, gpus, node.limit)
        in_domains = total * len(config.specialists) / config.num_teachers
        round_s += estimate.attention_seconds(spec, in_domains, length, hardware) / ranks
        solve_s = round_s
        if number > 1:
            checked = config.num_teachers * tokens * (ADDED_SHARE if gpus else 1)
            round_s += estimate.check_seconds(spec, checked, hardware, ranks)
        seconds[f"round {number}"] = round_s
    if config.adapter_rank is not None:
        seconds["adapter"] = solve_s  # It reads the last round's rows once more.
    return seconds


def _answer_seconds(
    config: FitConfig, spec: ModelSpec, hardware: Hardware, tokens: int, gpus: int
) -> float:
    """Estimate the seconds of measuring the answers' lengths, and of the base model's answers."""
    length = config.answer_tokens or ANSWER_TOKENS[gpus > 0]
    length_sample_s = 0.0
    if length > WORDY_MARGIN:
        length_sample_s = estimate.answer_seconds(spec, 0, WORDY_MARGIN, hardware)
    if not gpus:
        return length_sample_s + estimate.answer_seconds(
            spec, ANSWERED_SHARE * tokens, length, hardware
        )
    engines = max(1, gpus // estimate.engine_gpus(spec, hardware.memory))
    sampled = tokens * (1 + ADDED_SHARE * (config.rounds - 1)) / engines
    steps = length + round(sampled / EngineConfig().max_num_seqs)
    return length_sample_s + estimate.answer_seconds(spec, sampled, steps, hardware)
