"""Runs RAFT's stage 1 from config to `refined.jsonl`: read, rewrite, filter, check or fuse.

Directory layout:

    RUN/config.yaml               resolved config
    RUN/input/KEY/                parsed input: records.parquet and rejected.json
    RUN/stages/NAME/shards/KEY/   one shard of a stage; KEY hashes what its result depends on
    RUN/refined.jsonl, refined.parquet, provenance.parquet, rejected.jsonl, summary.json
    RUN/report/                   diagnostics, which are measured after the files above are written

A shard's key also covers the keys of its upstream shards. Rerunning therefore skips completed
shards, and changing a setting reruns only its own stage and the later ones.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import dropwhile
from pathlib import Path
from typing import Any

from megadistill.common.utils.hashing import content_hash, fingerprint, sampled_fingerprints
from megadistill.config import RefineConfig
from megadistill.config.refine import DEFAULT_ENCODER, MULTILINGUAL_ENCODER, FilterConfig
from megadistill.data.records import Record
from megadistill.inference.blocks import part_of
from megadistill.inference.model_argument import ModelArgument, gpus_of, model_hash
from megadistill.inference.staging import FORMAT, ShardMaker, begin, uses_gpu
from megadistill.inference.templates import load_template
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.shards import FAILED, KnownFile, Shard
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.migrations.files.stored_reading import source_as_begun
from megadistill.models.resolve import resolve_model
from megadistill.prepare.refine import assembly, diagnosing, fusing, meaning, rewriting, similarity
from megadistill.prepare.refine.assembly import RefinedArguments
from megadistill.prepare.refine.records import (
    PartArguments,
    Rejection,
    input_files,
    load_records,
    read_records,
    read_settings,
    stored_row,
    write_records,
)
from megadistill.prepare.refine.summary import describe
from megadistill.prepare.refine.thinking import check_thoughts


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A refinement pipeline. `plan` shows its stages in order."""

    config: RefineConfig
    gpu: bool
    has_other_scripts: bool = False
    """Whether any answer is not in Latin letters. `plan` finds this out."""

    def run(self, *, wait: bool = False) -> str:
        """Run or submit the unfinished shards, and return a status message."""
        work, finish = self.plan()
        return work.run(finish, wait=wait)

    def plan(self) -> tuple[StagedWork, Callable[[], str]]:
        """Return the stages without running them, and the function to call once they are done."""
        self.check()
        file, (records, rejected) = self.read_input()
        return self.for_answers(records).stages(file, records, rejected)

    def for_answers(self, records: Sequence[Record]) -> Pipeline:
        """Return a copy whose encoder defaults to one that reads the answers' scripts."""
        has_other_scripts = similarity.has_other_scripts(records)
        default = MULTILINGUAL_ENCODER if has_other_scripts else DEFAULT_ENCODER
        encoder = self.config.filter.encoder or default
        resolve_model(encoder, key="filter.encoder")
        settings = self.config.filter.model_copy(update={"encoder": encoder})
        config = self.config.model_copy(update={"filter": settings})
        return replace(self, config=config, has_other_scripts=has_other_scripts)

    def stages(
        self, records: KnownFile, parsed: list[Record], rejected: list[Rejection]
    ) -> tuple[StagedWork, Callable[[], str]]:
        """Create the output directory, save the parsed input there, and build the stages."""
        checker = meaning.checker_of(self.config)
        work = begin(self.config, "refine")
        if not records.path.exists():
            self.keep_input(records.path, parsed, rejected)
        rewrites = work.stage("rewrite", self.rewrites(records))
        measured = work.stage("filter", self.similarities(records, rewrites), needs=["rewrite"])
        fused = work.stage("fusion", self.fusions(records, rewrites, measured), needs=["filter"])
        checks = self.meanings(records, rewrites, measured, checker) if checker else []
        checked = work.stage("check", checks, needs=["filter"])
        refined = RefinedArguments(
            records=records,
            rewrites=rewrites.upstream(rewrites.shards),
            similarities=measured.upstream(measured.shards),
            fused=fused.upstream(fused.shards) if self.config.fusion else None,
            tau=self.config.filter.tau,
            meanings=checked.upstream(checks) if checks else None,
            min_entailment=self.config.filter.min_entailment if checks else 0.0,
            is_lenient=source_as_begun(self.config.input, self.config.root).is_lenient,
        )
        report = work.stage("diagnose", self.diagnoses(refined), needs=[work.stages[-1].name])
        data_stages = [stage for stage in work.stages if stage is not report]
        if all(stage.is_done for stage in data_stages):
            self.mark_for_retry(refined, work.stages, report)
        if report.shards:
            work = replace(work, before_last=partial(self.write_early, refined, data_stages))
        return work, partial(self.finish, refined, work.stages, report)

    def mark_for_retry(
        self, refined: RefinedArguments, stages: Sequence[ShardedStage], report: ShardedStage
    ) -> None:
        """Have the first stage with missing work run again, and all later ones. Rows are reused."""
        rows = self.assemble(refined).provenance
        names = {row["missing_stage"] for row in rows}
        for shard, output in zip(report.shards, report.outputs, strict=True):
            if diagnosing.is_outdated(output, rows, shard.arguments):
                names.add(report.name)
        for stage in dropwhile(lambda stage: stage.name not in names, stages):
            for output in filter(Path.exists, stage.outputs):
                (output / FAILED).touch()

    def assemble(self, refined: RefinedArguments, hashes: str = "") -> assembly.Result:
        return assembly.assemble(
            refined,
            hashes,
            keep_reasoning=self.config.input.reasoning == "keep",
            check_content=self.config.rewrite.check_final_answer,
        )

    @property
    def encoder_hash(self) -> str:
        assert self.config.filter.encoder is not None
        return model_hash(self.config.filter.encoder)

    def check(self) -> None:
        """Validate the GPU count, models, templates and input before starting any work."""
        if (cluster := self.config.cluster) is not None and self.gpu:
            fusion = self.config.fusion
            used = {fusion.model, *fusion.judges} if fusion else set()
            served = sum(gpus_of(self.config.models[name]) for name in used)
            required = max(self.config.engine.tp, served)
            if required > cluster.gpus_per_node:
                raise ValueError(
                    f"cluster.gpus_per_node: found {cluster.gpus_per_node}, but the models of one "
                    f"shard need {required} GPUs on the same node."
                )
        model_hash(self.config.rewrite.model, "rewrite.model")
        for name, model in self.config.models.items():
            ModelArgument.of(name, model)
        load_template(self.config.rewrite.template, rewriting.FIELDS)
        input_files(self.config.input)
        if (fusion := self.config.fusion) is not None:
            for path, names in (
                (fusion.template, fusing.FUSE_FIELDS),
                (fusion.judge_template, fusing.JUDGE_FIELDS),
            ):
                if load_template(path, names).has_opening:
                    raise ValueError(
                        f"{path}: the template has an assistant turn, which a chat endpoint cannot "
                        "continue. Remove that turn."
                    )

    def read_input(self) -> tuple[KnownFile, tuple[list[Record], list[Rejection]]]:
        """Return the path for the parsed input, with its records and rejections.

        If the stored records of these files differ, they are left alone, and the new ones get
        another key. So do the shards, which reuse only the unchanged rows.
        """
        with sampled_fingerprints():  # All records are compared below.
            contents = [fingerprint(file) for file in input_files(self.config.input)]
        key = content_hash([FORMAT, read_settings(self.config.input), *contents])
        records, rejected = read_records(source_as_begun(self.config.input, self.config.root))
        file = self._input_file(key)
        if file.exists() and load_records(file) != records:
            key = content_hash([key, *map(stored_row, records)])
            file = self._input_file(key)
        return KnownFile(path=file, content=key), (records, rejected)

    def _input_file(self, key: str) -> Path:
        return self.config.root / "input" / key / "records.parquet"

    def keep_input(self, file: Path, records: list[Record], rejected: list[Rejection]) -> None:
        """Save the parsed records to `file` and the rejected rows next to it."""
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        assembly.write_json(file.with_name("rejected.json"), [asdict(row) for row in rejected])
        write_records(file, records)

    @property
    def shard(self) -> ShardMaker:
        return ShardMaker(gpu=self.gpu, threads=self.config.engine.threads)

    def parts(self, records: KnownFile, of: int) -> list[PartArguments]:
        """Split the records into `of` parts, one per shard."""
        block = self.config.shards.block
        return [
            PartArguments(records=records, part=part, of=of, block=block, gpu=self.gpu)
            for part in range(of)
        ]

    def rewrites(self, records: KnownFile) -> list[Shard[Any]]:
        """Build the shards of the rewrite stage."""
        settings = self.config.rewrite
        engine = self.config.engine
        template = load_template(settings.template, rewriting.FIELDS).hash
        model = model_hash(settings.model)
        shards = []
        for part in self.parts(records, self.config.shards.count):
            arguments = rewriting.RewriteArguments(
                **dict(part),
                settings=settings,
                template=template,
                model=model,
                date=self.config.date,
                seed=self.config.seed,
                engine=engine,
                thinking_max_tokens=self.config.thinking_max_tokens,
            )
            label = f"rewrite {part.part}"
            shards.append(self.shard(label, rewriting.rewrite, arguments, engine.tp))
        return shards

    def similarities(self, records: KnownFile, rewrites: ShardedStage) -> list[Shard[Any]]:
        """Build the shards of the filter stage, one per rewrite shard."""
        settings = self.config.filter
        encoder = self.encoder_hash
        shards = []
        for part, rewritten in zip(
            self.parts(records, len(rewrites.shards)), rewrites.shards, strict=True
        ):
            arguments = similarity.SimilarityArguments(
                **dict(part),
                settings=FilterConfig(
                    encoder=settings.encoder, window=settings.window, tau=0.0, batch_size=1
                ),
                encoder=encoder,
                rewrites=rewrites.upstream([rewritten]),
                batch_size=settings.batch_size,
                threads=self.config.engine.threads,
                check_script=self.has_other_scripts,
            )
            shards.append(self.shard(f"filter {part.part}", similarity.measure, arguments, 1))
        return shards

    def meanings(
        self, records: KnownFile, rewrites: ShardedStage, measured: ShardedStage, checker: str
    ) -> list[Shard[Any]]:
        """Build the shards that check the rewrites' meaning, one per rewrite shard."""
        checker_hash = model_hash(checker)
        shards = []
        for part in self.parts(records, len(rewrites.shards)):
            arguments = meaning.MeaningArguments(
                **dict(part),
                checker=checker,
                checker_hash=checker_hash,
                rewrites=rewrites.upstream([rewrites.shards[part.part]]),
                similarities=measured.upstream([measured.shards[part.part]]),
                tau=self.config.filter.tau,
            )
            shards.append(self.shard(f"check {part.part}", meaning.check, arguments, 1))
        return shards

    def fusions(
        self, records: KnownFile, rewrites: ShardedStage, measured: ShardedStage
    ) -> list[Shard[Any]]:
        """Build the shards of the fusion stage, if it is configured."""
        settings = self.config.fusion
        if settings is None:
            return []
        models = {
            name: ModelArgument.of(name, self.config.models[name])
            for name in (settings.model, *settings.judges)
        }
        templates = (
            load_template(settings.template, fusing.FUSE_FIELDS).hash,
            load_template(settings.judge_template, fusing.JUDGE_FIELDS).hash,
        )
        num_shards = min(self.config.shards.fusion, len(rewrites.shards))
        shards = []
        for part in self.parts(records, num_shards):
            arguments = fusing.FuseArguments(
                **dict(part),
                settings=settings,
                templates=templates,
                models=models,
                rules=rewriting.rules_of(self.config.rewrite),
                tau=self.config.filter.tau,
                rewrites=rewrites.upstream(part_of(rewrites.shards, part.part, num_shards)),
                similarities=measured.upstream(part_of(measured.shards, part.part, num_shards)),
                seed=self.config.seed,
                thinking_max_tokens=self.config.thinking_max_tokens,
            )
            label = f"fusion {part.part}"
            gpus = sum(model.gpus for model in models.values())
            shards.append(self.shard(label, fusing.fuse, arguments, gpus))
        return shards

    def diagnoses(self, refined: RefinedArguments) -> list[Shard[Any]]:
        """Build the diagnostics shard, if it is configured."""
        if self.config.diagnose is None:
            return []
        arguments = diagnosing.DiagnoseArguments(
            **dict(refined),
            settings=self.config.diagnose,
            rewrite=self.config.rewrite,
            model=model_hash(self.config.rewrite.model),
            filter=self.config.filter,
            encoder=self.encoder_hash,
            accept=self.config.fusion.accept if self.config.fusion else None,
            date=self.config.date,
            seed=self.config.seed,
            engine=self.config.engine,
            gpu=self.gpu,
            thinking_max_tokens=self.config.thinking_max_tokens,
        )
        return [self.shard("diagnose 0", diagnosing.diagnose, arguments, self.config.engine.tp)]

    def write_rows(
        self, refined: RefinedArguments, data_stages: Sequence[ShardedStage]
    ) -> assembly.Result:
        """Write the refined rows. Raises `ValueError` if too much work is missing."""
        for stage in data_stages:
            stage.check()
        result = self.assemble(refined, hashes_of(refined, data_stages))
        check_thoughts(result.provenance, self.config)
        root = self.config.root
        assembly.check_missing_fraction(result.provenance, self.config.max_missing_fraction, root)
        assembly.write_result(root, result)
        return result

    def write_early(self, refined: RefinedArguments, data_stages: Sequence[ShardedStage]) -> None:
        """Write the refined rows and their summary before the statistics are measured."""
        root = self.config.root
        assembly.write_summary(
            root, self.config, self.write_rows(refined, data_stages), data_stages
        )
        say(
            f"{root / 'refined.jsonl'} is ready for training. Only the report's statistics remain, "
            "which diagnose=null skips."
        )

    def finish(
        self, refined: RefinedArguments, stages: Sequence[ShardedStage], report: ShardedStage
    ) -> str:
        """Write the results of the finished stages, and return a printable summary."""
        root = self.config.root
        result = self.write_rows(refined, [stage for stage in stages if stage is not report])
        report.check()
        for output in report.outputs:
            assembly.copy_report(output, root / "report")
        return describe(assembly.write_summary(root, self.config, result, stages), root)


def hashes_of(refined: RefinedArguments, stages: Sequence[ShardedStage]) -> str:
    """Return the hashes of the input and of each stage's models and templates, as JSON."""
    hashes: dict[str, Any] = {"input": refined.records.content}
    for stage in stages:
        match stage.shards[0].arguments:
            case rewriting.RewriteArguments() as args:
                hashes[stage.name] = {"model": args.model, "template": args.template}
            case similarity.SimilarityArguments() as args:
                hashes[stage.name] = {"encoder": args.encoder}
            case meaning.MeaningArguments() as args:
                hashes[stage.name] = {"checker": args.checker_hash}
            case fusing.FuseArguments() as args:
                models = {name: model.identity for name, model in sorted(args.models.items())}
                hashes[stage.name] = {"models": models, "templates": args.templates}
    return json.dumps(hashes)


def run_refinement(config: RefineConfig, *, wait: bool = False) -> str:
    """Run or submit a refinement, and return a status message."""
    return Pipeline(config.begun(), uses_gpu(config)).run(wait=wait)
