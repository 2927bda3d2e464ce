"""`megadistill specialize`: train with SFT, fit the result, train with RAFT, and test the best.

`specialize_program` reads top to bottom as the phases. Each choice is made from stored results, so
running it again repeats the choices and skips the finished phases.
"""

import json
import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from megadistill.config import resolve_path
from megadistill.config.pipelines import SpecializeConfig
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.matching import metric_title
from megadistill.fitting.summary import FitSummary
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.budget import Timeline
from megadistill.pipelines.comparison import Comparison, ComparisonSizes, measurements
from megadistill.pipelines.fits import Fits, summary_of
from megadistill.pipelines.lengths import sample_lengths
from megadistill.pipelines.machine import probe
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.preparation.domain import Domain, prepare_domain
from megadistill.pipelines.preparation.domain_sources import name_of
from megadistill.pipelines.pruning import delete_weights, is_deleted, note_models
from megadistill.pipelines.recover.fitting import LOWER_WEIGHTS, Refit
from megadistill.pipelines.recover.prompts import general_rows, unplanned_s
from megadistill.pipelines.recover.recovery import Model
from megadistill.pipelines.recover.texts import overrun, thought_caveats, validation_lines
from megadistill.pipelines.replanning import current_machine, current_plan, needs_plan, site_caveats
from megadistill.pipelines.report.findings import Candidate, CandidateKind, Choice, Findings, Tested
from megadistill.pipelines.resources import check_resources, specialization_needs
from megadistill.pipelines.run_configs import drop_checkpoints, training_stage
from megadistill.pipelines.selection import MIN_KL
from megadistill.pipelines.specialize import texts as specialize_texts
from megadistill.pipelines.specialize.plan import (
    MIN_STEPS,
    POOL,
    RUNS,
    Method,
    SpecializationPlan,
    fits_of,
    make_plan,
    method_tree,
    revised_plan,
    schedule_tree,
)
from megadistill.pipelines.specialize.refining import (
    Refined,
    Refinement,
    RewriterChoice,
    choose_rewriter,
    plan_refinement,
    sample_rows,
)
from megadistill.pipelines.specialize.selection import (
    WANTED_GAIN_SHARE,
    Finalist,
    SpecializationCriteria,
    best,
    best_balance,
    gain_share,
    score_to_beat,
    verdict,
    winner,
)
from megadistill.pipelines.workspace import Workspace
from megadistill.rundir import step_of
from megadistill.support.atomic import write_atomic
from megadistill.support.hashing import fingerprint, sampled_fingerprints
from megadistill.support.json_files import read_json

log = logging.getLogger(__name__)

BASE_LABEL = "Base model"
COMMENTS: Mapping[Method, str] = {
    "raft": "RAFT: SFT plus distillation from the base model, which sees the answer.",
    "sft": "Plain SFT on the original answers.",
}


def specialize_program(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Findings]:
    """Yield the phases of a specialization, and return what it found."""
    work = yield from _planned(workspace, driver)
    plan = work.plan
    yield from work.measure_base()
    if plan.pairs_runs:  # Version 0.3 began this work.
        yield from work.refine()
        yield from work.train("raft")
        yield from work.train("sft")
        yield from work.validate_runs("validate", "raft", "sft")
        return (yield from work.test())
    # SFT and its fit come first, so that any delay in them shortens RAFT.
    if "sft" in plan.fits:
        yield from work.train("sft")
        yield from work.validate_runs("validate sft", "sft")
    if plan.fit_rounds:
        yield from work.fit()
    if "raft" in plan.fits:
        yield from work.refine()
        yield from work.train("raft")
        yield from work.validate_runs("validate raft", "raft")
    return (yield from work.test())


@dataclass(frozen=True, slots=True)
class RunLength:
    """The steps of a run, which are stored because they may depend on timings."""

    steps: int


