"""The test of a pipeline's finalists, which shrinks to the time that is left and may fail."""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.conversations import Split
from megadistill.launch.workflow.phases import Phase, StageFailedError
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.budget import GRACE, PROMISE, Step
from megadistill.pipelines.candidates import Candidates
from megadistill.pipelines.comparison import Comparison, measurements
from megadistill.pipelines.context import Context
from megadistill.pipelines.division import side_engines
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.outcome import RESULTS_FILE
from megadistill.pipelines.report.findings import AbilityScores
from megadistill.pipelines.report.texts import thought_caveats
from megadistill.pipelines.steps import TEST

DECISION = "test"
ROW_SHARES = (1.0, 0.5, 0.25)
MIN_ROWS = 32
"""The shares of its domain rows to which a test is cut, and the fewest rows that it keeps."""

ProbeStages = tuple[list[ShardedStage], Callable[[], AbilityScores | None]]
"""The stages that probe abilities, and a function for their results."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Extent:
    """The parts of the test that there was time for. The user's own settings override it."""

    row_share: float = 1.0
    """0 if there was no time for a test."""
    benchmarks: bool = True
    probes: bool = True


EXTENTS = (
    Extent(),
    *(Extent(row_share=share, benchmarks=False) for share in ROW_SHARES),
    *(Extent(row_share=share, benchmarks=False, probes=False) for share in ROW_SHARES),
)
"""The extents in order of preference."""


def final_step(context: Context, num_models: int, *, with_benchmarks: bool = True) -> Step:
    """Return the test as a step of a plan."""
    extra_s = 0.0 if with_benchmarks else Comparison(context).benchmarks_s(num_models)
    full_s, least_s = (_seconds(context, num_models, EXTENTS[n]) - extra_s for n in (0, -1))
    return TEST.taking(full_s, least_s=least_s)


def final_comparison(context: Context) -> Comparison:
    """Return the comparison on the rows that the finished test has used."""
    extent = context.workspace.decision(DECISION, Extent) or Extent()
    return Comparison(_comparison(context, extent).context)


@dataclass
class FinalTest:
    """The finalists' results on rows that no choice has seen, or else on the validation rows."""

    candidates: Candidates[Any]
    split: Split = "validation"
    measurements: dict[str, Measurement] = field(default_factory=dict)
    benchmarks: Path | None = None
    abilities: AbilityScores | None = None
    caveats: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def run(self, probes: ProbeStages = ([], lambda: None)) -> Generator[Phase, None, Self]:
        """Carry out the parts that there is time for, and keep the results of those that work."""
        candidates = self.candidates
        finalists = candidates.finalists()
        self.measurements = {key: candidates.results[one.name] for key, one in finalists.items()}
        extent = self._extent(len(finalists))
        if extent.row_share:
            paths = {key: one.path for key, one in finalists.items()}
            yield from self._run(_as_configured(candidates.context, extent), paths, probes)
        self.caveats += thought_caveats(self.measurements, finalists, candidates.context)
        return self

    def _run(
        self, extent: Extent, paths: dict[str, str], probes: ProbeStages
    ) -> Generator[Phase, None, None]:
        context, timeline = self.candidates.context, self.candidates.timeline
        comparison = _comparison(context, extent)
        stage = comparison.measure_stage("test", paths, "test")
        benchmarks: list[ShardedStage] = []
        if extent.benchmarks:
            with self._reporting_benchmark_errors():
                benchmarks, benchmark_results = comparison.benchmark_stages(paths)
        probe_stages, probe_results = probes
        stages = [stage, *benchmarks, *(probe_stages if extent.probes else [])]
        failed = set()
        try:
            yield timeline.phase(TEST.taking(_seconds(context, len(paths), extent)), stages)
        except StageFailedError as error:
            self.failures.append(str(error))
            failed = {one.name for one in stages if not one.is_done}
            if stage.name in failed and not str(error).startswith("stage test "):
                self.failures.append("stage test was stopped by that failure")
        if stage.name not in failed:
            self.split = "test"
            self.measurements = measurements(stage, paths)
        if benchmarks and failed.isdisjoint(one.name for one in benchmarks):
            with self._reporting_benchmark_errors():
                self.benchmarks = benchmark_results()
        if extent.probes and failed.isdisjoint(one.name for one in probe_stages):
            self.abilities = probe_results()
        elif extent.probes:
            self.caveats.append("The probes failed, so abilities may still be lost.")
        self.caveats += _cuts(context, extent)

    @contextmanager
    def _reporting_benchmark_errors(self) -> Iterator[None]:
        """Record an error outside the stages, such as a benchmark that cannot be downloaded."""
        try:
            yield
        except (ValueError, OSError) as error:
            self.failures.append(f"stage benchmarks failed: {error}")

    def _extent(self, num_models: int) -> Extent:
        context, timeline = self.candidates.context, self.candidates.timeline
        workspace = context.workspace
        if timeline.minutes is None or context.is_legacy:
            return Extent()
        extent = workspace.decided(DECISION, Extent, lambda: self._affordable(num_models))
        is_untested = not extent.row_share and (workspace.root / RESULTS_FILE).exists()
        if is_untested and not timeline.driver.is_continuing:  # The user has come back for it.
            extent = Extent()
            workspace.store(DECISION, extent)
        return extent

    def _affordable(self, num_models: int) -> Extent:
        context, timeline = self.candidates.context, self.candidates.timeline
        # If the references were sampled, fewer rows would need new ones.
        sampled = Comparison(context).answers_stage().folders.keys()
        options = [
            one
            for one in EXTENTS
            if _comparison(context, one).answers_stage().folders.keys() == sampled
        ]
        for extent in options:
            limit = PROMISE if extent is options[-1] else GRACE
            if timeline.has_time(_seconds(context, num_models, extent) - timeline.extra_s, limit):
                return extent
        return Extent(row_share=0.0) if timeline.is_promised else options[-1]


