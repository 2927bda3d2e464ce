"""Chooses the result and tests it. The model is returned even if a part of the test fails."""

from collections.abc import Callable, Generator, Mapping
from dataclasses import replace
from pathlib import Path

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.matching import metric_title
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.pipeline.choosing.candidates import Candidates
from megadistill.recipes.pipeline.choosing.comparison import measurements
from megadistill.recipes.pipeline.inputs.record import command_of
from megadistill.recipes.pipeline.mixture.scoping import scope_choice
from megadistill.recipes.pipeline.phases import abilities
from megadistill.recipes.pipeline.phases.work import Work, errors_as_stage_failure
from megadistill.recipes.pipeline.report.texts import NO_MEMORY, thought_caveats
from megadistill.recipes.pipeline.scores.findings import AbilityScores, Findings, Tested
from megadistill.recipes.pipeline.sizing.durations import final_comparison
from megadistill.recipes.pipeline.sizing.plan import TEST
from megadistill.recipes.scheduler.phases import Phase, StageFailedError


def final_test(work: Work, candidates: Candidates) -> Generator[Phase, None, Findings]:
    """Choose the result, and measure it and the inputs on the test rows."""
    context = work.context
    ranking = candidates.ranking
    decision = ranking.decide(candidates.measured, context)
    metric = metric_title(context.metric)
    if not context.domain.has_answers:
        metric = f"Agreement with the specialist ({metric.lower()})"
    untrained = [NO_MEMORY] if work.plan.left_out and ranking.obstacle() is None else []
    chosen = Findings(
        command=command_of(type(work.workspace.config)),
        tested={
            key: Tested(label=one.label, path=one.path, measurement=one.rows)
            for key, one in decision.finalists.items()
        },
        returned=decision.returned,
        closest=decision.closest,
        verdict=" ".join([decision.verdict.rstrip(), *untrained]),
        metric=metric,
        fact_questions=context.domain.fact_questions,
        metric_doubt=ranking.metric_doubt if "specialist" in decision.finalists else None,
        candidates=candidates.reported(decision.finalists.get("sft")),
        candidate_split=work.plan.split,
        min_domain_score=ranking.min_domain_score,
        warnings=(*untrained, *work.warnings, *decision.warnings),
        split=work.plan.split,
    )
    findings = yield from _run_test(work, chosen)
    return replace(
        findings,
        choices=(*work.choices, *decision.choices, scope_choice(work.workspace.config)),
        caveats=(*work.caveats, *thought_caveats(findings.tested, context), *decision.caveats),
        failures=tuple(work.failures),
        minutes=work.timeline.driver.spent_s() / 60,
    )


def _run_test(work: Work, findings: Findings) -> Generator[Phase, None, Findings]:
    """Run the test rows, benchmarks and probes, and add the results of those that succeed."""
    paths = {key: one.path for key, one in findings.tested.items()}
    rows = []
    if findings.split != "test":
        rows.append(final_comparison(work.context).measure_stage("test", paths, "test"))
    benchmarks, benchmark_results = _benchmarks(work, paths)
    probes, probe_results = _probes(work, paths.get(findings.returned or findings.closest or ""))
    failed = set()
    if stages := [*rows, *benchmarks, *probes]:
        try:
            yield from work.timeline.phase(TEST, "Testing", stages, may_fail=True)
        except StageFailedError as error:
            work.failures.append(str(error))
            failed = {stage.name for stage in stages if not stage.is_done}
            if "test" in failed and not str(error).startswith("stage test "):
                work.failures.append("stage test was stopped by that failure")
    if rows and "test" not in failed:
        results = measurements(rows[0], paths)
        tested = {k: replace(one, measurement=results[k]) for k, one in findings.tested.items()}
        findings = replace(findings, tested=tested, split="test")
    if failed.isdisjoint(stage.name for stage in benchmarks):
        with work.continuing_after_failure(), errors_as_stage_failure("benchmarks"):
            findings = replace(findings, benchmarks=benchmark_results())
    if failed.isdisjoint(stage.name for stage in probes):
        return replace(findings, abilities=probe_results())
    work.caveats.append("The probes failed, so abilities may still be lost.")
    return findings


def _benchmarks(
    work: Work, paths: Mapping[str, str]
) -> tuple[list[ShardedStage], Callable[[], Path | None]]:
    try:
        return final_comparison(work.context).benchmark_stages(paths)
    except (ValueError, OSError) as error:  # For example, a benchmark cannot be downloaded.
        work.failures.append(f"stage benchmarks failed: {error}")
        return [], lambda: None


def _probes(
    work: Work, path: str | None
) -> tuple[list[ShardedStage], Callable[[], AbilityScores | None]]:
    config = work.workspace.config
    if isinstance(config, RecoverConfig):
        return abilities.final_stages(config, work.context, path)
    return [], lambda: None
