"""The search for a fit that keeps the domain, which `recover` and `specialize` share.

Its moves are a first round, a second round on that one's mistakes, and lower general weights.
"""

from collections.abc import Generator
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from megadistill.fitting.summary import FitSummary
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.budget import Step
from megadistill.pipelines.candidates import Candidates, Model
from megadistill.pipelines.defaults import LOWER_WEIGHTS
from megadistill.pipelines.fits import Fits, summary_of
from megadistill.pipelines.pruning import is_deleted
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.scorers import Agreement, TextAgreement
from megadistill.pipelines.steps import REFIT, SECOND_FIT
from megadistill.pipelines.timeline import TimeCheck

MIN_PROGRESS = 0.01
"""The rise in `guide` by which a fit must beat the earlier ones for the search to go on."""


def guide(fit: Candidate) -> float:
    """Return a fit's agreement with the specialist, which is less noisy than its domain score."""
    return fit.scores.get(TextAgreement.name, fit.scores.get(Agreement.name, fit.domain_score))


class StoppingRule(Protocol):
    """A pipeline's answers to whether another fit is needed, and whether it is affordable."""

    def keeps_domain(self) -> bool:
        """Return whether a validated model keeps enough of the domain."""

    def spare_s(self) -> float | None:
        """Return the modeled time that is free for another fit, or None without a budget."""

    def may_overrun(self) -> bool:
        """Return whether another fit is made even if there is no time for it."""


@dataclass(kw_only=True)
class FitSearch:
    """The fits that have been made of one specialist."""

    fits: Fits
    candidates: Candidates[Any]
    rule: StoppingRule
    label: str
    """The start of each fit's name in reports."""
    stages: dict[str, ShardedStage] = field(default_factory=dict)
    """The name of a fitted model -> the stage that wrote it."""
    _latest: str = ""
    """The name of the latest fit that was made to keep more of the domain."""

    def first_round(self, step: Step) -> Generator[Phase, None, dict[str, Model]]:
        """Make the first fit, and return it by its name for the caller to validate."""
        model = yield from self._fit(step, self.fits.round_stage("fit-1"), "round 1")
        if not is_deleted(self.fits.context.workspace, path := model["fit-1"].path):
            say(f"  A first model, which is not validated yet, is in {path}")
            say("  Copy it to keep it, since it is deleted if a later model is better.")
        return model

    def second_round(
        self, *, only_for_domain: bool = False
    ) -> Generator[Phase, None, dict[str, Model]]:
        """Add the rows that the first fit gets wrong and fit again, if there is time.

        There is no new model if no row is wrong.
        """
        stage = self.fits.round_stage("fit-2", self.stages["fit-1"], adds_mistakes=True)
        step = SECOND_FIT.taking(self.fits.round_s(2))
        is_needless = only_for_domain and not self._is_wanted(stage)
        if is_needless or not self._is_due(step, stage):
            return {}
        self._latest = stage.name if only_for_domain else ""
        models = yield from self._fit(step, stage, "round 2")
        if summary_of(stage).model == summary_of(self.stages["fit-1"]).model:
            del self.stages[stage.name]
            self._latest = ""
            return {}
        return models

    def lower_weight(self, validation: Step) -> Generator[Phase, None, None]:
        """Trade general ability for the domain and validate, until a fit keeps enough of it."""
        # A rerun with another limit may add a round, but must not repeat the finished refits.
        made = [stage for stage in self.stages.values() if self._refit(stage).is_done]
        previous = (made or list(self.stages.values()))[-1]
        for weight in LOWER_WEIGHTS:
            stage = self._refit(previous, weight)
            title = f"{REFIT.title}, with a general weight of {weight:g}"
            step = replace(REFIT, title=title, seconds=self.fits.round_s(1))
            if not (self._is_wanted(stage) and self._is_due(step, stage)):
                return
            self._latest = stage.name
            model = yield from self._fit(step, stage, f"general weight {weight:g}")
            yield from self.candidates.validate_one(validation, model)

    @property
    def has_stalled(self) -> bool:
        """Whether the latest attempt to keep more of the domain has achieved nothing."""
        scores = {one.name: guide(one) for one in self.candidates.of_kind("fit")}
        latest = scores.pop(self._latest, None)
        if latest is None or self.fits.context.is_legacy or self.rule.keeps_domain():
            return False
        return latest < max(scores.values(), default=0.0) + MIN_PROGRESS

    def summary(self, fit: Candidate) -> FitSummary:
        return summary_of(self.stages[fit.name])

    def _fit(
        self, step: Step, stage: ShardedStage, detail: str
    ) -> Generator[Phase, None, dict[str, Model]]:
        yield self.candidates.timeline.phase(step, [stage])
        self.stages[stage.name] = stage
        return {stage.name: Model(f"{self.label}, {detail}", "fit", str(summary_of(stage).model))}

    def _refit(self, rows: ShardedStage, weight: float = LOWER_WEIGHTS[0]) -> ShardedStage:
        return self.fits.round_stage(f"fit-weight-{weight:g}", rows, general_weight=weight)

    def _is_wanted(self, stage: ShardedStage) -> bool:
        # A fit that was made for a stricter limit remains a candidate.
        return stage.is_done or not (self.rule.keeps_domain() or self.has_stalled)

    def _is_due(self, step: Step, stage: ShardedStage) -> bool:
        spare_s = self.rule.spare_s()
        decision = TimeCheck(spare_s is None or step.seconds <= spare_s)
        refit = self.fits.context.workspace.decided(stage.name, TimeCheck, lambda: decision)
        return refit.has_time or stage.is_done or self.rule.may_overrun()
