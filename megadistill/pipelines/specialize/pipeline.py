"""`megadistill specialize`: train with SFT, fit the result, train with RAFT, and test the best.

`find_candidates` reads top to bottom as the phases. Each choice is made from stored results, so
running it again repeats the choices and skips the finished phases.
"""

import json
import logging
import math
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from megadistill.config import resolve_path
from megadistill.config.pipelines import SpecializeConfig
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.matching import metric_title
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Driver, Phase, StageFailedError
from megadistill.launch.workflow.run_stage import Gang
from megadistill.pipelines.assessment import MIN_KL
from megadistill.pipelines.budget import Step, unplanned_s
from megadistill.pipelines.candidates import Candidates, Model
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.comparison_sizes import ComparisonSizes
from megadistill.pipelines.context import Context, general_rows
from megadistill.pipelines.final_test import FinalTest
from megadistill.pipelines.fit_search import FitSearch
from megadistill.pipelines.lengths import sample_lengths
from megadistill.pipelines.machine import detect_hardware
from megadistill.pipelines.metric_doubts import warn_if_blind
from megadistill.pipelines.mixed import texts as mixed_texts
from megadistill.pipelines.mixed.plan import MixedPlan
from megadistill.pipelines.mixed.teaching import Teaching
from megadistill.pipelines.preparation.domain import Domain, prepare_domain
from megadistill.pipelines.preparation.domain_sources import name_of
from megadistill.pipelines.recover.conversation_run import ConversationRun
from megadistill.pipelines.recover.fit_plan import SHORT_STEPS
from megadistill.pipelines.replanning import (
    current_machine,
    current_plan,
    is_legacy_work,
    needs_plan,
    site_caveats,
)
from megadistill.pipelines.report.findings import Candidate, Choice, Findings, Tested
from megadistill.pipelines.report.texts import fit_caveats, warn_if_too_short
from megadistill.pipelines.resources import check_resources, specialization_needs
from megadistill.pipelines.run_configs import training_stage
from megadistill.pipelines.search import Search
from megadistill.pipelines.specialize import texts as specialize_texts
from megadistill.pipelines.specialize.passages import show_passages
from megadistill.pipelines.specialize.plan import (
    POOL,
    Method,
    SpecializationPlan,
    fits_of,
    make_plan,
    method_tree,
    revised_plan,
    schedule_tree,
)
from megadistill.pipelines.specialize.ranking import (
    WANTED_GAIN_SHARE,
    SpecializationRanking,
    gain_share,
    score_to_beat,
    verdict,
)
from megadistill.pipelines.specialize.refining import (
    Refined,
    Refinement,
    RewriterChoice,
    choose_rewriter,
    plan_refinement,
    sample_rows,
)
from megadistill.pipelines.steps import (
    CALIBRATE,
    FIT_SFT,
    MEASURE_BASE,
    MIXED_STEPS,
    REFINE,
    SPECIALIZATION_STEPS,
    TRAIN_RUN,
    VALIDATE_BOTH_RUNS,
    VALIDATE_RUN,
    VALIDATE_SFT_FITS,
    VALIDATE_SFT_REFIT,
)
from megadistill.pipelines.timeline import Timeline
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
    yield from work.find_candidates()
    return (yield from work.test())


@dataclass(frozen=True, slots=True)
class RunLength:
    """The steps of a run, which are stored because they may depend on timings."""

    steps: int


