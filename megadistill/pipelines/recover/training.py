"""The methods of `recover` that only train: from a weight average, or with CaMOPD.

They serve where the weights cannot be fitted, on request, and to finish what version 0.3 began.
"""

import statistics
from collections.abc import Generator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.launch.workflow.run_stage import Gang
from megadistill.metrics import read_metrics
from megadistill.pipelines import averages
from megadistill.pipelines.candidates import Candidates, Model
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.context import Context
from megadistill.pipelines.defaults import MAX_STRETCH
from megadistill.pipelines.machine import TrainingLayout
from megadistill.pipelines.mixed import texts as mixed_texts
from megadistill.pipelines.recover import training_texts
from megadistill.pipelines.recover.distillation import (
    CYCLE,
    WARMUP_STEPS,
    BatchSizes,
    recovery_tree,
)
from megadistill.pipelines.recover.generated_prompts import generate_prompts
from megadistill.pipelines.recover.ranking import TrainingRanking
from megadistill.pipelines.recover.recovery import Recovery
from megadistill.pipelines.recover.training_plan import (
    REPAIR_RATE,
    REPAIR_SCALE,
    REPAIR_STEPS,
    TrainingPlan,
    make_plan,
    revised_plan,
    whole_steps,
)
from megadistill.pipelines.replanning import current_plan
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.run_configs import drop_checkpoints, training_stage
from megadistill.pipelines.steps import (
    AVERAGE,
    MEASURE_LOSS,
    TRIALS,
    VALIDATE_TRIALS,
    steps_of_round,
    training_steps,
)
from megadistill.pipelines.timeline import Timeline
from megadistill.rundir import step_of

PLAN = "plan"
"""The name of the stored plan."""


@dataclass(frozen=True, slots=True)
class TrainingRound:
    """The shape of a round, which is stored because it may depend on timings and on the limit."""

    steps: int
    repairs: bool
    """Whether the round must win back part of the domain score."""


