"""The stage in which a pipeline fits a specialist and its base model on its mixture.

The mixture already has its answers, so the fit is a single round of `recipes/fit/rounds.py`.
"""

import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.progress import ShardProgress
from megadistill.config.data import FileSource
from megadistill.config.fit import FitConfig, SpecialistConfig
from megadistill.inference.model_argument import model_hash
from megadistill.inference.staging import ShardMaker
from megadistill.launch.workflow.shards import KnownFile, Runtime, ShardArguments, shard_function
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit.calibration import Calibration, take_rows
from megadistill.recipes.fit.estimate import (
    cpu_ranks,
)
from megadistill.recipes.fit.rows import count_tokens
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.mixture.composition import DOMAIN, NOT_FITTED
from megadistill.recipes.pipeline.mixture.files import SampledMixture
from megadistill.recipes.pipeline.mixture.sizes import prompt_limit
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.fit_sizes import fit_answer_tokens, fit_host_bytes
from megadistill.recipes.prompts.contexts import PairedRow
from megadistill.recipes.scheduler.allocation.spanning import SpanningStage
from megadistill.trainer.planning.estimate import GIB

if TYPE_CHECKING:
    from megadistill.recipes.fit.rounds import Round


class FitArguments(ShardArguments):
    """Arguments of `fit_round`."""

    calibration: KnownFile
    models: tuple[str, str]
    """The hashes of the specialist and the base model."""
    gpus: Runtime[int]
    target: Runtime[Path]
    # These never vary, but they are part of the stored key that names the model's directory.
    answers: None = None
    previous: None = None
    adds_mistakes: Literal[False] = False
    general_weight: float = 1.0


@shard_function("pipelines.fits:fit_round")
def fit_round(directory: Path, arguments: FitArguments) -> None:
    """Write the fitted model to `target`, and its summary to `directory`."""
    from megadistill.recipes.fit.rounds import Round, RoundStart  # noqa: PLC0415 - it imports torch

    work = Round(
        start=RoundStart(Calibration.read(arguments.calibration.path)),
        general_weight=arguments.general_weight,
        target=arguments.target,
        work=directory,
    )
    run_round(work, arguments.gpus)


def run_round(work: Round, gpus: int) -> None:
    """Run a round on all ranks, as a shard that reports its progress."""
    from megadistill.recipes.fit.ranks import on_all_ranks  # noqa: PLC0415 - it imports torch

    work = replace(work, on_block=partial(ShardProgress.write, output=work.work))
    spec = read_spec(resolve_model(work.start.calibration.teachers[0].path))
    on_all_ranks(work.run, gpus, cpu_ranks(spec))


def fit_stage(mixture: SampledMixture, specialist: str, tokens: int) -> ShardedStage:
    """Create the stage that fits `specialist` and the base model, and writes `models/fit-HASH`."""
    context = mixture.stage.context
    workspace = context.workspace
    arguments = FitArguments(
        calibration=KnownFile.of(calibration_file(mixture, specialist, tokens)),
        models=(model_hash(specialist), model_hash(workspace.config.base)),
        gpus=workspace.config.cluster.gpus_per_node,
        target=workspace.models,
    )
    return solver_stage(context, "fit", fit_round, arguments, target="fit-{hash}")


def solver_stage[Arguments: ShardArguments](
    context: Context,
    name: str,
    function: Callable[[Path, Arguments], None],
    arguments: Arguments,
    **outputs: str,
) -> ShardedStage:
    """Create a stage whose only shard uses all of the pipeline's GPUs or CPU cores.

    `outputs` sets fields of `arguments` to folders in `models/`, with the shard's key for `{hash}`.
    """
    workspace = context.workspace
    machine = context.machine
    gpus = workspace.config.cluster.gpus_per_node
    make = ShardMaker(gpu=machine.on_gpu, threads=None if gpus else machine.hardware.cores)
    shard = make(name, function, arguments, gpus)
    paths = {key: workspace.models / one.format(hash=shard.key[:8]) for key, one in outputs.items()}
    shard = replace(shard, arguments=arguments.model_copy(update=paths))
    return SpanningStage.of(workspace.stage(name, [shard], concurrency=1))


def calibration_file(mixture: SampledMixture, specialist: str, tokens: int) -> Path:
    """Write the fit's rows. They come from the mixture's end, so training starts on unseen rows."""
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
        answer_tokens=fit_answer_tokens(context.machine, context.lengths),
        gpus=config.cluster.gpus_per_node,
        seed=config.seed,
        enable_thinking=config.enable_thinking,
        date=config.date,
    )
    parts = {part: rows[::-1] for part, rows in mixture.training.items() if part not in NOT_FITTED}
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
    """Raise `ValueError` if recomputing the shared prefix for each row needs too much memory."""
    packing = calibration.packing
    memory = machine.host_memory
    if packing is None or packing.free_repeats == 1 or memory is None:
        return
    held = [count_tokens(one.rows + one.unanswered, packing).held for one in calibration.teachers]
    if (needed := fit_host_bytes(machine, statistics.fmean(held))) > memory:
        raise ValueError(
            f"The fit needs {needed / GIB:.0f} GiB of host memory, but there are "
            f"{memory / GIB:.0f} GiB, because this model computes the prefix that rows share again "
            "for each row. Use more memory, or a shorter system prompt."
        )