@dataclass(kw_only=True)
class Specialization(Search[SpecializationRanking]):
    """A planned specialization. It is the stopping rule of its search for a fit."""

    config: SpecializeConfig
    rewriter: RewriterChoice
    refinement: Refinement | None
    plan: SpecializationPlan
    rows: Mapping[Method, Path]
    """Each run's training rows. With a rewriter, RAFT's are a sample of as many as it will see.
    SFT has the same sample unless it sees more.
    """
    _runs: dict[Method, Gang] = field(default_factory=dict)
    _refined: Refined | None = None
    _search: FitSearch = field(init=False)

    def find_candidates(self) -> Generator[Phase, None, None]:
        plan = self.plan
        yield from self.measure_base()
        if plan.pairs_runs:  # Version 0.3 began this work.
            yield from self.refine()
            yield from self.train("raft")
            yield from self.train("sft")
            yield from self.validate_runs(VALIDATE_BOTH_RUNS, "raft", "sft")
            return
        # SFT and its fit come first, so that any delay in them shortens RAFT.
        if "sft" in plan.layouts:
            yield from self.train("sft")
            yield from self.validate_runs(VALIDATE_RUN["sft"], "sft")
        if plan.fit_rounds:
            yield from self.attempt(self.fit())
        if "raft" in plan.layouts:
            yield from self.attempt(self.raft())
        if self.config.asks_for_mixed_use and not self.failures:
            yield from self.attempt(self.teach_mixed_use())

    def teach_mixed_use(self) -> Generator[Phase, None, None]:
        """Teach mixed use to the model that would be returned, which is its own domain teacher."""
        finalists = self.candidates.finalists()
        if (best := self.ranking.winner(finalists)) is None:
            self.caveats.append(mixed_texts.NO_START)
            return
        start = finalists[best]
        steps = MixedPlan(self.context).planned_steps
        conversations = ConversationRun(self.context, start.path, min(steps, SHORT_STEPS))
        yield from Teaching(self, conversations, "mixed").teach(start)

    def raft(self) -> Generator[Phase, None, None]:
        """Refine, train with RAFT and validate, unless SFT and its fit have used up the time."""
        is_optional = "sft" in self.plan.layouts and not self.context.is_legacy
        if (
            is_optional
            and self.timeline.is_promised
            and not self.has_time("raft", self._shortest_raft_s())
        ):
            self.caveats.append(specialize_texts.NO_TIME_FOR_RAFT)
            return
        yield from self.refine()
        yield from self.train("raft")
        yield from self.validate_runs(VALIDATE_RUN["raft"], "raft")

    def measure_base(self) -> Generator[Phase, None, None]:
        """Measure the base model on the validation rows."""
        candidates = self.candidates
        model = {"base": Model(BASE_LABEL, "base", self.config.base)}
        answers = Comparison(self.context).answers_stage()
        (base,) = yield from candidates.measure(MEASURE_BASE, "measure", model, after=answers)
        candidates.ranking = SpecializationRanking(
            base=base,
            min_domain_score=score_to_beat(candidates.results["base"].domain_scores),
            checks_endings=specialize_texts.measures_whole_answers(self.context),
            fits_sft=self.plan.fit_rounds > 0,
        )
        candidates.record([base])

    def refine(self) -> Generator[Phase, None, None]:
        """Rewrite RAFT's training answers, if there is a rewriter."""
        if self.refinement is not None:
            yield self.timeline.phase(REFINE, self.refinement.stages)
            self._refined = self.refinement.finish()

    def train(self, method: Method) -> Generator[Phase, None, None]:
        """Train the base model with one method."""
        run = self._run(method)
        if method == "raft" and self._refined is not None:
            self._check_same_answers(run, self._refined)
        yield from self.run(TRAIN_RUN[method], run, self.plan.layouts[method])
        self._runs[method] = run

    def validate_runs(self, validation: Step, *methods: Method) -> Generator[Phase, None, None]:
        """Measure and judge every export of finished runs."""
        models = {
            f"{method}-step-{step}": Model(f"{method.upper()}, step {step}", method, str(path))
            for method in methods
            for step, path in _exports(self._runs[method]).items()
        }
        yield from self.candidates.validate(validation, models)
        self.candidates.prune()

    def fit(self) -> Generator[Phase, None, None]:
        """Fit the best SFT model and the base model, and validate each round."""
        candidates = self.candidates
        sft = candidates.finalists()["sft"]
        if sft.rejection is not None or sft.general_kl < MIN_KL:
            return
        candidates.specialist = sft.name
        candidates.ranking = replace(self.ranking, specialist=sft)
        fits = fits_of(self.plan, self.context, sft.path)
        self._search = FitSearch(fits=fits, candidates=candidates, rule=self, label="SFT + fit")
        yield self.timeline.phase(CALIBRATE, [fits.answers_stage()])
        models = yield from self._search.first_round(FIT_SFT)
        if self.plan.fit_rounds > 1:
            try:
                models |= yield from self._search.second_round()
            except StageFailedError:  # The first round is still a candidate.
                yield from candidates.validate(VALIDATE_SFT_FITS, models)
                raise
        yield from candidates.validate(VALIDATE_SFT_FITS, models)
        yield from self._search.lower_weight(VALIDATE_SFT_REFIT)
        candidates.prune()

    def test(self) -> Generator[Phase, None, Findings]:
        tested = self.candidates.finalists()
        test = yield from FinalTest(self.candidates).run()
        returned = self.ranking.winner(tested)
        made = [one for key, one in tested.items() if key != "base"]
        closest = None if returned else self.ranking.best(made).kind
        configs = {method: run.config for method, run in self._runs.items()}
        sentences = [verdict(tested, returned), self.candidates.metric_doubt]
        if returned is None and specialize_texts.OTHER_MODE in self.caveats:
            sentences.append(specialize_texts.OTHER_MODE)
        sft = None if returned == "sft" else tested.get("sft")
        warnings = self.ranking.assess(tested[returned], sft).warnings if returned else []
        return Findings(
            command="specialize",
            tested={
                key: Tested(label=one.label, path=one.path, measurement=test.measurements[key])
                for key, one in tested.items()
            },
            returned=returned,
            verdict=" ".join(filter(None, sentences)),
            metric=metric_title(self.context.metric),
            fact_questions=self.context.domain.fact_questions,
            candidates=tuple(self.candidates.of_kind()),
            min_domain_score=self.ranking.min_domain_score,
            benchmarks=test.benchmarks,
            choices=tuple(self._choices(tested)),
            warnings=tuple(warnings),
            caveats=(
                *self.caveats,
                *self.timeline.warnings,
                *test.caveats,
                *(fit_caveats(self._search.summary(tested["fit"])) if "fit" in tested else []),
                *specialize_texts.comparison_caveats(configs, self.plan),
                *specialize_texts.refinement_caveats(self._refined),
            ),
            minutes=self.timeline.driver.spent_s() / 60,
            closest=closest,
            split=test.split,
            failures=(*self.failures, *test.failures),
        )

    def keeps_domain(self) -> bool:
        base, sft = self.ranking.base, self.ranking.specialist
        assert sft is not None
        qualifying = (one for one in self.candidates.of_kind("fit") if one.rejection is None)
        return any(gain_share(base, sft, one) >= WANTED_GAIN_SHARE for one in qualifying)

    def spare_s(self) -> float | None:
        """Return the time for another fit, which may shorten RAFT down to its shortest run."""
        reserved_s = Comparison(self.context).measure_s(1, "validation")
        reserved_s += self.timeline.planned_s(*MIXED_STEPS)
        return self.timeline.spare_s(reserved_s + self._shortest_raft_s() + self.timeline.test_s)

    def may_overrun(self) -> bool:
        return False

    def _shortest_raft_s(self) -> float:
        plan = self.plan
        seconds = self.timeline.planned_s(REFINE, VALIDATE_RUN["raft"])
        if "raft" in plan.layouts:
            stepping_s = plan.fewest_steps("raft", self.config) * plan.layouts["raft"].step_s
            seconds += self.context.machine.run_start_s + stepping_s
        return seconds

    def _choices(self, finalists: Mapping[str, Candidate]) -> Iterator[Choice]:
        plan = self.plan
        domain = self.context.domain
        if "raft" in self._runs:
            yield specialize_texts.refinement_choice(self.rewriter, self._refined)
        for method, run in self._runs.items():
            is_sample = self.rows[method] != domain.train.path
            rows = plan.refined_rows if is_sample else domain.train.count - domain.num_unanswered
            yield from specialize_texts.training_choices(
                self.config, plan, method, run.config, steps=self._steps(method), rows=rows
            )
        if fit := finalists.get("fit"):
            yield specialize_texts.fit_choice(fit, finalists["sft"], self._search.summary(fit))
        elif plan.fit_rounds and self.ranking.specialist is None:
            yield specialize_texts.skipped_fit_choice(finalists["sft"])
        for key, candidate in finalists.items():
            if key != "base":
                yield specialize_texts.checkpoint_choice(key, candidate, self.workspace.root)

    def _steps(self, method: Method) -> int:
        """Return the planned steps, or fewer if the earlier phases have left too little time."""
        plan = self.plan

        def decide() -> RunLength:
            planned = plan.size(method).steps
            available_s = self.timeline.available_s(TRAIN_RUN[method])
            if available_s is None or self.config.steps is not None:
                return RunLength(planned)
            is_smallest = not self.timeline.is_promised
            if self.context.is_legacy:
                is_smallest = plan.budgeted_s > 60 * (self.config.minutes or math.inf)
            if is_smallest:
                return RunLength(planned)
            stepping_s = available_s / self.timeline.slowdown - self.context.machine.run_start_s
            steps = round(stepping_s / plan.layouts[method].step_s)
            return RunLength(min(max(steps, plan.fewest_steps(method, self.config)), planned))

        name = "steps" if plan.pairs_runs else f"steps-{method}"
        return self.workspace.decided(name, RunLength, decide).steps

    def _run(self, method: Method) -> Gang:
        plan = self.plan
        batch_size = plan.size(method).batch_size
        tree = method_tree(
            method, self.context, self.rows[method], batch_size, plan.response_tokens
        )
        if method == "raft" and self._refined is not None:
            (source,) = tree["data"]["pools"][POOL]["sources"]
            source |= {"path": str(self._refined.file), "prompt": "messages", "answer": "answer"}
        show_passages(tree, self.context)
        tree |= schedule_tree(plan, self._steps(method), plan.rate(method, self.config))
        return training_stage(self.workspace, tree, plan.layouts[method], COMMENTS[method])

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
    domain = workspace.decided("domain", Domain, lambda: answered_rows(config, workspace.data))
    warn_if_blind(domain)
    general = general_rows(workspace)
    is_legacy = is_legacy_work(workspace)
    machine = current_machine(workspace, config.base, lambda: detect_hardware(config, config.base))
    context = Context(
        workspace=workspace,
        machine=machine,
        domain=domain,
        general=general,
        sizes=ComparisonSizes.of(machine, domain, general, 1.0),
        is_legacy=is_legacy,
    )
    parameters = machine.base.num_parameters
    rewriter = workspace.decided(
        "rewriter", RewriterChoice, lambda: choose_rewriter(config, context.metric, parameters)
    )
    if needs_plan(workspace):
        check_resources(machine, specialization_needs(context))
    if config.minutes is not None and not workspace.has_decided("plan"):
        warn_if_too_short(config, make_plan(config, context, rewriter, spent_s=math.inf))
    lengths = yield from sample_lengths(workspace, machine, domain, general, unplanned_s(config))
    sizes = ComparisonSizes.of(machine, domain, general, 1.0, lengths)
    context = replace(context, sizes=sizes, lengths=lengths)
    spent_s = driver.spent_s()
    plan = current_plan(
        workspace,
        "plan",
        SpecializationPlan,
        lambda: make_plan(config, context, rewriter, spent_s),
        lambda old: revised_plan(config, context, rewriter, old, spent_s),
    )
    context = replace(context, sizes=plan.sizes)
    rows = dict.fromkeys(plan.layouts, domain.train.path)
    refinement = None
    if rewriter.path is not None and plan.refined_rows:
        sample = workspace.data / "domain_train_sample.jsonl"
        sample_rows(domain.train.path, plan.refined_rows, sample)
        rows |= {method: sample for method in rows if plan.size(method) == plan.size("raft")}
        refinement = plan_refinement(context, rewriter.path, sample, plan.refined_rows)
    elif "raft" in plan.layouts:
        say(f"The answers are not refined. {rewriter.reason}")
    warnings = list(specialize_texts.plan_caveats(config, context, plan))
    for warning in warnings:
        log.warning("%s", warning)
    timeline = Timeline.of(context, driver, plan, SPECIALIZATION_STEPS)
    return Specialization(
        config=config,
        rewriter=rewriter,
        refinement=refinement,
        plan=plan,
        candidates=Candidates(context, timeline, SpecializationRanking),
        rows=rows,
        caveats=[*context.caveats, *warnings, *site_caveats(workspace)],
    )


def answered_rows(config: SpecializeConfig, directory: Path) -> Domain:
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