@dataclass(kw_only=True)
class TrainingRecovery(Recovery[TrainingRanking]):
    """A recovery by training alone."""

    plan: TrainingPlan
    _pace: float | None = None
    """The ratio of the last run's real step time to its modeled one."""

    @classmethod
    def planned(cls, config: RecoverConfig, context: Context, driver: Driver) -> Self:
        """Plan the work, unless a plan is stored."""
        workspace = context.workspace
        spent_s = driver.spent_s()
        plan = current_plan(
            workspace,
            PLAN,
            TrainingPlan,
            lambda: make_plan(config, context, spent_s),
            lambda old: revised_plan(config, context, old, spent_s),
        )
        timeline = Timeline.of(context, driver, plan, training_steps(len(plan.round_steps)))
        return cls(
            config=config,
            plan=plan,
            candidates=Candidates(replace(context, sizes=plan.sizes), timeline, TrainingRanking),
            caveats=context.caveats,
        )

    def find_candidates(self) -> Generator[Phase, None, None]:
        self.caveats += [mixed_texts.NOT_TRAINED] if self.config.asks_for_mixed_use else []
        yield from self.measure_averages()
        if self.ranking.obstacle() is None:
            prompts = yield from self.general_prompts()
            start = self.choose_start()
            self.candidates.prune(start.path)
            student, rate = yield from self.try_rates(start, prompts)
            rate *= self.plan.rate_scale
            for number in range(1, len(self.plan.round_steps) + 1):
                self.candidates.prune(student.path)
                student = yield from self.train(number, student, rate, prompts)
            self.candidates.prune(student.path)
            ranking = self.ranking
            has_skill = ranking.keeps_domain(student) and not ranking.likeness_to_base(student)
            if self.config.method != "camopd" and not has_skill:
                yield from self.blend(student)

    def measure_averages(self) -> Generator[Phase, None, TrainingRanking]:
        """Measure the inputs, and what averaging them achieves."""
        models, merges = self.averages(self.plan.shares)
        stages = [Comparison(self.context).answers_stage(), merges]
        yield self.timeline.phase(AVERAGE, stages, side_by_side=2)
        if problem := averages.problem_of(merges.outputs[0]):
            self.caveats.append(f"The two models' weights cannot be averaged. {problem}")
            models = {}
        return (yield from self.measure_inputs(MEASURE_LOSS, models))

    def general_prompts(self) -> Generator[Phase, None, Path]:
        """Return the general training prompts, which the base model writes if there are none."""
        if not self.plan.prompts:
            return self.context.general.train.path
        return (yield from generate_prompts(self, self.plan.prompts))

    def choose_start(self) -> Candidate:
        """Choose the model that training starts from."""
        config = self.config
        options = self.candidates.available("average")
        if config.method == "camopd":
            start = self.ranking.specialist
        elif config.start is None:
            start = self.ranking.start(options)
        else:
            start = next((o for o in options if o.share == config.start), self.ranking.specialist)
        self.choices += training_texts.method_choices(config, self.plan, self.ranking, start)
        return start

    def try_rates(
        self, start: Candidate, prompts: Path
    ) -> Generator[Phase, None, tuple[Candidate, float]]:
        """Train briefly at each learning rate. Return the model to continue from, and its rate."""
        plan = self.plan
        if len(plan.rates) == 1:
            self.choices.append(training_texts.rate_choice(self.config, plan, plan.rates[0]))
            return start, plan.rates[0]
        runs = []
        for rate in plan.rates:
            name = f"trial-{rate:.1e}"
            tree = self._tree(name, start, prompts, plan.batch, plan.trial_steps, rate)
            comment = "A short trial of one learning rate."
            runs.append(training_stage(self.workspace, tree, plan.trial_layout, comment))
        yield self.timeline.phase(TRIALS, runs, side_by_side=plan.trials_at_once)
        models = {}
        for run in runs:
            self._note_pace(run, plan.trial_layout)
            drop_checkpoints(run)
            label = f"Trial at {run.config.optimizer.lr:.1e}"
            models[run.name] = Model(label, "trial", str(run.run.export))
        yield from self.candidates.validate(VALIDATE_TRIALS, models)
        # A deleted trial has lost before, and could only win if the winner has been trained again.
        best = max(self.candidates.available("trial"), key=self.ranking.progress)
        self.candidates.needed.add(best.path)
        rate = next(run.config.optimizer.lr for run in runs if run.name == best.name)
        if self.ranking.is_ruined(best, start):
            best, rate = start, min(plan.rates) / 2
        self.choices.append(training_texts.rate_choice(self.config, plan, rate))
        return (start if self.config.method == "camopd" else best), rate

    def train(
        self, number: int, student: Candidate, rate: float, prompts: Path
    ) -> Generator[Phase, None, Candidate]:
        """Train one round from `student`, validate its exports, and return the last of them."""
        plan = self.plan
        name = f"round-{number}"
        shape = self.workspace.decided(name, TrainingRound, lambda: self._round(number, student))
        steps = shape.steps
        batch, layout = plan.batch, plan.layout
        if shape.repairs:
            batch, layout, rate = batch.for_repair(), plan.repair_layout, REPAIR_RATE * rate
        tree = self._tree(name, student, prompts, batch, steps, rate)
        tree["seed"] += number  # Each round draws its prompts in another order.
        if self.config.method == "camopd":
            if every := whole_steps(self.config, steps / 3) if steps > CYCLE else 0:
                tree["checkpoint"] |= {"every": every, "export_every": every, "keep_exports": 8}
        else:
            if number == len(plan.round_steps):
                tree["optimizer"]["decay"] = "linear"
            if shape.repairs:
                tree["algorithm"]["branches"]["domain"]["scale"] *= REPAIR_SCALE
        comment = f"Round {number} of training, which starts from: {student.label}."
        run = training_stage(self.workspace, tree, layout, comment)
        training, validation = steps_of_round(number, len(plan.round_steps))
        yield from self.run(training, run, layout)
        self._note_pace(run, layout)
        exports = {step_of(path): path for path in run.run.step_exports()}
        exports[run.config.steps] = run.run.export
        models = {
            f"{name}-step-{step}": Model(f"Round {number}, step {step}", "checkpoint", str(path))
            for step, path in exports.items()
        }
        trained = yield from self.candidates.validate(validation, models)
        self.choices.append(training_texts.round_choice(number, run.config, student))
        return trained[-1]

    def _tree(
        self,
        name: str,
        student: Candidate,
        prompts: Path,
        batch: BatchSizes,
        steps: int,
        rate: float,
    ) -> dict[str, Any]:
        tree = recovery_tree(self.config, self.context, batch, prompts)
        optimizer: dict[str, Any] = {"lr": rate}
        if self.config.method != "camopd":
            optimizer["warmup_steps"] = min(WARMUP_STEPS, steps - 1)
        changes = {"name": name, "steps": steps, "student": {"path": student.path}}
        return tree | changes | {"optimizer": optimizer}

    def _round(self, number: int, student: Candidate) -> TrainingRound:
        """Fill the round's part of the remaining time, at the speed of the last run."""
        plan = self.plan
        repairs = number > 1 and self.ranking.needs_repair(student)
        planned = plan.round_steps[number - 1]
        if self.config.steps is not None:
            return TrainingRound(planned, repairs)
        steps = planned * (REPAIR_STEPS if repairs else 1)
        training, _ = steps_of_round(number, len(plan.round_steps))
        if (available_s := self.timeline.available_s(training)) is not None:
            slowdown = self.timeline.slowdown
            stepping_s = available_s - slowdown * self.context.machine.run_start_s
            step_s = (self._pace or slowdown) * (
                plan.repair_layout if repairs else plan.layout
            ).step_s
            steps = min(round(stepping_s / step_s, 6), MAX_STRETCH * steps)  # 5.9999999 is 6
        return TrainingRound(whole_steps(self.config, steps), repairs)

    def _note_pace(self, run: Gang, layout: TrainingLayout) -> None:
        """Note the speed of a finished run."""
        rows = read_metrics(run.run.metrics_file)
        if times := [float(row["time/step"]) for row in rows if "time/step" in row]:
            self._pace = statistics.fmean(times) / layout.step_s