def _as_configured(context: Context, extent: Extent) -> Extent:
    config = context.workspace.config
    wants_probes = isinstance(config, RecoverConfig) and config.probes is not None
    return replace(
        extent,
        benchmarks=extent.benchmarks or config.ifeval is not None,
        probes=extent.probes or wants_probes,
    )


def _comparison(context: Context, extent: Extent) -> Comparison:
    rows = context.sizes.domain_rows.copy()
    rows["test"] = min(rows["test"], max(MIN_ROWS, round(extent.row_share * rows["test"])))
    comparison = Comparison(replace(context, sizes=replace(context.sizes, domain_rows=rows)))
    if not context.machine.has_gpu_allocation:
        return comparison
    has_benchmarks = extent.benchmarks and comparison.ifeval_prompts > 0
    has_probes = extent.probes and context.probes_s > 0
    busy_engines = (has_benchmarks + has_probes) * side_engines(context.machine)
    return replace(comparison, busy_engines=busy_engines)


def _seconds(context: Context, num_models: int, extent: Extent) -> float:
    extent = _as_configured(context, extent)
    comparison = _comparison(context, extent)
    measure_s = comparison.measure_s(num_models, "test")
    benchmarks_s = comparison.benchmarks_s(num_models) if extent.benchmarks else 0.0
    probes_s = extent.probes * context.probes_s
    if not context.machine.has_gpu_allocation or side_engines(context.machine) < num_models:
        return measure_s + benchmarks_s + probes_s
    if context.workspace.config.ifeval is not None:  # The plan adds its time to the budget.
        return max(measure_s, probes_s) + benchmarks_s
    return max(measure_s, benchmarks_s, probes_s)


def _cuts(context: Context, extent: Extent) -> Iterator[str]:
    """Say what was planned, but left out to end on time."""
    planned = context.sizes.domain_rows["test"]
    if (rows := _comparison(context, extent).context.sizes.domain_rows["test"]) < planned:
        yield f"To end on time, the test used {rows:,} of its {planned:,} domain rows."
    if not extent.benchmarks and (prompts := context.sizes.ifeval_prompts):
        yield f"IF-Eval was left out to end on time. Rerun the command with ifeval={prompts}."
    if not extent.probes and context.probes_s:
        yield (
            "The last probes were left out to end on time, so abilities may still be lost. Rerun "
            "the command with probes=24 to check them."
        )
