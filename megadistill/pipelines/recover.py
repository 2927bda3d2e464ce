"""`megadistill recover`: measure, choose a start and a learning rate, train, validate and test.

`recover_program` reads top to bottom as the phases. Each choice is made from stored results, so
running it again repeats the choices and skips the finished phases.
"""

import logging
import statistics
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.matching import metric_title
from megadistill.inference.model_argument import model_hash
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.metrics import read_metrics
from megadistill.pipelines import averages, recover_inputs, recover_texts
from megadistill.pipelines.budget import Timeline
from megadistill.pipelines.comparison import Comparison, ComparisonSizes, measurements, shard_maker
from megadistill.pipelines.findings import Candidate, CandidateKind, Choice, Findings, Tested
from megadistill.pipelines.machine import Fit, Machine, Probe, probe
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.recover_plan import (
    BLEND_SHARES,
    CYCLE,
    REPAIR_RATE,
    REPAIR_SCALE,
    REPAIR_STEPS,
    Batch,
    Plan,
    make_plan,
    recovery_tree,
    whole_steps,
)
from megadistill.pipelines.run_configs import drop_checkpoints, training_stage
from megadistill.pipelines.selection import Criteria
from megadistill.pipelines.workspace import Workspace
from megadistill.prepare.magpie import prompt_stages, read_summary
from megadistill.rundir import step_of

log = logging.getLogger(__name__)

WARMUP_STEPS = 2
MAX_STRETCH = 3
"""The largest factor by which spare time may lengthen a round, since it repeats its prompts."""


def recover_program(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Findings]:
    """Yield the phases of a recovery, and return what it found."""
    recovery = yield from plan_recovery(workspace, driver)
    criteria = yield from recovery.find_candidates()
    return (yield from recovery.test(criteria))


@dataclass(frozen=True, slots=True)
class Model:
    """A model that has not been validated yet."""

    label: str
    kind: CandidateKind
    path: str
    share: float | None = None


@dataclass(frozen=True, slots=True)
class Round:
    """The shape of a round, which is stored because it may depend on timings and on the limit."""

    steps: int
    repairs: bool
    """Whether the round must win back part of the domain score."""


