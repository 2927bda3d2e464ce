"""The last phases of `recover --adapter-rank`: fit and test the returned model's adapter."""

from collections.abc import Generator
from dataclasses import replace
from functools import partial
from pathlib import Path

from megadistill.inference.model_argument import model_hash
from megadistill.inference.staging import ShardMaker
from megadistill.launch.workflow.allocation.spanning import SpanningStage
from megadistill.launch.workflow.phases import Phase, StageFailedError
from megadistill.launch.workflow.shards import Runtime, ShardArguments, Upstream
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.comparison import Comparison, measurements
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.final_test import final_comparison
from megadistill.pipelines.fits import Fits
from megadistill.pipelines.recover.fitting import FittingRecovery
from megadistill.pipelines.report.findings import ADAPTER, Findings, Tested
from megadistill.pipelines.search import as_part_of_stage
from megadistill.support.progress import ShardProgress

TEST_STAGE = "adapter-test"
NO_FIT = "No adapter was written, because it needs the rows of a fit, and this work made none."


class AdapterArguments(ShardArguments):
    """The fit of an adapter."""

    hashes: tuple[str, str]
    """The hashes of the returned model and the base model."""
    base: str
    rank: int
    rows: Upstream
    """The round of the fit whose rows are read."""
    model: Runtime[str]
    gpus: Runtime[int]
    adapter: Runtime[Path]
    merged: Runtime[Path]


def fit_adapter(directory: Path, arguments: AdapterArguments) -> None:
    """Write the adapter, and the base model with it merged in (shard function)."""
    # These import torch.
    from megadistill.fitting.adapter import AdapterFit, adapter_rows  # noqa: PLC0415
    from megadistill.fitting.ranks import is_first_process, on_all_ranks  # noqa: PLC0415
    from megadistill.fitting.rounds import calibration_of  # noqa: PLC0415

    fit = AdapterFit(
        model=arguments.model,
        base=arguments.base,
        rank=arguments.rank,
        rows=adapter_rows(calibration_of(arguments.rows.outputs[0])),
        target=arguments.adapter,
        on_block=partial(ShardProgress.write, output=directory),
    )
    on_all_ranks(fit.run, arguments.gpus)
    if is_first_process() and not arguments.merged.exists():
        fit.write_merged(arguments.merged)


def adapter_s(fits: Fits, sizes: ComparisonSizes) -> float:
    """Estimate the duration of both phases."""
    context = replace(fits.context, sizes=sizes)
    return fits.round_s(1) + context.machine.merge_s + Comparison(context).measure_s(1, "test")


def with_adapter(
    recovery: FittingRecovery, findings: Findings, base: str
) -> Generator[Phase, None, Findings]:
    """Add an adapter and its results to the findings, or else the failure that prevented it.

    `base` is the user's own name of the base model, of which the recovery may use a resized copy.
    """
    if findings.returned is None:
        return findings
    context = recovery.context
    comparison = final_comparison(context)
    test_s = comparison.measure_s(1, findings.split, with_base=False)
    try:
        with as_part_of_stage(ADAPTER):
            stage = _stage(recovery, findings.tested[findings.returned].path, base)
        fit_s = recovery.search.fits.round_s(1) + context.machine.merge_s
        yield Phase("Fitting the adapter", [stage], fit_s, test_s, may_fail=True)
        arguments = stage.shards[0].arguments
        findings = replace(findings, adapter=arguments.adapter)
        paths = {ADAPTER: str(arguments.merged)}
        with as_part_of_stage(TEST_STAGE):
            test = comparison.measure_stage(TEST_STAGE, paths, findings.split)
        yield Phase("Testing the adapter", [test], test_s, 0.0, may_fail=True)
        tested = Tested(
            label=f"LoRA adapter of rank {arguments.rank}",
            path=paths[ADAPTER],
            measurement=measurements(test, paths)[ADAPTER],
        )
        findings = replace(findings, tested={**findings.tested, ADAPTER: tested})
    except StageFailedError as error:
        findings = replace(findings, failures=(*findings.failures, str(error)))
    return replace(findings, minutes=recovery.timeline.driver.spent_s() / 60)


def _stage(recovery: FittingRecovery, model: str, base: str) -> ShardedStage:
    """Create the stage that writes `models/adapter-HASH` and `models/adapter-HASH-merged`."""
    workspace = recovery.workspace
    machine = recovery.context.machine
    rounds = recovery.search.stages
    rows = rounds.get("fit-2", rounds["fit-1"])
    gpus = workspace.config.cluster.gpus_per_node
    assert recovery.config.adapter_rank is not None
    arguments = AdapterArguments(
        hashes=(model_hash(model), model_hash(base)),
        base=base,
        rank=recovery.config.adapter_rank,
        rows=rows.upstream(rows.shards),
        model=model,
        gpus=gpus,
        adapter=workspace.models,
        merged=workspace.models,
    )
    make = ShardMaker(gpu=machine.on_gpu, threads=None if gpus else machine.hardware.cores)
    shard = make(ADAPTER, fit_adapter, arguments, gpus)
    name = f"{ADAPTER}-{shard.key[:8]}"
    paths = {"adapter": workspace.models / name, "merged": workspace.models / f"{name}-merged"}
    shard = replace(shard, arguments=arguments.model_copy(update=paths))
    return SpanningStage.of(workspace.stage(ADAPTER, [shard], concurrency=1))
