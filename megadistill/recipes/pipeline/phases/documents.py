"""Writes questions and answers if the domain is documents. Later phases see only these rows."""

import logging
import math
import tempfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from statistics import fmean
from typing import Any, Self

from megadistill.common.utils.json_files import write_json_lines
from megadistill.config.data import FileSource, Source
from megadistill.config.documents import DocumentsConfig, QuestionsConfig
from megadistill.config.domain import DomainConfig
from megadistill.config.pipelines import PipelineConfig
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.inference.thought_limits import THINKING_CONTEXT
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.records import write_plan
from megadistill.prepare.documents.assembly import QUESTIONS, REJECTED, QuestionSummary
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.entailment import WITHOUT_CHECKER
from megadistill.prepare.documents.pipeline import QuestionWork, lacked_checker
from megadistill.recipes.pipeline.hardware.machine import Machine, detect_hardware, machine_for
from megadistill.recipes.pipeline.hardware.sites import current_machine, has_moved_since
from megadistill.recipes.pipeline.inputs.domain_documents import KEY, documents_domain
from megadistill.recipes.pipeline.inputs.record import models_of
from megadistill.recipes.pipeline.plain_runs.refining import MIN_REWRITER_PARAMETERS
from megadistill.recipes.pipeline.sizing.budget import unplanned_s
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Phase
from megadistill.trainer.planning.lengths import Lengths

log = logging.getLogger(__name__)


NAME = "questions"
TITLE = "Writing questions about the documents"
COMMENT = "The questions about the documents. Edits have no effect once they are written."
BUDGET_SHARE = 0.25
"""The share of a time budget that writing may take."""
SHARD_QUESTIONS = 128
"""The fewest questions that are worth starting an engine for."""
MIN_ROWS = 8
"""The fewest rows that can be divided into validation and test questions."""
FEW_SENTENCES = 50
"""The sentences below which validation has about ten facts, too few to tell models apart."""
BYTES_PER_TOKEN = 4
REPLY = Lengths(prompt=48, response=24, longest=64)
"""The assumed tokens of a question or an answer, and of its prompt after the cached passage."""
CHECKER_FLOPS = 3e10
"""The assumed work to check one answer: about 150 tokens through a base-sized encoder."""
CHECKS_PER_GPU_S = 200
"""An assumed rate, since small float32 batches use little of a GPU's peak."""
CAVEAT = (
    "The domain rows were written from documents by a model and are unreviewed, so some "
    "references are wrong. {} A fact without a question is not trained on."
)


