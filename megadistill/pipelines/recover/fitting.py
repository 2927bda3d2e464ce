"""The default method of `recover`: fit the two models, and then distill if there is time."""

from collections.abc import Generator
from dataclasses import dataclass, field, replace
from typing import Any, Self

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines import averages
from megadistill.pipelines.budget import Timeline
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.fits import Fits, summary_of
from megadistill.pipelines.pruning import is_deleted
from megadistill.pipelines.recover import fit_texts as recover_fit_texts
from megadistill.pipelines.recover import texts as recover_texts
from megadistill.pipelines.recover.fit_plan import (
    MIN_STEPS,
    RATE_FACTOR,
    RUN,
    STEPS,
    FitPlan,
    distillation_tree,
    fits_of,
    make_plan,
    revised_plan,
)
from megadistill.pipelines.recover.recovery import Model, Recovery
from megadistill.pipelines.recover.training_plan import WARMUP_STEPS, central_rate
from megadistill.pipelines.replanning import current_plan
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.run_configs import drop_checkpoints, training_stage
from megadistill.pipelines.selection import Criteria

PLAN = "fit-plan"
"""The name of the stored plan."""
AVERAGE_SHARE = 0.5
"""The specialist's share of the weight average that the report compares the result with."""
LOWER_WEIGHTS = (0.3, 0.1)
"""The general weights that are tried, in order, while no fit keeps enough of the domain."""
MAX_STRETCH = 3
"""The largest factor by which spare time may lengthen the run, since it repeats its prompts."""


@dataclass(frozen=True, slots=True)
class Refit:
    """Whether the budget had room for another fit, which is stored as it depends on timings."""

    has_time: bool


@dataclass(frozen=True, slots=True)
class Training:
    """The shape of the run, which is stored because it depends on timings and on the limit."""

    start: Model
    steps: int
    """0 if there is no time for it."""