@dataclass(slots=True, kw_only=True)
class Specialization:
    """A planned specialization, and what its phases have produced so far."""

    config: SpecializeConfig
    workspace: Workspace
    comparison: Comparison
    rewriter: RewriterChoice
    refinement: Refinement | None
    plan: SpecializationPlan
    timeline: Timeline
    rows: Mapping[Method, Path]
    """Each run's training rows. With a rewriter, RAFT's are a sample of as many as it will see.
    SFT has the same sample unless it sees more.
    """
    caveats: list[str]
    _base: Measurement = field(init=False)
    _criteria: SpecializationCriteria = field(init=False)
    _candidates: list[Candidate] = field(default_factory=list)
    _runs: dict[Method, Gang] = field(default_factory=dict)
    _refined: Refined | None = None
    _summaries: dict[str, FitSummary] = field(default_factory=dict)
    """The name of a fitted candidate -> the summary of its fit."""

    def measure_base(self) -> Generator[Phase, None, None]:
        """Measure the base model on the validation rows."""
        models = {"base": self.config.base}
        answers = self.comparison.answers_stage()
        stage = self.comparison.measure_stage("measure", models, "validation")
        stages = [answers, replace(stage, needs=[answers.name])]
        yield self.timeline.phase("base", "Measuring the base model", stages)
        self._base = measurements(stage, models)["base"]
        self._criteria = SpecializationCriteria(
            base=self._candidate("base", Model(BASE_LABEL, "base", self.config.base), self._base),
            min_domain_score=score_to_beat(self._base.domain_scores),
            checks_endings=specialize_texts.measures_whole_answers(self.comparison),
        )
        self._record([self._criteria.base])

    def refine(self) -> Generator[Phase, None, None]:
        """Rewrite RAFT's training answers, if there is a rewriter."""
        if self.refinement is not None:
            yield self.timeline.phase("refine", "Refining the answers", self.refinement.stages)
            self._refined = self.refinement.finish()

    def train(self, method: Method) -> Generator[Phase, None, None]:
        """Train the base model with one method."""
        run = self._runs[method] = self._run(method)
        if method == "raft" and self._refined is not None:
            self._check_same_answers(run, self._refined)
        step_s = self.plan.fits[method].step_s
        seconds = self.comparison.machine.run_start_s + run.config.steps * step_s
        title = f"Training with {method.upper()}"
        yield self.timeline.phase(f"train {method}", title, [run], modeled_s=seconds)
        drop_checkpoints(run)

    def validate_runs(self, key: str, *methods: Method) -> Generator[Phase, None, None]:
        """Measure and judge every export of finished runs."""
        models = {
            f"{method}-step-{step}": Model(f"{method.upper()}, step {step}", method, str(path))
            for method in methods
            for step, path in _exports(self._runs[method]).items()
        }
        yield from self._validate(key, key.replace(" ", "-"), "Validating the checkpoints", models)
        self._prune()

    def fit(self) -> Generator[Phase, None, None]:
        """Fit the best SFT model and the base model, and validate each round."""
        sft = self._best("sft")
        if sft.rejection is not None or sft.general_kl < MIN_KL:
            return
        fits = fits_of(self.plan, self.comparison, sft.path)
        yield self.timeline.phase("calibrate", "Sampling answers", [fits.answers_stage()])
        last = fits.round_stage("fit-1")
        yield self.timeline.phase("fit 1", "Fitting the SFT model and the base model", [last])
        if not is_deleted(self.workspace, path := str(summary_of(last).model)):
            say(f"  A first fit, which is not validated yet, is in {path}")
            say("  Copy it to keep it, since it is deleted if a later model is better.")
        models = self._fitted(last, "SFT + fit, round 1")
        for number in range(2, self.plan.fit_rounds + 1):
            stage = fits.round_stage(f"fit-{number}", last, adds_mistakes=True)
            if not self._has_time(stage, fits.round_s(number)):
                break
            title = "Fitting again, with the prompts that the fit got wrong"
            yield self.timeline.phase(f"fit {number}", title, [stage])
            models |= self._fitted(stage, f"SFT + fit, round {number}")
            last = stage
        yield from self._validate("validate fit", "validate-fit", "Validating the fit", models)
        yield from self._lower_weight(fits, sft, last)
        self._prune()

    def test(self) -> Generator[Phase, None, Findings]:
        """Measure the base model and each method's best model on rows that no choice has seen."""
        base = self._criteria.base
        finalists = self._finalists()
        tested = {"base": base, **{str(key): one for key, one in finalists.items()}}
        paths = {key: one.path for key, one in tested.items()}
        stage = self.comparison.measure_stage("test", paths, "test")
        benchmarks, benchmark_results = self.comparison.benchmark_stages(paths)
        yield self.timeline.phase("test", "Testing", [stage, *benchmarks])
        results = measurements(stage, paths)
        configs = {method: run.config for method, run in self._runs.items()}
        warnings = self._summaries[tested["fit"].name].warnings if "fit" in tested else []
        return Findings(
            command="specialize",
            tested={
                key: Tested(label=one.label, path=one.path, measurement=results[key])
                for key, one in tested.items()
            },
            returned=winner(**tested),
            verdict=verdict(**tested),
            metric=metric_title(self.comparison.metric),
            candidates=tuple(self._candidates),
            min_domain_score=self._criteria.min_domain_score,
            benchmarks=benchmark_results(),
            choices=tuple(self._choices(finalists)),
            caveats=(
                *self.caveats,
                *thought_caveats(results, tested, self.comparison),
                *(f"In the fit, {warning}" for warning in warnings),
                *specialize_texts.comparison_caveats(configs, self.plan),
                *specialize_texts.refinement_caveats(self._refined),
            ),
            minutes=self.timeline.driver.spent_s() / 60,
        )

    def _lower_weight(
        self, fits: Fits, sft: Candidate, rows: ShardedStage
    ) -> Generator[Phase, None, None]:
        """Fit the same rows with less weight on general ability, until the domain is kept."""
        for weight in LOWER_WEIGHTS:
            qualifying = (one for one in self._of_kind("fit") if one.rejection is None)
            kept = max((gain_share(self._criteria.base, sft, one) for one in qualifying), default=0)
            stage = fits.round_stage(f"fit-weight-{weight:g}", rows, general_weight=weight)
            if kept >= WANTED_GAIN_SHARE or not self._has_time(stage, fits.round_s(1)):
                return
            title = f"Fitting again, with a general weight of {weight:g}"
            yield self.timeline.phase("refit", title, [stage], modeled_s=fits.round_s(1))
            models = self._fitted(stage, f"SFT + fit, general weight {weight:g}")
            name = f"validate-{stage.name}"
            yield from self._validate("validate refit", name, "Validating the fit", models)

    def _has_time(self, stage: ShardedStage, fit_s: float) -> bool:
        """Decide whether to make another fit. It may shorten RAFT, down to its shortest run."""
        seconds = self.plan.seconds
        reserved_s = self.comparison.measure_s(1, "validation") + seconds["test"]
        reserved_s += seconds.get("refine", 0.0) + seconds.get("validate raft", 0.0)
        if "raft" in self.plan.fits:
            stepping_s = self._fewest_steps("raft") * self.plan.fits["raft"].step_s
            reserved_s += self.comparison.machine.run_start_s + stepping_s
        spare_s = self.timeline.spare_s(reserved_s)
        decision = Refit(spare_s is None or fit_s <= spare_s)
        return self.workspace.decided(stage.name, Refit, lambda: decision).has_time

    def _fitted(self, stage: ShardedStage, label: str) -> dict[str, Model]:
        summary = self._summaries[stage.name] = summary_of(stage)
        return {stage.name: Model(label, "fit", str(summary.model))}

    def _validate(
        self, key: str, stage_name: str, title: str, models: Mapping[str, Model]
    ) -> Generator[Phase, None, None]:
        """Measure and judge models, and add them to the candidates."""
        paths = {name: model.path for name, model in models.items()}
        note_models(self.workspace, paths.values())
        paths = self.comparison.measurable(stage_name, paths)
        stage = self.comparison.measure_stage(stage_name, paths, "validation")
        seconds = self.comparison.measure_s(len(models), "validation")
        yield self.timeline.phase(key, title, [stage] if paths else [], modeled_s=seconds)
        results = measurements(stage, paths)
        measured = (self._candidate(name, models[name], results[name]) for name in paths)
        self._record([self._criteria.judged(one) for one in measured])

    def _candidate(self, name: str, model: Model, result: Measurement) -> Candidate:
        return Candidate(
            name=name,
            label=model.label,
            kind=model.kind,
            path=model.path,
            domain_score=result.domain_score,
            general_kl=result.general_kl(self._base),
            ended_fraction=result.ended_fraction,
            full_fraction=result.full_fraction,
        )

    def _record(self, candidates: list[Candidate]) -> None:
        self._candidates += candidates
        if candidates:
            say(validation_lines(candidates, self.comparison.metric))

    def _of_kind(self, kind: CandidateKind) -> list[Candidate]:
        return [one for one in self._candidates if one.kind == kind]

    def _best(
        self, kind: CandidateKind, choose: Callable[[Sequence[Candidate]], Candidate] = best
    ) -> Candidate:
        """Choose the best model of a method that still has its weights."""
        options = self._of_kind(kind)
        available = [one for one in options if not is_deleted(self.workspace, one.path)]
        chosen = choose(options)
        # On smaller GPUs, the general KL has another estimator, which may favor a deleted model.
        return chosen if chosen in available else choose(available or options)

    def _prune(self) -> None:
        """Delete the weights of all models but the best of each method."""
        finalists = [self._criteria.base, *self._finalists().values()]
        for one in self._candidates:
            if one not in finalists and not is_deleted(self.workspace, one.path):
                delete_weights(self.workspace, one)

    def _finalists(self) -> dict[Finalist, Candidate]:
        """Return the best model of each method that has one, in the order of the table."""
        finalists: dict[Finalist, Candidate] = {}
        if "sft" in self._runs:
            finalists["sft"] = self._best("sft")
        if self._of_kind("fit"):
            choose = partial(best_balance, self._criteria.base, finalists["sft"])
            finalists["fit"] = self._best("fit", choose)
        if "raft" in self._runs:
            finalists["raft"] = self._best("raft")
        return finalists

    def _choices(self, finalists: Mapping[Finalist, Candidate]) -> Iterator[Choice]:
        plan = self.plan
        domain = self.comparison.domain
        if "raft" in self._runs:
            yield specialize_texts.refinement_choice(self.rewriter, self._refined)
        for method, run in self._runs.items():
            is_sample = self.rows[method] != domain.train.path
            rows = plan.refined_rows if is_sample else domain.train.count - domain.num_unanswered
            yield from specialize_texts.training_choices(
                self.config, plan, method, run.config, steps=self._steps(method), rows=rows
            )
        if fit := finalists.get("fit"):
            yield specialize_texts.fit_choice(fit, finalists["sft"], self._summaries[fit.name])
        elif plan.fit_rounds:
            yield specialize_texts.skipped_fit_choice(finalists["sft"])
        for key, candidate in finalists.items():
            yield specialize_texts.checkpoint_choice(key, candidate, self.workspace.root)

    def _steps(self, method: Method) -> int:
        """Return the planned steps, or fewer if the earlier phases have left too little time."""
        plan = self.plan

        def decide() -> RunLength:
            planned = plan.size(method).steps
            available_s = self.timeline.training_s(f"train {method}")
            if available_s is None or self.config.steps is not None:
                return RunLength(planned)
            if overrun(self.config, sum(plan.seconds.values())):  # It is already the smallest.
                return RunLength(planned)
            stepping_s = available_s / self.timeline.slowdown - self.comparison.machine.run_start_s
            steps = round(stepping_s / plan.fits[method].step_s)
            return RunLength(min(max(steps, self._fewest_steps(method)), planned))

        name = "steps" if plan.pairs_runs else f"steps-{method}"
        return self.workspace.decided(name, RunLength, decide).steps

    def _fewest_steps(self, method: Method) -> int:
        return self.config.steps or max(MIN_STEPS, self.plan.size(method).steps // 4)

    def _run(self, method: Method) -> Gang:
        plan = self.plan
        batch_size = plan.size(method).batch_size
        tree = method_tree(
            method, self.comparison, self.rows[method], batch_size, plan.response_tokens
        )
        if method == "raft" and self._refined is not None:
            (source,) = tree["data"]["pools"][POOL]["sources"]
            source |= {"path": str(self._refined.file), "prompt": "messages", "answer": "answer"}
        tree |= schedule_tree(plan, self._steps(method), plan.rate(method, self.config))
        return training_stage(self.workspace, tree, plan.fits[method], COMMENTS[method])

    def _check_same_answers(self, raft: Gang, refined: Refined) -> None:
        """Raise `ValueError` if the refined answers have changed since RAFT began to train."""
        record = self.workspace.root / "decisions" / "refined.json"
        current = {"fingerprint": fingerprint(refined.file)}
        with sampled_fingerprints():  # This is what version 0.3 stored.
            sampled = {"fingerprint": fingerprint(refined.file)}
        if read_json(record) in (current, sampled):
            return
        if record.exists() and raft.run.metrics_file.exists():
            raise ValueError(
                f"{refined.file}: changed after RAFT began to train on it. Undo the edit to "
                f"configs/refine.yaml, or delete {raft.run.path} and rerun the command to train it "
                "again."
            )
        write_atomic(record, json.dumps(current))


def _exports(run: Gang) -> dict[int, Path]:
    """Return a finished run's exports by step."""
    exports = {step_of(path): path for path in run.run.step_exports()}
    elsewhere = run.config.checkpoint.export_dir
    return exports | {
        run.config.steps: Path(resolve_path(elsewhere)) if elsewhere else run.run.export
    }


def _planned(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Specialization]:
    """Read the inputs, and plan the work."""
    config = workspace.config
    assert isinstance(config, SpecializeConfig)
    domain = workspace.decided("domain", Domain, lambda: _answered_rows(config, workspace.data))
    general = general_rows(workspace)
    machine = current_machine(workspace, config.base, lambda: probe(config, config.base))
    comparison = Comparison(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=ComparisonSizes.of(machine, domain, general, 1.0),
    )
    parameters = machine.base.num_parameters
    rewriter = workspace.decided(
        "rewriter", RewriterChoice, lambda: choose_rewriter(config, comparison.metric, parameters)
    )
    if needs_plan(workspace):
        check_resources(machine, specialization_needs(comparison))
    lengths = yield from sample_lengths(workspace, machine, domain, general, unplanned_s(config))
    sizes = ComparisonSizes.of(machine, domain, general, 1.0, lengths)
    comparison = replace(comparison, sizes=sizes, lengths=lengths)
    spent_s = driver.spent_s()
    plan = current_plan(
        workspace,
        "plan",
        SpecializationPlan,
        lambda: make_plan(config, comparison, rewriter, spent_s),
        lambda old: revised_plan(config, comparison, rewriter, old, spent_s),
    )
    comparison = replace(comparison, sizes=plan.sizes)
    rows = dict.fromkeys(plan.fits, domain.train.path)
    refinement = None
    if rewriter.path is not None and plan.refined_rows:
        sample = workspace.data / "domain_train_sample.jsonl"
        sample_rows(domain.train.path, plan.refined_rows, sample)
        rows |= {method: sample for method in rows if plan.size(method) == plan.size("raft")}
        refinement = plan_refinement(comparison, rewriter.path, sample, plan.refined_rows)
    elif "raft" in plan.fits:
        say(f"The answers are not refined. {rewriter.reason}")
    warnings = list(specialize_texts.length_caveats(comparison, plan))
    if "raft" in RUNS[config.method] and "raft" not in plan.fits:
        warnings.append(specialize_texts.NO_ROOM_FOR_RAFT)
    if too_short := overrun(config, spent_s + sum(plan.seconds.values())):
        warnings.append(too_short)
    for warning in warnings:
        log.warning("%s", warning)
    return Specialization(
        config=config,
        workspace=workspace,
        comparison=comparison,
        rewriter=rewriter,
        refinement=refinement,
        plan=plan,
        timeline=Timeline(driver, plan.seconds, config.minutes),
        rows=rows,
        caveats=[*comparison.caveats, *warnings, *site_caveats(workspace)],
    )


def _answered_rows(config: SpecializeConfig, directory: Path) -> Domain:
    """Split the user's rows. Raises `ValueError` if too few of them have an answer."""
    tokenizer = load_tokenizer(config.base)
    domain = prepare_domain(
        config.domain,
        tokenizer,
        directory,
        enable_thinking=config.enable_thinking,
        is_source_seen=False,
    )
    if not domain.has_answers or domain.num_unanswered == domain.train.count:
        raise ValueError(
            f"--data: {domain.num_unanswered:,} of the {domain.train.count:,} training rows of "
            f"{name_of(config.domain.source)} have no answer, and `specialize` trains on answers. "
            "If a field holds them, add domain.source.answer=FIELD to the command."
        )
    return domain
