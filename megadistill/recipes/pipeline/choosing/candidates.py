"""The models that a pipeline has measured, with their scores."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.pipeline.choosing.comparison import measurements
from megadistill.recipes.pipeline.choosing.ranking import Parents, Ranking, Scorer
from megadistill.recipes.pipeline.choosing.scorers import Agreement, CheckScore, kept_interval
from megadistill.recipes.pipeline.scores.findings import Candidate, CandidateKind
from megadistill.recipes.pipeline.scores.measurement import Measurement
from megadistill.recipes.pipeline.scores.metric_checks import blind_spot_warning, no_gain_warning
from megadistill.recipes.pipeline.setup.context import Context


@dataclass(frozen=True, slots=True)
class Model:
    """A model that has not been measured yet."""

    label: str
    kind: CandidateKind
    path: str
    share: float | None = None


def input_models(config: PipelineConfig) -> dict[str, Model]:
    """Return the base model and any specialist."""
    if not isinstance(config, RecoverConfig):
        return {"base": Model("Base model", "base", config.base)}
    return {
        "base": Model("Base model", "base", config.base, 0.0),
        "specialist": Model("Specialist", "specialist", config.specialist, 1.0),
    }


@dataclass
class Candidates:
    """The measured models of a pipeline, and the ranking that chooses among them."""

    context: Context
    parents: Parents
    ranking: Ranking
    measured: list[Candidate] = field(default_factory=list)

    @classmethod
    def of_inputs(
        cls, context: Context, rule: type[Ranking], split: Split, stage: ShardedStage
    ) -> Self:
        """Start with the input models, which `stage` has measured. Their scores set the limits."""
        models = input_models(context.workspace.config)
        results = measurements(stage, models)
        base = results["base"]
        given = results.get("specialist")
        gain = None if given is None else no_gain_warning(context.metric, base, given)
        doubt = " ".join(filter(None, (blind_spot_warning(context.domain, base), gain))) or None
        parents = Parents(base, given, context.metric, doubts_metric=doubt is not None)
        inputs = {
            n: _scored(n, one, results[n], parents, rule.scorers) for n, one in models.items()
        }
        candidates = cls(context, parents, rule.of(context, inputs, doubt, split))
        candidates._record(list(inputs.values()))
        if doubt and given is not None and candidates.ranking.obstacle() is None:
            say(f"  {doubt} Models are judged by their text agreement instead.")
        return candidates

    def add(self, models: Mapping[str, Model], stage: ShardedStage) -> None:
        """Score and print the models that the finished `stage` has measured."""
        results = measurements(stage, models)
        scorers = self.ranking.scorers
        self._record(
            [_scored(n, one, results[n], self.parents, scorers) for n, one in models.items()]
        )

    def reported(self, sft: Candidate | None) -> tuple[Candidate, ...]:
        """Return the models for the results, where fits and RAFT have their agreement with SFT."""
        if sft is None:
            return tuple(self.measured)
        parents = replace(self.parents, specialist=sft.rows)

        def with_agreement(one: Candidate) -> Candidate:
            score = Agreement().score(one.rows, parents) if one.kind in ("fit", "raft") else None
            return one if score is None else replace(one, scores={"agreement": score, **one.scores})

        return tuple(map(with_agreement, self.measured))

    def _record(self, scored: Sequence[Candidate]) -> None:
        judged = [replace(one, rejection=self.ranking.rejection(one)) for one in scored]
        self.measured += judged
        say("\n".join(_validation_lines(judged, self.ranking.scorers, self.context)))


def _scored(
    name: str, model: Model, result: Measurement, parents: Parents, scorers: Sequence[Scorer]
) -> Candidate:
    scores = {one.name: s for one in scorers if (s := one.score(result, parents)) is not None}
    given = parents.specialist
    return Candidate(
        name=name,
        label=model.label,
        kind=model.kind,
        path=model.path,
        share=model.share,
        kept_interval=kept_interval(result.domain_scores, given.domain_scores) if given else None,
        domain_score=scores.pop("domain_score"),
        general_kl=scores.pop("general_kl"),
        ended_fraction=scores.pop("ended_fraction"),
        full_fraction=scores.pop("full_fraction"),
        scores=scores,
        measurement=result,
    )


def _validation_lines(
    candidates: Sequence[Candidate], scorers: Sequence[Scorer], context: Context
) -> Iterator[str]:
    """Describe each candidate's validation results, with the checks on a second line."""
    width = max(len(one.label) for one in candidates)
    for one in candidates:
        for label, is_check in ((one.label, False), ("", True)):
            shown = (scorer for scorer in scorers if isinstance(scorer, CheckScore) == is_check)
            scores = ((scorer, one.score(scorer.name)) for scorer in shown)
            texts = (scorer.text(value, context) for scorer, value in scores if value is not None)
            if line := "  ".join(filter(None, texts)):
                yield f"  {label:<{width}}  {line}"
