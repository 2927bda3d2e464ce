"""The default method of `recover`: a fit and a short distillation, and then whatever can help."""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field, replace
from typing import Any, Self

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.pipelines import averages
from megadistill.pipelines.budget import GRACE, Step
from megadistill.pipelines.candidates import Candidates, Model
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.context import Context
from megadistill.pipelines.defaults import MAX_STRETCH
from megadistill.pipelines.fit_search import MIN_PROGRESS, FitSearch, guide
from megadistill.pipelines.machine import TrainingLayout, shard_maker
from megadistill.pipelines.mixed import texts as mixed_texts
from megadistill.pipelines.mixed.plan import MixedPlan
from megadistill.pipelines.mixed.teaching import Teaching
from megadistill.pipelines.pruning import is_deleted
from megadistill.pipelines.recover import texts as recover_texts
from megadistill.pipelines.recover.conversation_run import ConversationRun
from megadistill.pipelines.recover.distillation import (
    RATE_FACTOR,
    WARMUP_STEPS,
    central_rate,
    distillation_tree,
)
from megadistill.pipelines.recover.fit_plan import (
    MIN_SHORT_STEPS,
    MIN_STEPS,
    RUN,
    SHORT_RUN_NAME,
    FitPlan,
    fits_of,
    make_plan,
    revised_plan,
)
from megadistill.pipelines.recover.generated_prompts import try_to_generate_prompts
from megadistill.pipelines.recover.ranking import WANTED_GAIN, HighestMerit
from megadistill.pipelines.recover.recovery import Recovery
from megadistill.pipelines.replanning import current_plan
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.report.texts import fit_caveats
from megadistill.pipelines.run_configs import training_stage
from megadistill.pipelines.search import as_part_of_stage
from megadistill.pipelines.steps import (
    DISTILL,
    FIRST_FIT,
    FITTING_STEPS,
    MIXED_STEPS,
    PREPARE,
    SAMPLE_FIXED,
    SAMPLE_PROMPTS,
    SHORT_RUN,
    SHORT_RUN_AGAIN,
    TRAIN_MIXED,
    VALIDATE_DISTILLED,
    VALIDATE_FIRST_FIT,
    VALIDATE_FIRST_RUN,
    VALIDATE_REFIT,
    VALIDATE_SECOND_FIT,
    VALIDATE_SHORT_RUN,
)
from megadistill.pipelines.timeline import Timeline

PLAN = "fit-plan"
"""The name of the stored plan."""
AVERAGE_SHARE = 0.5
"""The specialist's share of the weight average that the report compares the result with."""
ENOUGH_REGAINED = 0.9
"""The share of the specialist's general KL whose removal makes on-policy distillation needless."""


@dataclass(frozen=True, slots=True)
class Training:
    """The shape of a run, which is stored because it depends on timings and on the limit."""

    start: Model
    steps: int
    """0 if there is no time for it."""


