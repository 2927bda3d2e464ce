"""The last phases of `recover --adapter-rank`: fit and test the returned model's adapter."""

from collections.abc import Generator
from dataclasses import replace
from functools import partial
from pathlib import Path

from megadistill.common.utils.progress import ShardProgress
from megadistill.config.fields import added_setting
from megadistill.config.pipelines import RecoverConfig
from megadistill.inference.model_argument import model_hash
from megadistill.launch.workflow.shards import (
    KnownFile,
    Runtime,
    ShardArguments,
    Upstream,
    shard_function,
)
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.pipeline.choosing.comparison import Comparison, measurements
from megadistill.recipes.pipeline.phases.fits import calibration_file, solver_stage
from megadistill.recipes.pipeline.phases.work import Work, errors_as_stage_failure
from megadistill.recipes.pipeline.scores.findings import ADAPTER, Findings, Tested
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.fit_sizes import fit_s
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.recipes.scheduler.phases import Phase, StageFailedError

TEST_STAGE = "adapter-test"
NO_FIT = "No adapter was written, because it needs the rows of a fit, and this work made none."


class AdapterArguments(ShardArguments):
    """The fit of an adapter."""

    hashes: tuple[str, str]
    """The hashes of the returned model and the base model."""
    base: str
    rank: int
    rows: Upstream | None
    calibration: KnownFile | None = added_setting(None)
    """The rows are in this file, or else in the output of the head start's fit, which is `rows`."""
    model: Runtime[str]
    gpus: Runtime[int]
    adapter: Runtime[Path]
    merged: Runtime[Path]


@shard_function("pipelines.recover.adapter:fit_adapter")
def fit_adapter(directory: Path, arguments: AdapterArguments) -> None:
    """Write the adapter, and the base model with it merged in."""
    # These import torch.
    from megadistill.recipes.fit.adapter import AdapterFit, adapter_rows  # noqa: PLC0415
    from megadistill.recipes.fit.ranks import is_first_process, on_all_ranks  # noqa: PLC0415
    from megadistill.recipes.fit.rounds import calibration_of  # noqa: PLC0415

    if arguments.calibration is not None:
        calibration = Calibration.read(arguments.calibration.path)
    else:
        assert arguments.rows is not None
        calibration = calibration_of(arguments.rows.outputs[0])
    fit = AdapterFit(
        model=arguments.model,
        base=arguments.base,
        rank=arguments.rank,
        rows=adapter_rows(calibration),
        target=arguments.adapter,
        on_block=partial(ShardProgress.write, output=directory),
    )
    on_all_ranks(fit.run, arguments.gpus)
    if is_first_process() and not arguments.merged.exists():
        fit.write_merged(arguments.merged)


def adapter_s(context: Context, plan: Plan) -> tuple[float, float]:
    """Estimate the time to fit the adapter, and the time to test it."""
    test_s = Comparison(replace(context, sizes=plan.sizes)).measure_s(1, "test", with_base=False)
    return fit_s(context.machine, plan.fit_tokens) + context.machine.merge_s, test_s


def with_adapter(
    work: Work, findings: Findings, base: str, fit_rows: Upstream | None
) -> Generator[Phase, None, Findings]:
    """Add an adapter and its results to the findings, or else the failure that prevented it.

    `base` is the user's own name of the base model, of which the recovery may use a resized copy.
    """
    if findings.returned is None:
        return findings
    if work.plan.mixture is None and fit_rows is None:
        return replace(findings, caveats=(*findings.caveats, NO_FIT))
    comparison = Comparison(work.context)
    fitting_s, test_s = adapter_s(work.context, work.plan)
    try:
        with errors_as_stage_failure(ADAPTER):
            stage = _stage(work, findings.tested[findings.returned].path, base, fit_rows)
        yield Phase("Fitting the adapter", [stage], fitting_s, test_s, may_fail=True)
        arguments = stage.shards[0].arguments
        findings = replace(findings, adapter=arguments.adapter)
        paths = {ADAPTER: str(arguments.merged)}
        with errors_as_stage_failure(TEST_STAGE):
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
    return replace(findings, minutes=work.timeline.driver.spent_s() / 60)


def _stage(work: Work, model: str, base: str, rows: Upstream | None) -> ShardedStage:
    """Create the stage that writes `models/adapter-HASH` and `models/adapter-HASH-merged`."""
    workspace = work.workspace
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    assert config.adapter_rank is not None
    calibration = None
    if rows is None:
        file = calibration_file(work.mixture, config.specialist, work.plan.fit_tokens)
        calibration = KnownFile.of(file)
    arguments = AdapterArguments(
        hashes=(model_hash(model), model_hash(base)),
        base=base,
        rank=config.adapter_rank,
        rows=rows,
        calibration=calibration,
        model=model,
        gpus=config.cluster.gpus_per_node,
        adapter=workspace.models,
        merged=workspace.models,
    )
    outputs = {"adapter": "adapter-{hash}", "merged": "adapter-{hash}-merged"}
    return solver_stage(work.context, ADAPTER, fit_adapter, arguments, **outputs)
