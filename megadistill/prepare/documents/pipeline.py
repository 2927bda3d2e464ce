"""Runs `megadistill data questions`, from documents to `questions.jsonl`.

Directory layout:

    RUN/config.yaml       resolved config
    RUN/input/KEY.json    the passages, and the questions to write
    RUN/stages/write/     every question and answer, with the verdict on their form
    RUN/stages/check/     the checker's score of each answer
    RUN/stages/rules/     the check of numbers and wording alone, without a checker model
    RUN/questions.jsonl, rejected.jsonl, summary.json
"""

import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import hash_of
from megadistill.config.documents import QuestionsConfig
from megadistill.inference.blocks import Row, read_blocks
from megadistill.inference.model_argument import ModelArgument, model_hash
from megadistill.inference.model_checks import check_model
from megadistill.inference.staging import ShardMaker, begin, uses_gpu
from megadistill.inference.templates import Template, load_template
from megadistill.launch.workflow.shards import KnownFile, Shard
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.models.resolve import resolve_model
from megadistill.prepare.documents import checking, writing
from megadistill.prepare.documents.assembly import QUESTIONS, REJECTED, QuestionSummary, assemble
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.entailment import has_checker

SHOWN_PASSAGES = 3


@dataclass(frozen=True, slots=True)
class QuestionWork:
    """The planned writing of questions."""

    corpus: Corpus
    work: StagedWork
    min_support: float

    @classmethod
    def plan(cls, config: QuestionsConfig) -> Self:
        """Read the documents, and create the directory and the stages. Raises `ValueError`."""
        config = config.begun()
        corpus = Corpus.read(config.source, config, root=config.root)
        question_template, answer_template = _templates(config)
        model = ModelArgument.of("model", config.model)
        gpu = uses_gpu(config)
        if gpu and config.cluster is not None and model.gpus > config.cluster.gpus_per_node:
            raise ValueError(
                f"cluster.gpus_per_node: found {config.cluster.gpus_per_node}, but "
                f"model.engine.tp needs {model.gpus} GPUs on the same node."
            )
        checker = _available_checker(config)
        work = begin(config, "data", "questions")
        records = _stored(corpus, config)
        make_shard = ShardMaker(gpu=gpu, threads=config.model.engine.threads)
        count = min(config.shards.count, len(corpus.tasks))
        shards = []
        for part in range(count):
            arguments = writing.WriteArguments(
                records=records,
                part=part,
                of=count,
                block=config.shards.block,
                model=model,
                question_template=question_template,
                answer_template=answer_template,
                max_tokens=config.max_tokens,
                date=config.date,
                seed=config.seed,
                gpu=gpu,
            )
            shards.append(make_shard(f"write {part}", writing.write, arguments, model.gpus))
        written = work.stage("write", shards)
        checks = _check_shards(config, checker, records, written, make_shard)
        work.stage("check" if checker else "rules", checks, [written.name])
        return cls(corpus, work, config.min_support)

    def finish(self) -> QuestionSummary:
        """Write the result. Raises `ValueError` if a shard is not done."""
        rows: list[Row] = [{} for _ in self.corpus.tasks]
        for stage in self.work.stages:
            stage.check()
            for row, columns in zip(rows, read_blocks(stage.outputs), strict=True):
                row.update(columns)
        return assemble(self.corpus, rows, self.work.root, self.min_support)


def run_questions(config: QuestionsConfig, *, wait: bool = False) -> str:
    """Run or submit the unfinished shards, and return a status message."""
    check_model(resolve_model(config.model.path, key="model.path"))
    planned = QuestionWork.plan(config)
    return planned.work.run(lambda: _report(config, planned.finish()), wait=wait)


def preview_questions(config: QuestionsConfig) -> str:
    """Check the documents and the templates, and describe the work. Raises `ValueError`."""
    _templates(config)
    corpus = Corpus.read(config.source, config, root=config.root)
    shown = (
        f"From {passage.document}:\n{textwrap.indent(passage.text, '  ')}"
        for passage in corpus.passages[:SHOWN_PASSAGES]
    )
    return "\n\n".join([corpus.describe(), *shown])


def lacked_checker(root: Path) -> bool:
    """Return whether the answers in a directory were checked without the checker model."""
    return _has_begun(root, "rules") and not _has_begun(root, "check")


def _has_begun(root: Path, stage: str) -> bool:
    return any(root.glob(f"stages/{stage}/shards/*"))


def _available_checker(config: QuestionsConfig) -> str | None:
    if config.checker is None:
        return None
    is_available = has_checker(config.checker, may_lack=lacked_checker(config.root))
    return config.checker if is_available else None


def _check_shards(
    config: QuestionsConfig,
    checker: str | None,
    records: KnownFile,
    written: ShardedStage,
    make_shard: ShardMaker,
) -> list[Shard[Any]]:
    if config.checker is None:
        return []
    checker_hash = model_hash(checker, "checker") if checker else ""
    shards = []
    for part, shard in enumerate(written.shards):
        arguments = checking.CheckArguments(
            records=records,
            part=part,
            of=len(written.shards),
            block=config.shards.block,
            answers=written.upstream([shard]),
            checker=checker,
            checker_hash=checker_hash,
            min_overlap=config.min_overlap,
            gpu=make_shard.gpu,
        )
        shards.append(make_shard(f"check {part}", checking.check, arguments, 1 if checker else 0))
    return shards


def _templates(config: QuestionsConfig) -> tuple[Template, Template]:
    question = load_template(config.question_template, ("passage", "sentence"))
    answer = load_template(config.answer_template, ("passage", "question"))
    for key, template in (("question_template", question), ("answer_template", answer)):
        if template.has_opening:
            raise ValueError(f"{key}: {template.name} ends with an assistant turn. Remove it.")
    return question, answer


def _stored(corpus: Corpus, config: QuestionsConfig) -> KnownFile:
    content = TypeAdapter(Corpus).dump_json(corpus)
    key = hash_of([content])
    file = config.root / "input" / f"{key}.json"
    if not file.exists():
        file.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(file, content.decode())
    return KnownFile(path=file, content=key)


def _report(config: QuestionsConfig, summary: QuestionSummary) -> str:
    dropped = "".join(f"  dropped {count:>6}  {why}\n" for why, count in summary.dropped.items())
    if not summary.kept:
        raise ValueError(
            f"model: none of its {summary.written} questions is usable.\n{dropped}They are in "
            f"{config.root / REJECTED}. Use a stronger model that knows the documents' language."
        )
    return f"{summary.describe()}\n{dropped}The rows are in {config.root / QUESTIONS}"