@dataclass(kw_only=True)
class FittingRecovery(Recovery[HighestMerit]):
    """A recovery that starts with the closed-form fit. It is the stopping rule of its search."""

    plan: FitPlan
    search: FitSearch = field(init=False)
    conversations: ConversationRun = field(init=False)
    _averages: dict[str, Model] = field(default_factory=dict)

    def __post_init__(self) -> None:
        fits = fits_of(self.config, self.context, self.plan)
        self.search = FitSearch(fits=fits, candidates=self.candidates, rule=self, label="Fit")
        self.conversations = ConversationRun(
            self.context, self.config.specialist, self.plan.sampled_steps
        )

    @classmethod
    def planned(cls, config: RecoverConfig, context: Context, driver: Driver) -> Self:
        """Plan the work, unless a plan is stored."""
        workspace = context.workspace
        spent_s = driver.spent_s()
        plan = current_plan(
            workspace,
            PLAN,
            FitPlan,
            lambda: make_plan(config, context, spent_s),
            lambda old: revised_plan(config, context, old, spent_s),
        )
        if config.method == "fit":  # The user may have given up the training of `auto`.
            plan = plan.without_unfinished_runs(workspace)
        context = replace(context, sizes=plan.sizes)
        timeline = Timeline.of(context, driver, plan, (SAMPLE_PROMPTS, *FITTING_STEPS))
        return cls(
            config=config,
            plan=plan,
            candidates=Candidates(context, timeline, HighestMerit),
            caveats=context.caveats,
        )

    def prepare(self) -> Generator[Phase, None, str | None]:
        """Sample what later phases need. Return why there can be no fit, or None."""
        machine = self.context.machine
        if self.plan.has_average:
            self._averages, merges = self.averages([AVERAGE_SHARE])
        else:
            pair = averages.PairArguments(first=self.config.specialist, second=self.config.base)
            check = shard_maker(machine)("check", averages.check_pair, pair)
            merges = self.workspace.stage("check-weights", [check], concurrency=1)
        stages = [
            self.search.fits.answers_stage(),
            Comparison(self.context).answers_stage(),
            merges,
        ]
        if self.plan.short_layout is not None and not self.plan.prompts:
            stages.insert(0, self.conversations.answers_stage())
        yield self.timeline.phase(PREPARE, stages, side_by_side=2)
        return averages.problem_of(merges.outputs[0])

    def find_candidates(self) -> Generator[Phase, None, None]:
        (first,) = (yield from self.search.first_round(FIRST_FIT)).values()
        models = self._averages | {"fit-1": first}
        if self._has_short_run(first) and not self.plan.prompts:
            self.timeline.may_fail = True
            yield from self.attempt(self.distill_first_fit(first, models))
        if not self.candidates.by_name:  # The short run comes later, is left out, or has failed.
            self.timeline.may_fail = False
            yield from self.measure_inputs(VALIDATE_FIRST_FIT, models)
        if self.plan.prompts and self.ranking.obstacle() is None:
            yield from self.attempt(self.distill_validated_fit(first))
        if self.ranking.obstacle() is None and not self.failures:
            yield from self.attempt(self.improve(first))
        elif self.ranking.obstacle() is None and self._best().rejection is not None:
            yield from self.attempt(self.refit(first))  # Training has failed, but fits may work.
        self._describe_fit()

    def distill_first_fit(
        self, fit: Model, others: dict[str, Model]
    ) -> Generator[Phase, None, None]:
        """Make the short run, and validate its model with the others, which saves engine starts."""
        model = yield from self._short_run(SHORT_RUN, SHORT_RUN_NAME, fit, self._first_steps)
        step = replace(VALIDATE_FIRST_FIT, title="Validating the fit and the distilled model")
        yield from self.measure_inputs(step, others | model)

    def distill_validated_fit(self, fit: Model) -> Generator[Phase, None, None]:
        """Write the general prompts of both runs, and then make and validate the short run."""
        generated = yield from try_to_generate_prompts(self, self.plan.prompts)
        self.conversations = replace(self.conversations, generated=generated)
        if self.plan.short_layout is not None:  # The on-policy run reads these answers too.
            with as_part_of_stage(SHORT_RUN_NAME):
                answers = self.conversations.answers_stage()
            yield self.timeline.phase(SAMPLE_FIXED, [answers])
        if not self._has_short_run(fit):
            return
        if model := (yield from self._short_run(SHORT_RUN, SHORT_RUN_NAME, fit, self._first_steps)):
            yield from self.candidates.validate_one(VALIDATE_FIRST_RUN, model)

    def improve(self, first: Model) -> Generator[Phase, None, None]:
        """Make the further candidates that can help, and that there is time for."""
        yield from self.refit(first)
        yield from self.distill_better_fit()
        yield from self.distill()
        yield from self.attempt(self.teach_mixed_use())
        yield from self.blend_if_needed()

    def refit(self, first: Model) -> Generator[Phase, None, None]:
        """Make and validate further fits. After a short run, they only help with the domain."""
        has_short_run = self.plan.short_layout is not None
        if second := (yield from self.search.second_round(only_for_domain=has_short_run)):
            yield from self.candidates.validate_one(VALIDATE_SECOND_FIT, second)
        else:  # A rerun with a stricter limit may still need it for the second round.
            self.candidates.needed.add(first.path)
        yield from self.search.lower_weight(VALIDATE_REFIT)
        self.choices += [recover_texts.STALLED] if self.search.has_stalled else []

    def distill_better_fit(self) -> Generator[Phase, None, None]:
        """Give the fit that keeps the most of the domain a short run, unless it is the first."""
        if self.plan.short_layout is None:
            return

        def promise(fit: Candidate) -> tuple[bool, float]:
            return self._has_skill(fit), guide(fit) + MIN_PROGRESS * (fit.name == "fit-1")

        fits = self.candidates.available("fit")
        best = max(fits, key=promise) if self.plan.short_steps else None
        for fit in fits:
            name = f"{SHORT_RUN_NAME}-{fit.name}"
            if (fit is best and fit.name != "fit-1") or self.workspace.has_finished(name):
                start = Model(fit.label, fit.kind, fit.path)
                if model := (
                    yield from self._short_run(SHORT_RUN_AGAIN, name, start, self._later_steps)
                ):
                    yield from self.candidates.validate_one(VALIDATE_SHORT_RUN, model)

    def distill(self) -> Generator[Phase, None, None]:
        """Train the best model on its own samples for the time that is left, and validate it."""
        config, plan = self.config, self.plan
        if plan.layout is None:
            self.choices.append(recover_texts.untrained_choice(config, has_layout=False))
            return
        if not (self.workspace.has_decided(RUN) or self.can_improve()):
            self.choices.append(recover_texts.NEEDLESS_TRAINING)
            return
        shape = self.workspace.decided(RUN, Training, self._training)
        if not shape.steps:
            self.choices.append(recover_texts.untrained_choice(config, has_layout=True))
            return
        start = shape.start
        self.candidates.prune(start.path)
        tree = distillation_tree(config, self.context, plan.batch, self.conversations.generated)
        tree |= self.run_settings(RUN, start.path, shape.steps)
        step, label = DISTILL, "Fit, then distillation"
        if plan.short_layout is not None:
            with as_part_of_stage(RUN):
                self.conversations.add_contexts(tree)
            step = replace(DISTILL, title="Distilling on the model's own answers")
            label = "On-policy distillation"
        comment = f"Distillation that starts from: {start.label}."
        run = training_stage(self.workspace, tree, plan.layout, comment)
        yield from self.run(step, run, plan.layout)
        model = {"distilled": Model(label, "checkpoint", str(run.run.export))}
        yield from self.candidates.validate_one(VALIDATE_DISTILLED, model)
        helped = self._best().name == "distilled"
        passes = self.conversations.on_policy_passes(
            plan.batch, run.config.steps, has_contexts=plan.short_layout is not None
        )
        self.choices += [
            recover_texts.training_choice(
                plan.batch, run.config, start.label, passes, helped=helped
            ),
            recover_texts.layout_choice(plan.layout),
        ]

    def teach_mixed_use(self) -> Generator[Phase, None, None]:
        """Teach the best model mixed use if that is planned, and restore its domain thoughts."""
        if TRAIN_MIXED.key not in self.plan.seconds or self.config.method == "fit":
            self.caveats += [mixed_texts.NOT_TRAINED] if self.config.asks_for_mixed_use else []
            return
        least_s = sum(one.seconds - one.optional_s for one in MixedPlan(self.context).steps())
        if not (self.config.asks_for_teaching or self.has_time("domain-thinking", least_s)):
            self.caveats.append(mixed_texts.NO_TIME)
            return
        teaching = Teaching(
            self, self.conversations, "checkpoint", has_answers=True, keeps_domain=self._has_skill
        )
        yield from teaching.teach(self._best_start())

    def blend_if_needed(self) -> Generator[Phase, None, None]:
        """Blend the best model with the specialist, if it has lost too much of the skill."""
        best = self._best()
        self.candidates.prune(best.path)
        if self.plan.short_layout is not None:  # A fit alone often fails in conversations.
            best = self.ranking.best(self.candidates.available("checkpoint")) or best
        if not self._has_skill(best):
            yield from self.blend(best)

    def can_improve(self) -> bool:
        """Return whether on-policy distillation has anything left to do, or was asked for."""
        ranking, best = self.ranking, self._best()
        is_done = (
            best.kind != "fit"
            and best.rejection is None
            and self._has_skill(best)
            and not ranking.clear_losses(best)
            and ranking.regained(best) >= ENOUGH_REGAINED
            and not self.context.abilities.files
        )
        return self.config.steps is not None or not is_done

    def keeps_domain(self) -> bool:
        return any(map(self._has_skill, self.candidates.of_kind("fit", "checkpoint")))

    def spare_s(self) -> float | None:
        """Return the time for another fit, which is useful only if its short run has time too."""
        reserved_s = self._validation_s + self._forced_s
        if (layout := self.plan.short_layout) is not None and self.plan.short_steps:
            steps = self.config.steps or MIN_SHORT_STEPS
            reserved_s += self.context.machine.run_s(layout, steps) + self._validation_s
        return self.timeline.spare_s(reserved_s + self._final_s)

    def may_overrun(self) -> bool:
        return False

    def run_settings(self, name: str, start: str, steps: int) -> dict[str, Any]:
        """Return the name, length, student and optimizer of a run that starts from a fit."""
        assert self.plan.layout is not None
        rate = RATE_FACTOR * central_rate(self.context.machine, self.plan.layout)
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

    def _has_short_run(self, first: Model) -> bool:
        # On hardware that could not train, a better fit may have replaced the first one.
        return self.plan.short_layout is not None and not is_deleted(self.workspace, first.path)

    def _short_run(
        self, step: Step, name: str, fit: Model, choose_steps: Callable[[TrainingLayout], int]
    ) -> Generator[Phase, None, dict[str, Model]]:
        """Distill a fit on fixed answers. Return the model by its name, if there was time."""
        layout = self.plan.short_layout
        assert layout is not None
        shape = self.workspace.decided(name, Training, lambda: Training(fit, choose_steps(layout)))
        if not shape.steps:
            return {}
        self.candidates.needed.add(fit.path)
        with as_part_of_stage(name):
            tree = self.conversations.tree(name, fit.path, shape.steps, layout)
        comment = f"Distillation on fixed answers that starts from: {fit.label}."
        run = training_stage(self.workspace, tree, layout, comment)
        yield from self.run(step, run, layout)
        self.caveats += [one for one in self.conversations.caveats() if one not in self.caveats]
        passes = self.conversations.passes(run.config.steps)
        self.choices.append(recover_texts.short_run_choice(run.config, fit.label, passes))
        return {name: Model(f"{fit.label}, distilled", "checkpoint", str(run.run.export))}

    def _first_steps(self, layout: TrainingLayout) -> int:
        """Give the first short run any spare time. Its planned steps come before the later run."""
        planned = self.plan.short_steps
        if self.config.minutes is None or self.config.steps is not None:
            return planned
        if not self.timeline.is_promised:  # Any spare time is beyond the user's budget.
            return planned
        validation = VALIDATE_FIRST_RUN if self.plan.prompts else VALIDATE_FIRST_FIT
        validation_s = self.timeline.planned_s(validation)
        later_s = self.timeline.planned_s(DISTILL, VALIDATE_DISTILLED)
        return max(
            MIN_SHORT_STEPS,
            self._affordable_steps(layout, validation_s, planned),
            self._affordable_steps(layout, validation_s + later_s, MAX_STRETCH * planned),
        )

    def _later_steps(self, layout: TrainingLayout) -> int:
        """Return the steps of a later fit's short run, or 0 if there is no time for it."""
        reserved_s = self._validation_s + self._forced_s
        steps = self._affordable_steps(layout, reserved_s, self.plan.short_steps)
        fewest = self.config.steps or MIN_SHORT_STEPS
        least_s = self.context.machine.run_s(layout, fewest) + reserved_s + self._final_s
        return max(steps, fewest) if self.timeline.has_time(least_s, GRACE) else 0

    def _training(self) -> Training:
        plan = self.plan
        assert plan.layout is not None
        steps = plan.steps
        if self.config.minutes is not None and self.config.steps is None:
            most = MAX_STRETCH * max(plan.steps, self.context.machine.defaults.steps_after_fit)
            steps = self._affordable_steps(plan.layout, self._validation_s, most)
            is_in_budget = self.timeline.is_promised or self.context.is_legacy
            steps = steps if steps >= MIN_STEPS and is_in_budget else 0
        best = self._best_start()
        return Training(Model(best.label, best.kind, best.path), steps)

    def _best_start(self) -> Candidate:
        # A distilled model just below the limit is a better start than a fit that fails in a chat.
        options = [self._best(), *self.candidates.available("checkpoint")]
        return min(options, key=self.ranking.clear_losses)

    def _affordable_steps(self, layout: TrainingLayout, reserved_s: float, most: int) -> int:
        """Return the steps, up to `most`, that leave time for `reserved_s` and for the test."""
        reserved_s += self.context.machine.run_start_s + self._final_s
        spare_s = self.timeline.spare_s(reserved_s)
        return most if spare_s is None else min(most, int(spare_s / layout.step_s))

    @property
    def _validation_s(self) -> float:
        return Comparison(self.context).measure_s(1, "validation")

    @property
    def _final_s(self) -> float:
        """The time of mixed use and of the test, which the earlier runs must leave."""
        return self.timeline.planned_s(*MIXED_STEPS) + self.timeline.test_s

    @property
    def _forced_s(self) -> float:
        """The time of the on-policy run, if the user's `steps` keep it from shrinking."""
        is_forced = self.config.steps is not None and not self.context.is_legacy
        return self.timeline.planned_s(DISTILL, VALIDATE_DISTILLED) if is_forced else 0.0

    def _has_skill(self, model: Candidate) -> bool:
        """Return whether a model keeps enough of the domain to make further work on it needless."""
        ranking = self.ranking
        has_gain = ranking.keeps_gain(model, WANTED_GAIN) or self.context.is_legacy
        return ranking.keeps_domain(model) and has_gain and not ranking.likeness_to_base(model)

    def _best(self) -> Candidate:
        # When the program is run again, a deleted fit may be the only candidate so far.
        best = self.ranking.best(
            self.candidates.available("fit", "checkpoint") or self.candidates.of_kind("fit")
        )
        assert best is not None
        return best

    def _describe_fit(self) -> None:
        best = self.ranking.best(self.candidates.of_kind("fit"))
        assert best is not None
        summary = self.search.summary(best)
        self.choices.insert(0, recover_texts.fit_choice(best, summary, len(self.search.stages)))
        self.caveats += fit_caveats(summary)