@dataclass(frozen=True, slots=True)
class _QuestionWriter:
    """The model that writes the questions, and as many of them as the time budget allows."""

    machine: Machine
    model: str
    source: Source
    settings: DocumentsConfig
    corpus: Corpus

    @classmethod
    def of(cls, machine: Machine) -> Self:
        config = machine.config
        domain = documents_domain(config)
        assert domain is not None
        settings = domain.documents or DocumentsConfig()
        model = settings.writer or models_of(config).get("rewriter", config.base)
        root = config.root / "runs" / NAME
        corpus = Corpus.read(domain.source, settings, KEY, root)
        _check_size(corpus, domain)
        writing = cls(machine_for(machine, model), model, domain.source, settings, corpus)
        if writing.machine.base.num_parameters < MIN_REWRITER_PARAMETERS:
            log.warning(
                "%s is small, so many of its questions may be flawed. Name a larger model with "
                "%swriter=MODEL.",
                model,
                KEY,
            )
        if config.minutes is None or settings.max_questions is not None:
            return writing
        count = len(corpus.tasks)
        while (
            count > SHARD_QUESTIONS and writing.seconds(count) > BUDGET_SHARE * 60 * config.minutes
        ):
            count = max(SHARD_QUESTIONS, count * 7 // 8)
        if count == len(corpus.tasks):
            return writing
        say(
            f"The time budget allows {count:,} of {len(corpus.tasks):,} questions. To change "
            f"that, set {KEY}max_questions."
        )
        settings = settings.model_copy(update={"max_questions": count})
        return replace(
            writing, settings=settings, corpus=Corpus.read(domain.source, settings, KEY, root)
        )

    def shards(self, count: int) -> int:
        return min(self.machine.workers, math.ceil(count / SHARD_QUESTIONS))

    def seconds(self, count: int) -> float:
        """Estimate the time to write, answer and check `count` questions."""
        shards = self.shards(count)
        passages = self.corpus.passages[:count]
        tokens = fmean(len(passage.text.encode()) for passage in passages) / BYTES_PER_TOKEN
        pass_s = self.machine.reading_s(math.ceil(len(passages) / shards), tokens)
        pass_s += self.machine.generation_s(math.ceil(count / shards), REPLY)
        check_s = math.ceil(count / shards) * self._check_s() if self.settings.checker else 0.0
        return self.machine.shards_s(shards, 2 * pass_s + check_s)

    def _check_s(self) -> float:
        if self.machine.on_gpu:
            return 1 / CHECKS_PER_GPU_S
        hardware = self.machine.hardware
        return CHECKER_FLOPS / (hardware.flops * hardware.pass_share * self.machine.engine.threads)

    def config(self, workspace: Workspace) -> QuestionsConfig:
        """Load `configs/questions.yaml`, which is written first if it does not exist."""
        config = workspace.config
        served = self.machine.served(self.model, THINKING_CONTEXT)
        shards = self.shards(len(self.corpus.tasks))
        tree = {
            "name": NAME,
            "runs_dir": str(workspace.runs),
            "device": "cuda" if config.on_gpu else "cpu",
            "source": self.source.model_dump(mode="json"),
            # A writer's thoughts are discarded, so it does not get `enable_thinking`.
            "model": served.model_dump(mode="json", exclude_defaults=True, exclude={"extra_body"}),
            "shards": {"count": shards, "concurrency": shards},
            **self.settings.model_dump(exclude={"writer"}),
            **config.model_dump(mode="json", include={"seed", "date"}),
        }
        stored = workspace.editable(QuestionsConfig, NAME, tree, COMMENT)
        placement: dict[str, Any] = {"cluster": config.cluster if config.slurm else None}
        if has_moved_since(workspace, NAME):
            placement["device"] = tree["device"]
            placement["model"] = stored.model.model_copy(update={"engine": served.engine})
        return stored.model_copy(update=placement)


def write_questions(workspace: Workspace) -> Generator[Phase, None, tuple[Workspace, str]]:
    """Yield the writing phase. Return a workspace with the new rows as its domain, and a caveat."""
    config = workspace.config
    summary = workspace.decision(NAME, QuestionSummary)
    if summary is None:
        model = models_of(config).get("specialist", config.base)
        writing = _QuestionWriter.of(
            current_machine(workspace, model, lambda: detect_hardware(config, model))
        )
        planned = QuestionWork.plan(writing.config(workspace))
        write_plan(planned.work.root, planned.work.stages)
        say(planned.corpus.describe())
        written, *checks = planned.work.stages
        stages = [replace(written, name=NAME)]
        stages += [replace(stage, name=f"{NAME}-{stage.name}", needs=[NAME]) for stage in checks]
        yield Phase(TITLE, stages, writing.seconds(len(planned.corpus.tasks)), unplanned_s(config))
        summary = planned.finish()
        if summary.kept < MIN_ROWS:
            raise ValueError(
                f"{summary.describe()} At least {MIN_ROWS} are needed; the others are in "
                f"{planned.work.root / REJECTED}. Start again with another --output, and with more "
                f"documents or a stronger model in {KEY}writer."
            )
        workspace.store(NAME, summary)
    else:  # Other hardware would write other questions, and later phases depend on these.
        yield Phase(TITLE, [], 0.0, unplanned_s(config))
    rows = workspace.runs / NAME / QUESTIONS
    say(f"{summary.describe()} They are in {rows}.")
    if 2 * summary.covered_sentences < summary.sentences:
        log.warning("%s", _coverage_warning(summary, rows.with_name(REJECTED)))
    caveat = CAVEAT.format(summary.describe())
    if lacked_checker(rows.parent):
        caveat += f" {WITHOUT_CHECKER} Then start again with another --output."
    return replace(workspace, config=_with_rows(config, rows)), caveat


def _coverage_warning(summary: QuestionSummary, rejected: Path) -> str:
    advice = f"a stronger model in {KEY}writer. The dropped questions are in {rejected}"
    if summary.written < summary.sentences:
        advice = f"a larger {KEY}max_questions"
    return (
        f"{summary.sentences - summary.covered_sentences:,} of {summary.sentences:,} sentences "
        "have no usable question, and will not be trained on. To cover more, start again with "
        f"another --output and {advice}."
    )


@contextmanager
def with_assumed_questions[Kind: PipelineConfig](config: Kind) -> Iterator[Kind]:
    """For a dry run, print the first phase and yield a config with placeholders for its rows."""
    if documents_domain(config) is None:
        yield config
        return
    model = models_of(config).get("specialist", config.base)
    writing = _QuestionWriter.of(Machine.of(config, model, detect_hardware(config, model)))
    corpus = writing.corpus
    seconds = writing.seconds(len(corpus.tasks))
    say(f"{corpus.describe()} The first passage: {corpus.passages[0].text!r:.400}")
    say(
        f"{writing.model} writes and answers them in about {timedelta(seconds=round(seconds))}, in "
        "addition to the times below. This plan assumes that half are kept, and that their answers "
        "resemble the documents' sentences, so the metric may differ."
    )
    tasks = sorted(corpus.tasks, key=lambda task: task.attempt)  # Different facts come first.
    kept = tasks[: max(MIN_ROWS, math.ceil(len(tasks) / 2))]
    rows = (
        {
            "prompt": f"What is the answer to question {number} about the documents?",
            "answer": corpus.passages[task.passage].sentences[task.sentence],
            PASSAGE: corpus.passages[task.passage].text,
        }
        for number, task in enumerate(kept, start=1)
    )
    if config.minutes is not None:
        remaining = max(config.minutes - seconds / 60, BUDGET_SHARE * config.minutes)
        config = config.model_copy(update={"minutes": remaining})
    with tempfile.TemporaryDirectory() as folder:
        write_json_lines(Path(folder) / QUESTIONS, rows)
        yield _with_rows(config, Path(folder) / QUESTIONS)


def _check_size(corpus: Corpus, domain: DomainConfig) -> None:
    """Reject documents that cannot give enough facts to validate on, and warn if they give few."""
    count = len({(task.passage, task.sentence) for task in corpus.tasks})
    if count >= FEW_SENTENCES or domain.test is not None:
        return
    found = f"The questions can cover only {count} sentence(s)"
    advice = f"Raise {KEY}max_questions." if count < corpus.num_sentences else "Add documents."
    if count < MIN_ROWS:
        raise ValueError(f"{found}, and validation and the test need {MIN_ROWS}. {advice}")
    log.warning("%s, so the scores will be noisy. %s", found, advice)


def _with_rows[Kind: PipelineConfig](config: Kind, file: Path) -> Kind:
    domain = documents_domain(config)
    assert domain is not None
    source = FileSource(path=str(file), **domain.source.model_dump(include={"system_prompt"}))
    is_knowledge = domain.knowledge is not False and domain.heldout_fraction is None
    domain = domain.model_copy(update={"source": source, "knowledge": is_knowledge})
    return config.model_copy(update={"domain": domain})
