"""What every method of `recover` does: validate candidates, blend them, and test the best."""

import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import get_args

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.matching import metric_title
from megadistill.inference.model_argument import model_hash
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines import averages
from megadistill.pipelines.budget import Timeline
from megadistill.pipelines.comparison import Comparison, measurements
from megadistill.pipelines.machine import shard_maker
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.pruning import delete_weights, is_deleted, note_models
from megadistill.pipelines.recover import abilities
from megadistill.pipelines.recover import texts as recover_texts
from megadistill.pipelines.recover.training_plan import BLEND_SHARES, merge_s
from megadistill.pipelines.replanning import site_caveats
from megadistill.pipelines.report.findings import Candidate, CandidateKind, Choice, Findings, Tested
from megadistill.pipelines.selection import Criteria, kept_interval
from megadistill.pipelines.workspace import Workspace


@dataclass(frozen=True, slots=True)
class Model:
    """A model that has not been validated yet."""

    label: str
    kind: CandidateKind
    path: str
    share: float | None = None


@dataclass(kw_only=True)
class Recovery:
    """A planned recovery, and what it has found so far. Each method is a subclass."""

    config: RecoverConfig
    workspace: Workspace
    comparison: Comparison
    timeline: Timeline
    caveats: list[str]
    choices: list[Choice] = field(default_factory=list)
    candidates: dict[str, Candidate] = field(default_factory=dict)
    needed: set[str] = field(default_factory=set)
    """The paths of the models that later work starts from, which are never deleted."""
    _inputs: dict[str, Measurement] = field(default_factory=dict)
    """The validation results of the base model and the specialist."""

    def averages(self, shares: Sequence[float]) -> tuple[dict[str, Model], ShardedStage]:
        """Return the averages with these shares of the specialist, and their stage."""
        models = {
            f"average-{100 * share:g}": Model(
                f"Weight average, {100 * share:g}% specialist",
                "average",
                str(self.workspace.models / f"average-{100 * share:g}"),
                share,
            )
            for share in shares
        }
        return models, self._averages_stage("averages", models, self.config.base)

    def measure_inputs(
        self, title: str, others: Mapping[str, Model], *, uses_intervals: bool = False
    ) -> Generator[Phase, None, Criteria]:
        """Measure what the specialist has lost and must keep, beside the first candidates."""
        config = self.config
        models = {
            "base": Model("Base model", "base", config.base, 0.0),
            **others,
            "specialist": Model("Specialist", "specialist", config.specialist, 1.0),
        }
        measured = yield from self.validate("measure", title, models)
        criteria = Criteria(
            base=measured[0],
            specialist=measured[-1],
            max_domain_drop=config.max_domain_drop,
            uses_intervals=uses_intervals,
            has_lost_ability=abilities.is_any_lost(self.workspace),
        )
        self.record(criteria, measured)
        self.caveats += recover_texts.input_caveats(criteria)
        return criteria

    def blend(self, criteria: Criteria, trained: Candidate) -> Generator[Phase, None, None]:
        """Average a model that has lost too much of the domain with the specialist."""
        version = model_hash(trained.path)[:8]
        models = {
            f"blend-{100 * share:g}": Model(
                f"{trained.label}, blended with {share:.0%} specialist",
                "blend",
                str(self.workspace.models / f"blend-{100 * share:g}-{version}"),
                share,
            )
            for share in BLEND_SHARES
        }
        merges = self._averages_stage("blends", models, trained.path)
        machine = self.comparison.machine
        blend_s = merge_s(machine) * math.ceil(len(models) / machine.workers)
        title = "Blending with the specialist"
        yield self.timeline.phase("blend", title, [merges], modeled_s=blend_s)
        if averages.problem_of(merges.outputs[0]) is None:
            blends = yield from self.validate("validate blends", "Validating the blends", models)
            self.record(criteria, blends)

    def test(self, criteria: Criteria) -> Generator[Phase, None, Findings]:
        """Measure the inputs and the best models on rows that no choice has seen."""
        finalists = {
            "base": criteria.base,
            "specialist": criteria.specialist,
            "average": criteria.best(self.available("average")),
            "recovered": criteria.best(self.available("fit", "trial", "checkpoint", "blend")),
        }
        tested = {key: one for key, one in finalists.items() if one is not None}
        winner = criteria.best(self.available(*get_args(CandidateKind)))
        returned = next(
            (key for key, one in tested.items() if one is winner and one.rejection is None), None
        )
        paths = {key: one.path for key, one in tested.items()}
        stage = self.comparison.measure_stage("test", paths, "test")
        benchmarks, benchmark_results = self.comparison.benchmark_stages(paths)
        probes, probe_results = abilities.final_stages(
            self.config, self.comparison, returned and paths[returned]
        )
        yield self.timeline.phase("test", "Testing", [stage, *benchmarks, *probes])
        results = measurements(stage, paths)
        caveats = [*self.caveats, *site_caveats(self.workspace)]
        if (scores := probe_results()) is None:
            caveats.append(abilities.unchecked(self.config))
        caveats += recover_texts.thought_caveats(results, tested, self.comparison)
        if returned is not None:
            caveats += recover_texts.limit_caveats(criteria, tested[returned], self.comparison)
        title = metric_title(self.comparison.metric)
        if not self.comparison.domain.has_answers:
            title = f"Agreement with the specialist ({title.lower()})"
        return Findings(
            command="recover",
            tested={
                key: Tested(
                    label=recover_texts.table_label(key, one),
                    path=one.path,
                    measurement=results[key],
                )
                for key, one in tested.items()
            },
            returned=returned,
            verdict=recover_texts.verdict(criteria, tested, returned, self.candidates.values()),
            metric=title,
            candidates=tuple(self.candidates.values()),
            min_domain_score=criteria.min_domain_score,
            benchmarks=benchmark_results(),
            abilities=scores,
            choices=(
                *self.choices,
                *abilities.prompt_choices(self.config, self.comparison.abilities),
            ),
            caveats=tuple(caveats),
            minutes=self.timeline.driver.spent_s() / 60,
        )

    def _averages_stage(self, name: str, models: Mapping[str, Model], other: str) -> ShardedStage:
        """Create the stage that writes `models`, which average the specialist with `other`."""
        machine = self.comparison.machine
        shards = []
        for label, model in models.items():
            assert model.share is not None
            arguments = averages.AverageArguments(
                first=self.config.specialist,
                second=other,
                share=model.share,
                target=Path(model.path),
            )
            shards.append(shard_maker(machine)(label, averages.average, arguments))
        return self.workspace.stage(name, shards, concurrency=machine.workers)

    def validate(
        self, key: str, title: str, models: Mapping[str, Model], *, name: str | None = None
    ) -> Generator[Phase, None, list[Candidate]]:
        """Measure `models` on the validation rows, as the plan's phase `key`.

        `name` is that of the stage, for a phase that can occur more than once.
        """
        paths = {model_name: model.path for model_name, model in models.items()}
        note_models(self.workspace, paths.values())
        name = name or key.replace(" ", "-")
        paths = self.comparison.measurable(name, paths)
        stage = self.comparison.measure_stage(name, paths, "validation")
        modeled_s = self.comparison.measure_s(len(models), "validation", with_base="base" in models)
        yield self.timeline.phase(key, title, [stage] if paths else [], modeled_s=modeled_s)
        results = measurements(stage, paths)
        self._inputs = self._inputs or {one: results[one] for one in ("base", "specialist")}
        base, specialist = self._inputs.values()
        return [
            Candidate(
                name=model_name,
                label=model.label,
                kind=model.kind,
                path=model.path,
                share=model.share if model.kind != "blend" else None,
                domain_score=results[model_name].domain_score,
                general_kl=results[model_name].general_kl(base),
                ended_fraction=results[model_name].ended_fraction,
                full_fraction=results[model_name].full_fraction,
                kept_interval=kept_interval(
                    results[model_name].domain_scores, specialist.domain_scores
                ),
            )
            for model_name, model in models.items()
            if model_name in paths
        ]

    def record(self, criteria: Criteria, measured: Sequence[Candidate]) -> list[Candidate]:
        """Judge the candidates, show them, and keep them for the final choice."""
        judged = [criteria.judged(candidate) for candidate in measured]
        self.candidates |= {candidate.name: candidate for candidate in judged}
        metric, domain = self.comparison.metric, self.comparison.domain
        if judged:
            say(recover_texts.validation_lines(judged, metric, has_answers=domain.has_answers))
        return judged

    def prune(self, criteria: Criteria, *needed: str) -> None:
        """Delete the weights of the models that cannot win, whatever the limit on the domain."""
        self.needed.update(needed)
        rivals = self.available("average", "fit", "trial", "checkpoint")
        kept = self.needed | {
            best.path
            for group in (self.available("average"), self.available("fit", "trial", "checkpoint"))
            if (best := criteria.best(group))
        }
        for one in list(rivals):
            others = (other for other in rivals if other is not one)
            if one.path not in kept and any(criteria.beats(other, one) for other in others):
                rivals.remove(one)
                delete_weights(self.workspace, one)

    def available(self, *kinds: CandidateKind) -> list[Candidate]:
        """Return the candidates of these kinds whose weights have not been deleted."""
        return [one for one in self.of_kind(*kinds) if not is_deleted(self.workspace, one.path)]

    def of_kind(self, *kinds: CandidateKind) -> list[Candidate]:
        return [one for one in self.candidates.values() if one.kind in kinds]