@dataclass(slots=True, kw_only=True)
class Recovery:
    """A planned recovery, and what it has found so far."""

    config: RecoverConfig
    workspace: Workspace
    comparison: Comparison
    plan: Plan
    timeline: Timeline
    caveats: list[str]
    choices: list[Choice] = field(default_factory=list)
    candidates: dict[str, Candidate] = field(default_factory=dict)
    _base: Measurement | None = None
    _pace: float | None = None
    """The ratio of the last run's real step time to its modeled one."""

    def find_candidates(self) -> Generator[Phase, None, Criteria]:
        """Make and validate every candidate, and return the criteria that choose among them."""
        criteria = yield from self.measure_inputs()
        if criteria.obstacle() is None:
            prompts = yield from self.general_prompts()
            start = self.choose_start(criteria)
            student, rate = yield from self.try_rates(criteria, start, prompts)
            for number in range(1, len(self.plan.round_steps) + 1):
                student = yield from self.train(number, criteria, student, rate, prompts)
            yield from self.blend(criteria, student)
        return criteria

    def measure_inputs(self) -> Generator[Phase, None, Criteria]:
        """Measure what the specialist has lost, what it must keep, and what averaging achieves."""
        config = self.config
        wanted = {
            f"average-{100 * share:g}": Model(
                f"Weight average, {100 * share:g}% specialist",
                "average",
                str(self.workspace.models / f"average-{100 * share:g}"),
                share,
            )
            for share in self.plan.shares
        }
        merges = self._averages_stage("averages", wanted, config.base)
        stages = [self.comparison.answers_stage(), merges]
        title = "Averaging weights and sampling the base model's answers"
        yield self.timeline.phase("prepare", title, stages, side_by_side=2)
        if problem := averages.problem_of(merges.outputs[0]):
            self.caveats.append(f"The two models' weights cannot be averaged. {problem}")
            wanted = {}
        models = {
            "base": Model("Base model", "base", config.base, 0.0),
            **wanted,
            "specialist": Model("Specialist", "specialist", config.specialist, 1.0),
        }
        measured = yield from self.validate("measure", "Measuring what was lost", models)
        criteria = Criteria(
            base=measured[0], specialist=measured[-1], max_domain_drop=config.max_domain_drop
        )
        self.record(criteria, measured)
        self.caveats += recover_texts.input_caveats(criteria)
        return criteria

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
        options = self._of_kind("average")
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
        trials = self.record(criteria, trials)
        best, run = max(zip(trials, runs, strict=True), key=lambda pair: criteria.progress(pair[0]))
        rate = run.config.optimizer.lr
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
        shape = self.workspace.decided(name, Round, lambda: self._round(number, criteria, student))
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

    def blend(self, criteria: Criteria, trained: Candidate) -> Generator[Phase, None, None]:
        """If the trained model lost too much of the domain, average it with the specialist."""
        if self.config.method == "camopd" or criteria.keeps_domain(trained):
            return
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
        yield self.timeline.phase("blend", "Blending with the specialist", [merges])
        if averages.problem_of(merges.outputs[0]) is None:
            blends = yield from self.validate("validate blends", "Validating the blends", models)
            self.record(criteria, blends)

    def test(self, criteria: Criteria) -> Generator[Phase, None, Findings]:
        """Measure the inputs and the best models on rows that no choice has seen."""
        finalists = {
            "base": criteria.base,
            "specialist": criteria.specialist,
            "average": criteria.best(self._of_kind("average")),
            "recovered": criteria.best(self._of_kind("trial", "checkpoint", "blend")),
        }
        tested = {key: one for key, one in finalists.items() if one is not None}
        winner = criteria.best(list(self.candidates.values()))
        returned = next(
            (key for key, one in tested.items() if one is winner and one.rejection is None), None
        )
        paths = {key: one.path for key, one in tested.items()}
        stage = self.comparison.measure_stage("test", paths, "test")
        benchmarks, benchmark_results = self.comparison.benchmark_stages(paths)
        yield self.timeline.phase("test", "Testing", [stage, *benchmarks])
        results = measurements(stage, paths)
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
            choices=tuple(self.choices),
            caveats=tuple(self.caveats),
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

    def _tree(
        self, name: str, student: Candidate, prompts: Path, batch: Batch, steps: int, rate: float
    ) -> dict[str, Any]:
        tree = recovery_tree(self.config, self.comparison, batch, prompts)
        optimizer: dict[str, Any] = {"lr": rate}
        if self.config.method == "auto":
            optimizer["warmup_steps"] = min(WARMUP_STEPS, steps - 1)
        changes = {"name": name, "steps": steps, "student": {"path": student.path}}
        return tree | changes | {"optimizer": optimizer}

    def _round(self, number: int, criteria: Criteria, student: Candidate) -> Round:
        """Fill the round's part of the remaining time, at the speed of the last run."""
        plan = self.plan
        repairs = number > 1 and criteria.needs_repair(student)
        planned = plan.round_steps[number - 1]
        if self.config.steps is not None:
            return Round(planned, repairs)
        steps = planned * (REPAIR_STEPS if repairs else 1)
        if (available_s := self.timeline.training_s(f"train {number}")) is not None:
            slowdown = self.timeline.slowdown
            stepping_s = available_s - slowdown * self.comparison.machine.run_start_s
            step_s = (self._pace or slowdown) * (plan.repair_fit if repairs else plan.fit).step_s
            steps = min(stepping_s / step_s, MAX_STRETCH * steps)
        return Round(whole_steps(self.config, steps), repairs)

    def _finish(self, run: Gang, fit: Fit) -> None:
        """Note the speed of a finished run, and free its disk space."""
        rows = read_metrics(run.run.metrics_file)
        if times := [float(row["time/step"]) for row in rows if "time/step" in row]:
            self._pace = statistics.fmean(times) / fit.step_s
        drop_checkpoints(run)

    def validate(
        self, key: str, title: str, models: Mapping[str, Model]
    ) -> Generator[Phase, None, list[Candidate]]:
        """Measure `models` on the validation rows, as the plan's phase `key`."""
        paths = {model_name: model.path for model_name, model in models.items()}
        stage = self.comparison.measure_stage(key.replace(" ", "-"), paths, "validation")
        yield self.timeline.phase(key, title, [stage])
        results = measurements(stage, paths)
        self._base = base = self._base or results["base"]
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
            )
            for model_name, model in models.items()
        ]

    def record(self, criteria: Criteria, measured: Sequence[Candidate]) -> list[Candidate]:
        """Judge the candidates, show them, and keep them for the final choice."""
        judged = [criteria.judged(candidate) for candidate in measured]
        self.candidates |= {candidate.name: candidate for candidate in judged}
        metric, domain = self.comparison.metric, self.comparison.domain
        say(recover_texts.validation_lines(judged, metric, has_answers=domain.has_answers))
        return judged

    def _of_kind(self, *kinds: CandidateKind) -> list[Candidate]:
        return [one for one in self.candidates.values() if one.kind in kinds]


def plan_recovery(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Recovery]:
    """Read the inputs, and plan the work."""
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    measured = workspace.decided("machine", Probe, lambda: probe(config, config.specialist))
    machine = Machine.of(config, config.specialist, measured)
    general = recover_inputs.general_rows(workspace)
    domain = yield from recover_inputs.domain_rows(config, workspace, machine)
    comparison = Comparison(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=ComparisonSizes.of(machine, domain, general, 1.0),
        reference_model=None if domain.has_answers else config.specialist,
    )
    spent_s = driver.spent_s()
    plan = workspace.decided("plan", Plan, lambda: make_plan(config, comparison, spent_s))
    caveats = [*domain.caveats, *general.caveats]
    if overrun := recover_texts.overrun(config, spent_s + sum(plan.seconds.values())):
        log.warning("%s", overrun)
        caveats.append(overrun)
    return Recovery(
        config=config,
        workspace=workspace,
        comparison=replace(comparison, sizes=plan.sizes),
        plan=plan,
        timeline=Timeline(driver, plan.seconds, config.minutes),
        caveats=caveats,
    )
