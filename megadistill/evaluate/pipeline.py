"""The evaluation pipeline: generate answers, score them, and write the comparison tables.

Each stage is split into shards, keyed by a hash of everything that their results depend on.
Rerunning an evaluation therefore skips the completed shards.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import link_or_copy, write_atomic
from megadistill.config import ConfigError, EvaluateConfig, resolve_path
from megadistill.config.evaluate import BenchmarkKind
from megadistill.config.inference import ServedConfig
from megadistill.evaluate import (
    compare,
    external,
    generating,
    heldout_metrics,
    inputs,
    requirements,
    results,
    scoring,
)
from megadistill.evaluate.benchmarks import custom, locate_files, recorded
from megadistill.evaluate.episodes import shards as episodes
from megadistill.evaluate.episodes.identity import environment_hash
from megadistill.evaluate.episodes.transcripts import PlayArguments
from megadistill.evaluate.generating import ItemsArguments
from megadistill.evaluate.model_versions import versioned
from megadistill.evaluate.protocol import Fields
from megadistill.evaluate.rescoring import rescore
from megadistill.evaluate.splits import with_begun_split
from megadistill.inference.blocks import write_rows
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.requests import SamplingParams
from megadistill.inference.staging import ShardMaker, begin, uses_gpu
from megadistill.inference.thought_limits import are_most, thinking_limit
from megadistill.launch.workflow.shards import KnownFile, Shard, Upstream
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.migrations.files.stored_reading import rules_as_begun

Pair = tuple[str, str]
"""A system name and the name of a benchmark or held-out metric."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Evaluation:
    """An evaluation, ready to run. The `plan` method lists its stages in order."""

    config: EvaluateConfig
    shard: ShardMaker
    systems: Mapping[str, ModelArgument]
    models: Mapping[str, ModelArgument]
    environment_hashes: Mapping[str, str] = field(default_factory=dict)
    """The hash of each benchmark's environment, if it has one."""

    @classmethod
    def of(cls, config: EvaluateConfig, *, gpu: bool) -> Evaluation:
        """Create an evaluation, skipping optional benchmarks whose files are missing."""
        config = requirements.without_missing(config, download=True).begun()
        config = rules_as_begun(config, config.root)
        config = with_begun_split(config)
        systems = {name: ModelArgument.of(name, model) for name, model in config.systems.items()}
        models = {name: ModelArgument.of(name, model) for name, model in config.models.items()}
        hashes = {
            name: environment_hash(settings.environment)
            for name, settings in config.benchmarks.items()
            if settings.environment is not None
        }
        return cls(
            config=config,
            shard=ShardMaker(gpu=gpu),
            systems=systems,
            models=models,
            environment_hashes=hashes,
        )

    def run(self, *, wait: bool = False) -> str:
        """Run or submit the unfinished shards.

        Returns the table as Markdown, or instructions for monitoring the submitted jobs.
        """
        work, finish = self.plan()
        return work.run(finish, wait=wait)

    def plan(self) -> tuple[StagedWork, Callable[[], str]]:
        """Return the stages without running them, and the function to call once they are done."""
        files = requirements.find_files(self.config, download=True)
        work = begin(self.config, "eval", "run")
        items = {name: self.items(name, self.file(name, files)) for name in self.config.benchmarks}
        current = self.with_versions()
        scores = current.score(work, items, current.generate(work, items))
        measured = current.measure(work)
        judged = current.run_external(work)
        return work, partial(self.finish, work, items, scores | measured, judged)

    def with_versions(self) -> Evaluation:
        """Record the models' files, and return a copy that tells them from earlier versions."""
        systems = versioned(self.config.root, self.systems)
        return replace(self, systems=systems, models=versioned(self.config.root, self.models))

    @property
    def rules(self) -> results.Rules:
        return results.Rules(self.config.confidence, self.config.max_missing_fraction)

    def file(self, name: str, files: Mapping[str, Path]) -> Path:
        """Return a benchmark's entry in `files`, or else write its rows or items to a file."""
        if name in files:
            return files[name]
        return inputs.records_file(self.config, name, self.config.root / "questions")

    def items(self, name: str, file: Path) -> ItemsArguments:
        settings = self.config.benchmarks[name]
        items = inputs.known_items(requirements.benchmark_of(self.config, name), file)
        suffix = requirements.check_items(self.config, name, file)
        items = items.model_copy(update={"content": items.content + suffix})
        if settings.custom is not None:
            # Editing the code reruns the shards, which reuse the answers to unchanged prompts.
            content = f"{items.content}-{custom.code_hash(settings.custom)}"
            items = items.model_copy(update={"content": content})
        return ItemsArguments(
            benchmark=name,
            kind=settings.resolved_kind(name),
            items=items,
            limit=settings.limit,
            block=self.config.shards.block,
            gpu=self.shard.gpu,
            thinking_max_tokens=self.config.thinking_max_tokens,
        )

    def questions(self, name: str, items: ItemsArguments) -> ItemsArguments:
        """Point generation shards at the questions alone, where a benchmark has hidden tests."""
        benchmark = requirements.benchmark_of(self.config, name)
        file = inputs.known_questions(benchmark, items.items, self.config.root / "questions")
        return items.model_copy(update={"items": file})

    def sampling(self, name: str) -> SamplingParams:
        """Return the benchmark's sampling parameters with the config's overrides applied."""
        settings = self.config.benchmarks[name]
        names = ("samples", "temperature", "top_p", "top_k", "repetition_penalty", "max_tokens")
        overrides = {
            key: getattr(settings, key) for key in names if getattr(settings, key) is not None
        }
        return replace(requirements.benchmark_of(self.config, name).sampling, **overrides)

    def generate(
        self, work: StagedWork, items: Mapping[str, ItemsArguments]
    ) -> dict[Pair, Upstream]:
        """Add the stage in which every system answers every benchmark."""
        shards: dict[Pair, list[Shard[Any]]] = {}
        questions = {
            name: self.questions(name, benchmark_items) for name, benchmark_items in items.items()
        }
        for system, model in self.systems.items():
            for name, benchmark_items in questions.items():
                director = None
                if requirements.benchmark_of(self.config, name).multi_turn is not None:
                    director = self.models[self.config.benchmarks[name].judges[0]]
                first = generating.GenerateArguments(
                    **dict(benchmark_items),
                    system=system,
                    model=model,
                    director=director,
                    sampling=self.sampling(name),
                    date=self.config.date,
                    seed=self.config.seed,
                    part=0,
                    of=self.config.shards.count,
                )
                function: Callable[[Path, Any], None] = generating.generate
                if environment := self.config.benchmarks[name].environment:
                    function = episodes.play
                    first = PlayArguments(
                        **dict(first),
                        environment=environment,
                        environment_hash=self.environment_hashes[name],
                    )
                label = f"generate {system} {name}"
                gpus = model.gpus
                gpus += director.gpus if director else 0
                parts = [first.model_copy(update={"part": part}) for part in range(first.of)]
                shards[system, name] = [self.shard(label, function, part, gpus) for part in parts]
        stage = work.stage("generate", [shard for group in shards.values() for shard in group])
        return {pair: stage.upstream(group) for pair, group in shards.items()}

    def score(
        self,
        work: StagedWork,
        items: Mapping[str, ItemsArguments],
        answers: Mapping[Pair, Upstream],
    ) -> dict[Pair, Path]:
        """Add the scoring stage and return the scores file of each system and benchmark."""
        shards = {}
        for (system, name), upstream in answers.items():
            arguments = scoring.ScoreArguments(
                **dict(items[name]),
                answers=upstream,
                judges=tuple(self.models[judge] for judge in self.config.benchmarks[name].judges),
                checkout=requirements.checkout_of(self.config, name) or Path(),
                tools=requirements.tools_hash(self.config, name),
                sandbox=self.config.sandbox,
                metric=self.config.benchmarks[name].metric(name),
            )
            gpus = sum(judge.gpus for judge in arguments.judges)
            label = f"score {system} {name}"
            function = episodes.gather if name in self.environment_hashes else scoring.score
            shards[system, name] = self.shard(label, function, arguments, gpus)
        stage = work.stage("score", list(shards.values()), needs=["generate"])
        return dict(zip(shards, [path / scoring.SCORES for path in stage.outputs], strict=True))

    def measure(self, work: StagedWork) -> dict[Pair, Path]:
        """Add the held-out metric stages and return the file of each system and metric."""
        if not self.config.heldout_metrics:
            return {}
        if self.config.data and (max_tokens := self.config.data.max_image_tokens):
            requirements.check_sight(self.config, "data", max_tokens)
        all_models = {**self.models, **self.systems}
        texts = {}
        writers = {}
        for name in self.config.heldout_metrics:
            text_arguments = heldout_metrics.text_arguments(
                self.config, name, all_models, gpu=self.shard.gpu
            )
            writers[name] = text_arguments.writer
            texts[name] = self.shard(
                f"texts {name}",
                heldout_metrics.write_texts,
                text_arguments,
                text_arguments.writer.gpus,
            )
        written = work.stage("texts", list(texts.values()))
        upstream = {name: written.upstream([shard]) for name, shard in texts.items()}
        shards = {}
        for system in heldout_metrics.measured_systems(self.config):
            measure_arguments = heldout_metrics.HeldoutArguments(
                system=all_models[system],
                signals=self.config.heldout_metrics,
                writers=writers,
                texts=upstream,
                gpu=self.shard.gpu,
            )
            label = f"measure {system}"
            shards[system] = self.shard(label, heldout_metrics.measure, measure_arguments, 1)
        stage = work.stage("measure", list(shards.values()), needs=["texts"])
        return {
            (system, name): output / f"{name}.parquet"
            for system, output in zip(shards, stage.outputs, strict=True)
            for name in self.config.heldout_metrics
        }

    def run_external(self, work: StagedWork) -> dict[Pair, Path]:
        """Add the LiveBench stage and return its output files along with the `recorded` ones."""
        result_files = {
            (system, name): Path(resolve_path(file))
            for system, files in self.config.recorded.items()
            for name, file in files.items()
        }
        shards = []
        for tool in self.config.external.values():
            for system, model in self.systems.items():
                arguments = external.ExternalArguments(
                    system=system,
                    model=model,
                    code=KnownFile.of(requirements.place_of(tool.checkout) / external.COMMAND),
                    python=str(requirements.place_of(tool.python)),
                    max_tokens=tool.max_tokens,
                    options=tuple(tool.options),
                    gpu=self.shard.gpu,
                )
                label = f"external {system} livebench"
                shards.append(self.shard(label, external.run, arguments, model.gpus))
        stage = work.stage("external", shards)
        for system, output in zip(self.systems, stage.outputs, strict=False):
            result_files[system, "livebench"] = output / external.JUDGMENTS
        return result_files

    def finish(
        self,
        work: StagedWork,
        items: Mapping[str, ItemsArguments],
        made: Mapping[Pair, Path],
        judged: Mapping[Pair, Path],
    ) -> str:
        """Write the results and tables once all stages are done, and return the Markdown table."""
        for stage in work.stages:
            stage.check()
        self.with_versions()  # The shards may have downloaded models.
        directories = self.write_results(items, made, judged)
        baseline = self.config.baseline or next(iter(self.config.systems))
        order = sorted(directories, key=lambda name: name != baseline)
        systems = {name: [directories[name]] for name in order}
        table = compare.write_tables(systems, self.config.root / "report", self.rules)
        self.check_thoughts(directories)
        return table

    def check_thoughts(self, directories: Mapping[str, Path]) -> None:
        """Raise `ValueError` if most of a system's answers to a benchmark end inside a thought."""
        problems = []
        for system, directory in directories.items():
            summary = json.loads((directory / results.SUMMARY).read_text())
            for name in self.config.benchmarks:
                num_cut = summary[name]["cut_in_thought"]
                count = summary[name]["answers"]
                if are_most(num_cut, count):
                    problems.append(
                        f"{system} has no score on {name}, because {num_cut} of {count} answers "
                        f"were truncated inside their thought. Raise {self.limit(system, name)}."
                    )
        if problems:
            advice = (
                "Or turn thinking off with `extra_body.chat_template_kwargs.enable_thinking: "
                f"false`. The other scores are in {self.config.root / 'report' / 'table.md'}."
            )
            raise ValueError("\n".join([*problems, advice]))

    def limit(self, system: str, name: str) -> str:
        """Name the settings that limit a system's thoughts on a benchmark, with their values."""
        default = requirements.benchmark_of(self.config, name).sampling.max_tokens
        max_tokens = self.sampling(name).max_tokens
        limit = thinking_limit(max_tokens, default, self.config.thinking_max_tokens)
        key = f"benchmarks.{name}.max_tokens" if limit == max_tokens else "thinking_max_tokens"
        if environment := self.config.benchmarks[name].environment:
            limit = min(max_tokens, environment.max_turn_tokens or max_tokens)
            setting = "max_tokens" if limit == max_tokens else "environment.max_turn_tokens"
            key = f"benchmarks.{name}.{setting}"
        model = self.config.systems[system]
        if not isinstance(model, ServedConfig):
            return f"{key} ({limit}), and the endpoint's context if it is shorter"
        context = f"systems.{system}.max_model_len ({model.max_model_len})"
        if model.max_model_len <= limit:
            return f"{context}, and {key} if you need more than {limit} tokens"
        return f"{key} ({limit}), within {context}"

    def write_results(
        self,
        items: Mapping[str, ItemsArguments],
        made: Mapping[Pair, Path],
        judged: Mapping[Pair, Path],
    ) -> dict[str, Path]:
        """Write each system's results and return its directory.

        Shard outputs are hard-linked where possible, to avoid storing them twice.
        """
        directories = {}
        for system in self.config.systems:
            directory = directories[system] = self.config.root / "results" / system
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            summary = {}
            for name, column in self.columns().items():
                if (system, name) in made:
                    link_or_copy(made[system, name], directory / f"{name}.parquet")
                    if name in items:
                        rescore(self.config, items[name], directory / f"{name}.parquet")
                    summary[name] = column
            for (judged_system, name), file in judged.items():
                if judged_system == system:
                    imported = recorded.read_recorded(name, file)
                    write_rows(directory / f"{name}.parquet", imported.rows, scoring.COLUMNS)
                    summary[name] = imported.kind, imported.facts
            described = {
                name: results.describe(directory / f"{name}.parquet", kind, self.rules)
                | dict(facts)
                for name, (kind, facts) in summary.items()
            }
            write_atomic(directory / results.SUMMARY, json.dumps(described, indent=1))
        return directories

    def columns(self) -> dict[str, tuple[BenchmarkKind, Fields]]:
        """Return the kind and the extra summary fields of each benchmark and held-out metric."""
        columns: dict[str, tuple[BenchmarkKind, Fields]] = {}
        titles = [requirements.benchmark_of(self.config, n).title for n in self.config.benchmarks]
        for name, settings in self.config.benchmarks.items():
            judges = [self.models[judge].identity["model"] for judge in settings.judges]
            facts: dict[str, Any] = {"draw": asdict(self.sampling(name)), "judges": judges}
            if self.config.thinking_max_tokens is not None:
                facts["draw"]["thinking_max_tokens"] = self.config.thinking_max_tokens
            if (metric := settings.metric(name)) is not None:
                facts["metric"] = metric.model_dump()
            if name in self.environment_hashes:
                facts["environment"] = self.environment_hashes[name]
            benchmark = requirements.benchmark_of(self.config, name)
            if benchmark.generate is not None and settings.custom is None:
                facts["probe_rules"] = benchmark.run_version
            # Several benchmarks can share a kind, so a custom name goes into the column title.
            has_custom_name = settings.kind not in (None, name)
            if settings.custom is not None:
                has_custom_name = titles.count(benchmark.title) > 1
            if has_custom_name:
                facts["title"] = f"{benchmark.title}, {name}"
            if has_custom_name or benchmark.size is None:
                facts["whole_set"] = settings.limit is None
            columns[name] = settings.resolved_kind(name), facts
        for name, signal in self.config.heldout_metrics.items():
            columns[name] = signal.kind, {"title": heldout_metrics.title_of(signal)}
        return columns


def download_benchmarks(config: EvaluateConfig) -> list[Path]:
    """Download the benchmark files into the Hugging Face cache and return their paths."""
    benchmarks = requirements.without_missing(config, download=True).benchmarks
    files: list[Path] = []
    problems = []
    for name, settings in benchmarks.items():
        if settings.rows_key != "path":
            continue
        try:
            files += locate_files(settings.resolved_kind(name), settings.path)
        except ValueError as error:
            problems.append(f"benchmarks.{name}.{error}")
    if problems:
        raise ConfigError.listing(config.name, problems)
    return files


def run_evaluation(config: EvaluateConfig, *, wait: bool = False) -> str:
    """Run or submit an evaluation.

    Returns the table as Markdown, or instructions for monitoring the submitted jobs.
    """
    return Evaluation.of(config, gpu=uses_gpu(config)).run(wait=wait)
