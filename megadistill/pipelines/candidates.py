"""The models that a pipeline has made: their validation and their pruning."""

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Generic

from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.budget import Step
from megadistill.pipelines.comparison import Comparison, measurements
from megadistill.pipelines.context import Context
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.metric_doubts import blindness, lack_of_gain
from megadistill.pipelines.pruning import delete_weights, is_deleted, note_models
from megadistill.pipelines.ranking import Parents, Rule
from megadistill.pipelines.report.findings import Candidate, CandidateKind
from megadistill.pipelines.report.texts import validation_lines
from megadistill.pipelines.scorers import kept_interval
from megadistill.pipelines.timeline import Timeline


@dataclass(frozen=True, slots=True)
class Model:
    """A model that has not been validated yet."""

    label: str
    kind: CandidateKind
    path: str
    share: float | None = None


@dataclass
class Candidates(Generic[Rule]):
    """The validated models of a pipeline."""

    context: Context
    timeline: Timeline
    rule: type[Rule]
    ranking: Rule = field(init=False)
    """The rule with its limits, which the pipeline sets once it has measured its inputs."""
    by_name: dict[str, Candidate] = field(default_factory=dict)
    results: dict[str, Measurement] = field(default_factory=dict)
    """The validation results of each model, by its name."""
    specialist: str = "specialist"
    """The name of the model that scorers get as the specialist."""
    needed: set[str] = field(default_factory=set)
    """The paths of the models that later work starts from, which are never deleted."""

    @cached_property
    def metric_doubt(self) -> str | None:
        """Why the domain metric is not trusted, or None. The inputs must have been measured."""
        base, given = self.results["base"], self.results.get("specialist")
        gain = None if given is None else lack_of_gain(self.context.metric, base, given)
        return " ".join(filter(None, (blindness(self.context.domain, base), gain))) or None

    def measure(
        self,
        step: Step,
        name: str,
        models: Mapping[str, Model],
        *,
        after: ShardedStage | None = None,
    ) -> Generator[Phase, None, list[Candidate]]:
        """Score `models` on the validation rows, in the stage `name`.

        `after` is a stage that must run first, and that the plan counts as part of `step`.
        """
        comparison = Comparison(self.context)
        paths = {key: model.path for key, model in models.items()}
        note_models(self.context.workspace, paths.values())
        paths = comparison.measurable(name, paths)
        stage = comparison.measure_stage(name, paths, "validation")
        if after is None:
            seconds = comparison.measure_s(len(models), "validation", with_base="base" in models)
            yield self.timeline.phase(step.taking(seconds), [stage] if paths else [])
        else:
            yield self.timeline.phase(step, [after, replace(stage, needs=[after.name])])
        self.results |= measurements(stage, paths)
        return [self._scored(key, models[key]) for key in paths]

    def record(self, measured: Sequence[Candidate]) -> list[Candidate]:
        """Judge the candidates, show them, and keep them for the final choice."""
        judged = [self.ranking.judged(candidate) for candidate in measured]
        self.by_name |= {candidate.name: candidate for candidate in judged}
        self.timeline.may_fail |= any(map(_is_result, judged))
        if judged:
            say("\n".join(validation_lines(judged, self.rule.scorers, self.context)))
        return judged

    def validate(
        self, step: Step, models: Mapping[str, Model], *, name: str | None = None
    ) -> Generator[Phase, None, list[Candidate]]:
        """Measure and record `models`. Without a `name`, the stage is named after the step."""
        measured = yield from self.measure(step, name or step.key.replace(" ", "-"), models)
        return self.record(measured)

    def validate_one(self, step: Step, model: Mapping[str, Model]) -> Generator[Phase, None, None]:
        """Validate one model, in a stage that is named after it."""
        (name,) = model
        yield from self.validate(step, model, name=f"validate-{name}")

    def prune(self, *needed: str) -> None:
        """Delete the weights of the models that can no longer win, and are not `needed`."""
        self.needed.update(needed)
        for loser in self.ranking.losers(self.of_kind(), self.available(), self.needed):
            delete_weights(self.context.workspace, loser)

    def finalists(self) -> dict[str, Candidate]:
        """Return the models to test, in the order of the table."""
        return self.ranking.finalists(self.of_kind(), self.available())

    def of_kind(self, *kinds: CandidateKind) -> list[Candidate]:
        """Return the candidates of these kinds, or all of them if no kind is given."""
        return [one for one in self.by_name.values() if not kinds or one.kind in kinds]

    def available(self, *kinds: CandidateKind) -> list[Candidate]:
        """Return those of them whose weights have not been deleted."""
        workspace = self.context.workspace
        return [one for one in self.of_kind(*kinds) if not is_deleted(workspace, one.path)]

    def _scored(self, name: str, model: Model) -> Candidate:
        result = self.results[name]
        parents = Parents(
            self.results["base"],
            self.results.get(self.specialist),
            self.context.metric,
            doubts_metric=self.metric_doubt is not None,
        )
        scores = {
            scorer.name: score
            for scorer in self.rule.scorers
            if (score := scorer.score(result, parents)) is not None
        }
        given = self.results.get("specialist")
        return Candidate(
            name=name,
            label=model.label,
            kind=model.kind,
            path=model.path,
            share=model.share if model.kind != "blend" else None,
            kept_interval=kept_interval(result.domain_scores, given.domain_scores)
            if given
            else None,
            domain_score=scores.pop("domain_score"),
            general_kl=scores.pop("general_kl"),
            ended_fraction=scores.pop("ended_fraction"),
            full_fraction=scores.pop("full_fraction"),
            scores=scores,
            measurement=result,
        )


def _is_result(candidate: Candidate) -> bool:
    """Return whether a model is worth a report, even if no later phase succeeds."""
    if candidate.kind in ("average", "trial"):
        return candidate.rejection is None
    return candidate.kind not in ("base", "specialist")
