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
from megadistill.pipelines.budget import Timeline
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.machine import Fit
from megadistill.pipelines.recover import prompts as recover_inputs
from megadistill.pipelines.recover import texts as recover_texts
from megadistill.pipelines.recover.recovery import Model, Recovery
from megadistill.pipelines.recover.training_plan import (
    CYCLE,
    REPAIR_RATE,
    REPAIR_SCALE,
    REPAIR_STEPS,
    WARMUP_STEPS,
    BatchSizes,
    TrainingPlan,
    make_plan,
    recovery_tree,
    revised_plan,
    whole_steps,
)
from megadistill.pipelines.replanning import current_plan
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.run_configs import drop_checkpoints, training_stage
from megadistill.pipelines.selection import Criteria
from megadistill.prepare.magpie import prompt_stages, read_summary
from megadistill.rundir import step_of

PLAN = "plan"
"""The name of the stored plan."""
MAX_STRETCH = 3
"""The largest factor by which spare time may lengthen a round, since it repeats its prompts."""


@dataclass(frozen=True, slots=True)
class TrainingRound:
    """The shape of a round, which is stored because it may depend on timings and on the limit."""

    steps: int
    repairs: bool
    """Whether the round must win back part of the domain score."""


@dataclass(kw_only=True)
class TrainingRecovery(Recovery):
    """A recovery by training alone."""

    plan: TrainingPlan
    _pace: float | None = None
    """The ratio of the last run's real step time to its modeled one."""

    @classmethod
    def planned(cls, config: RecoverConfig, comparison: Comparison, driver: Driver) -> Self:
        """Plan the work, unless a plan is stored."""
        workspace = comparison.workspace
        spent_s = driver.spent_s()
        plan = current_plan(
            workspace,
            PLAN,
            TrainingPlan,
            lambda: make_plan(config, comparison, spent_s),
            lambda old: revised_plan(config, comparison, old, spent_s),
        )
        seconds = spent_s + sum(plan.seconds.values())
        return cls(
            config=config,
            workspace=workspace,
            comparison=replace(comparison, sizes=plan.sizes),
            plan=plan,
            timeline=Timeline(driver, plan.seconds, config.minutes),
            caveats=recover_texts.plan_caveats(comparison, seconds),
        )

    def find_candidates(self) -> Generator[Phase, None, Criteria]:
        """Make and validate every candidate, and return the criteria that choose among them."""
        criteria = yield from self.measure_averages()
        if criteria.obstacle() is None:
            prompts = yield from self.general_prompts()
            start = self.choose_start(criteria)
            self.prune(criteria, start.path)
            student, rate = yield from self.try_rates(criteria, start, prompts)
            rate *= self.plan.rate_scale
            for number in range(1, len(self.plan.round_steps) + 1):
                self.prune(criteria, student.path)
                student = yield from self.train(number, criteria, student, rate, prompts)
            self.prune(criteria, student.path)
            if self.config.method != "camopd" and not criteria.keeps_domain(student):
                yield from self.blend(criteria, student)
        return criteria

    def measure_averages(self) -> Generator[Phase, None, Criteria]:
        """Measure the inputs, and what averaging them achieves."""
        models, merges = self.averages(self.plan.shares)
        stages = [self.comparison.answers_stage(), merges]
        title = "Averaging weights and sampling the base model's answers"
        yield self.timeline.phase("prepare", title, stages, side_by_side=2)
        if problem := averages.problem_of(merges.outputs[0]):
            self.caveats.append(f"The two models' weights cannot be averaged. {problem}")
            models = {}
        return (yield from self.measure_inputs("Measuring what was lost", models))

    def general_prompts(self) -> Generator[Phase, None, Path]:
        """Return the general training prompts, which the base model writes if there are none."""
        general = self.comparison.general
        if not self.plan.prompts:
            return general.train.path
        sampling = recover_inputs.general_prompts_config(
            self.config, self.workspace, self.comparison.machine, general, self.plan.prompts
        )
        title = "Sampling general prompts from the base model"
        yield self.timeline.phase("prompts", title, prompt_stages(sampling))
        summary = read_summary(sampling)
        self.choices.append(recover_texts.prompts_choice(summary.kept, sampling.num_candidates))
        self.caveats += [summary.warning] if summary.warning else []
        return recover_inputs.prompts_file(sampling)

    def choose_start(self, criteria: Criteria) -> Candidate:
        """Choose the model that training starts from."""
        config = self.config
        options = self.available("average")
        if config.method == "camopd":
            start = criteria.specialist
        elif config.start is None:
            start = criteria.start(options)
        else:
            start = next((o for o in options if o.share == config.start), criteria.specialist)
        self.choices += recover_texts.method_choices(config, self.plan, criteria, start)
        return start

    def try_rates(
        self, criteria: Criteria, start: Candidate, prompts: Path
    ) -> Generator[Phase, None, tuple[Candidate, float]]:
        """Train briefly at each learning rate. Return the model to continue from, and its rate."""
        plan = self.plan
        if len(plan.rates) == 1:
            self.choices.append(recover_texts.rate_choice(self.config, plan, plan.rates[0]))
            return start, plan.rates[0]
        runs = []
        for rate in plan.rates:
            name = f"trial-{rate:.1e}"
            tree = self._tree(name, start, prompts, plan.batch, plan.trial_steps, rate)
            comment = "A short trial of one learning rate."
            runs.append(training_stage(self.workspace, tree, plan.trial_fit, comment))
        title = "Trying learning rates"
        yield self.timeline.phase("trials", title, runs, side_by_side=plan.trials_at_once)
        models = {}
        for run in runs:
            self._finish(run, plan.trial_fit)
            label = f"Trial at {run.config.optimizer.lr:.1e}"
            models[run.name] = Model(label, "trial", str(run.run.export))
        trials = yield from self.validate("validate trials", "Validating the trials", models)
        self.record(criteria, trials)
        # A deleted trial has lost before, and could only win if the winner has been trained again.
        best = max(self.available("trial"), key=criteria.progress)
        self.needed.add(best.path)
        rate = next(run.config.optimizer.lr for run in runs if run.name == best.name)
        if criteria.is_ruined(best, start):
            best, rate = start, min(plan.rates) / 2
        self.choices.append(recover_texts.rate_choice(self.config, plan, rate))
        return (start if self.config.method == "camopd" else best), rate

    def train(
        self, number: int, criteria: Criteria, student: Candidate, rate: float, prompts: Path
    ) -> Generator[Phase, None, Candidate]:
        """Train one round from `student`, validate its exports, and return the last of them."""
        plan = self.plan
        name = f"round-{number}"
        shape = self.workspace.decided(
            name, TrainingRound, lambda: self._round(number, criteria, student)
        )
        steps = shape.steps
        batch, fit = plan.batch, plan.fit
        if shape.repairs:
            batch, fit, rate = batch.for_repair(), plan.repair_fit, REPAIR_RATE * rate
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
        run = training_stage(self.workspace, tree, fit, comment)
        of_rounds = f"round {number} of {len(plan.round_steps)}"
        start_s = self.comparison.machine.run_start_s
        scale = (start_s + run.config.steps * fit.step_s) / plan.seconds[f"train {number}"]
        yield self.timeline.phase(f"train {number}", f"Training, {of_rounds}", [run], scale=scale)
        self._finish(run, fit)
        exports = {step_of(path): path for path in run.run.step_exports()}
        exports[run.config.steps] = run.run.export
        models = {
            f"{name}-step-{step}": Model(f"Round {number}, step {step}", "checkpoint", str(path))
            for step, path in exports.items()
        }
        trained = yield from self.validate(f"validate {number}", f"Validating {of_rounds}", models)
        self.choices.append(recover_texts.round_choice(number, run.config, student))
        return self.record(criteria, trained)[-1]

    def _tree(
        self,
        name: str,
        student: Candidate,
        prompts: Path,
        batch: BatchSizes,
        steps: int,
        rate: float,
    ) -> dict[str, Any]:
        tree = recovery_tree(self.config, self.comparison, batch, prompts)
        optimizer: dict[str, Any] = {"lr": rate}
        if self.config.method != "camopd":
            optimizer["warmup_steps"] = min(WARMUP_STEPS, steps - 1)
        changes = {"name": name, "steps": steps, "student": {"path": student.path}}
        return tree | changes | {"optimizer": optimizer}

    def _round(self, number: int, criteria: Criteria, student: Candidate) -> TrainingRound:
        """Fill the round's part of the remaining time, at the speed of the last run."""
        plan = self.plan
        repairs = number > 1 and criteria.needs_repair(student)
        planned = plan.round_steps[number - 1]
        if self.config.steps is not None:
            return TrainingRound(planned, repairs)
        steps = planned * (REPAIR_STEPS if repairs else 1)
        if (available_s := self.timeline.training_s(f"train {number}")) is not None:
            slowdown = self.timeline.slowdown
            stepping_s = available_s - slowdown * self.comparison.machine.run_start_s
            step_s = (self._pace or slowdown) * (plan.repair_fit if repairs else plan.fit).step_s
            steps = min(stepping_s / step_s, MAX_STRETCH * steps)
        return TrainingRound(whole_steps(self.config, steps), repairs)

    def _finish(self, run: Gang, fit: Fit) -> None:
        """Note the speed of a finished run, and free its disk space."""
        rows = read_metrics(run.run.metrics_file)
        if times := [float(row["time/step"]) for row in rows if "time/step" in row]:
            self._pace = statistics.fmean(times) / fit.step_s
        drop_checkpoints(run)