@dataclass(kw_only=True)
class FittingRecovery(Recovery):
    """A recovery that starts with the closed-form fit."""

    plan: FitPlan
    fits: Fits
    _averages: dict[str, Model] = field(default_factory=dict)
    _stages: dict[str, ShardedStage] = field(default_factory=dict)
    """The name of a fitted candidate -> the stage that wrote it."""

    @classmethod
    def planned(cls, config: RecoverConfig, comparison: Comparison, driver: Driver) -> Self:
        """Plan the work, unless a plan is stored."""
        workspace = comparison.workspace
        spent_s = driver.spent_s()
        plan = current_plan(
            workspace,
            PLAN,
            FitPlan,
            lambda: make_plan(config, comparison, spent_s),
            lambda old: revised_plan(config, comparison, old, spent_s),
        )
        comparison = replace(comparison, sizes=plan.sizes)
        return cls(
            config=config,
            workspace=workspace,
            comparison=comparison,
            plan=plan,
            fits=fits_of(config, comparison, plan),
            timeline=Timeline(driver, plan.seconds, config.minutes),
            caveats=recover_texts.plan_caveats(comparison, spent_s + plan.budgeted_s),
        )

    def prepare(self) -> Generator[Phase, None, str | None]:
        """Sample the answers that later phases need. Return why there can be no fit, or None."""
        self._averages, merges = self.averages([AVERAGE_SHARE])
        stages = [self.fits.answers_stage(), self.comparison.answers_stage(), merges]
        yield self.timeline.phase("prepare", "Sampling answers", stages, side_by_side=2)
        return averages.problem_of(merges.outputs[0])

    def find_candidates(self) -> Generator[Phase, None, Criteria]:
        """Make and validate every candidate, and return the criteria that choose among them."""
        first = self.fits.round_stage("fit-1")
        yield self.timeline.phase("fit 1", "Fitting the two models", [first])
        if not is_deleted(self.workspace, path := str(summary_of(first).model)):
            say(f"  A first model, which is not validated yet, is in {path}")
            say("  Copy it to keep it, since it is deleted if a later model is better.")
        models = self._averages | self._model(first, "Fit, round 1")
        criteria = yield from self.measure_inputs("Validating the fit", models, uses_intervals=True)
        if criteria.obstacle() is None:
            yield from self.fit_mistakes(criteria, first)
            yield from self.lower_weight(criteria)
            yield from self.distill(criteria)
            best = self._best(criteria)
            may_blend = self.config.minutes is None or best.rejection is not None
            self.prune(criteria, best.path)
            if may_blend and not criteria.keeps_domain(best):
                yield from self.blend(criteria, best)
        self._describe_fit(criteria)
        return criteria

    def fit_mistakes(self, criteria: Criteria, first: ShardedStage) -> Generator[Phase, None, None]:
        """Add the rows that the first fit gets wrong, and fit again."""
        stage = self.fits.round_stage("fit-2", first, adds_mistakes=True)
        fit_s = self.fits.round_s(2)
        if self._is_due(stage, fit_s, criteria):
            title = "Fitting again, with the prompts that the fit got wrong"
            yield self.timeline.phase("fit 2", title, [stage], modeled_s=fit_s)
            model = self._model(stage, "Fit, round 2")
            yield from self._validate_one(criteria, "validate fit 2", model)
        else:  # A rerun with a stricter limit may still need it for the second round.
            self.needed.add(str(summary_of(first).model))

    def lower_weight(self, criteria: Criteria) -> Generator[Phase, None, None]:
        """Trade general ability for the domain, until a fit keeps enough of it."""
        # A rerun with another limit may add a round, but must not repeat the finished refits.
        made = [stage for stage in self._stages.values() if self._refit(stage).is_done]
        previous = (made or list(self._stages.values()))[-1]
        fit_s = self.fits.round_s(1)
        for weight in LOWER_WEIGHTS:
            stage = self._refit(previous, weight)
            # A fit that was made for a stricter limit remains a candidate.
            is_wanted = stage.is_done or not any(map(criteria.keeps_domain, self.of_kind("fit")))
            if not (is_wanted and self._is_due(stage, fit_s, criteria)):
                return
            title = f"Fitting again, with a general weight of {weight:g}"
            yield self.timeline.phase("refit", title, [stage], modeled_s=fit_s)
            model = self._model(stage, f"Fit, general weight {weight:g}")
            yield from self._validate_one(criteria, "validate refit", model)

    def distill(self, criteria: Criteria) -> Generator[Phase, None, None]:
        """Train the best fit for the time that is left, and validate the result."""
        config, plan = self.config, self.plan
        if plan.layout is None:
            self.choices.append(recover_fit_texts.untrained_choice(config, has_layout=False))
            return
        shape = self.workspace.decided(RUN, Training, lambda: self._training(criteria))
        if not shape.steps:
            self.choices.append(recover_fit_texts.untrained_choice(config, has_layout=True))
            return
        machine = self.comparison.machine
        start = shape.start
        self.prune(criteria, start.path)
        tree = distillation_tree(config, self.comparison, plan.batch)
        tree |= self.run_settings(RUN, start.path, shape.steps)
        comment = f"Distillation that starts from: {start.label}."
        run = training_stage(self.workspace, tree, plan.layout, comment)
        run_s = machine.run_start_s + run.config.steps * plan.layout.step_s
        yield self.timeline.phase("train", "Distilling from the fit", [run], modeled_s=run_s)
        drop_checkpoints(run)
        model = {"distilled": Model("Fit, then distillation", "checkpoint", str(run.run.export))}
        yield from self._validate_one(criteria, "validate training", model)
        helped = self._best(criteria).name == "distilled"
        self.choices += [
            recover_fit_texts.training_choice(plan.batch, run.config, start.label, helped=helped),
            recover_texts.layout_choice(plan.layout),
        ]

    def run_settings(self, name: str, start: str, steps: int) -> dict[str, Any]:
        """Return the name, length, student and optimizer of a run that starts from a fit."""
        assert self.plan.layout is not None
        rate = RATE_FACTOR * central_rate(self.comparison.machine, self.plan.layout)
        return {
            "name": name,
            "steps": steps,
            "student": {"path": start},
            "optimizer": {
                "lr": self.config.learning_rate or float(f"{rate:.1e}"),
                "warmup_steps": min(WARMUP_STEPS, steps - 1),
                "decay": "linear",
            },
        }

    def _refit(self, rows: ShardedStage, weight: float = LOWER_WEIGHTS[0]) -> ShardedStage:
        return self.fits.round_stage(f"fit-weight-{weight:g}", rows, general_weight=weight)

    def _training(self, criteria: Criteria) -> Training:
        plan, machine = self.plan, self.comparison.machine
        assert plan.layout is not None
        steps = plan.steps
        if (spare_s := self._spare_s()) is not None and self.config.steps is None:
            steps = int((spare_s - machine.run_start_s) / plan.layout.step_s)
            steps = min(steps, MAX_STRETCH * max(plan.steps, STEPS[machine.on_gpu]))
            steps = steps if steps >= MIN_STEPS else 0
        best = self._best(criteria)
        return Training(Model(best.label, best.kind, best.path), steps)

    def _is_due(self, stage: ShardedStage, fit_s: float, criteria: Criteria) -> bool:
        """Decide whether to make another fit. Until a model qualifies, it may exceed the budget."""
        spare_s = self._spare_s()
        has_time = spare_s is None or fit_s <= spare_s
        refit = self.workspace.decided(stage.name, Refit, lambda: Refit(has_time))
        return refit.has_time or stage.is_done or self._best(criteria).rejection is not None

    def _spare_s(self) -> float | None:
        """Return the time for making one more candidate, or None without a budget."""
        test_s = self.plan.seconds["test"] - self.plan.extra_s
        return self.timeline.spare_s(self.comparison.measure_s(1, "validation") + test_s)

    def _model(self, stage: ShardedStage, label: str) -> dict[str, Model]:
        self._stages[stage.name] = stage
        return {stage.name: Model(label, "fit", str(summary_of(stage).model))}

    def _validate_one(
        self, criteria: Criteria, key: str, model: dict[str, Model]
    ) -> Generator[Phase, None, None]:
        (name,) = model
        measured = yield from self.validate(key, "Validating it", model, name=f"validate-{name}")
        self.record(criteria, measured)

    def _best(self, criteria: Criteria) -> Candidate:
        # When the program is run again, a deleted fit may be the only candidate so far.
        best = criteria.best(self.available("fit", "checkpoint") or self.of_kind("fit"))
        assert best is not None
        return best

    def _describe_fit(self, criteria: Criteria) -> None:
        best = criteria.best(self.of_kind("fit"))
        assert best is not None
        summary = summary_of(self._stages[best.name])
        self.choices.insert(0, recover_fit_texts.fit_choice(best, summary, len(self._stages)))
        self.caveats += [f"In the fit, {warning}" for warning in summary.warnings]
