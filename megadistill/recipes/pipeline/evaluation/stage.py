"""Runs `eval recipe`: one shard measures each model, and others probe the abilities."""

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from megadistill.config import EvaluateConfig, RecipeEvalConfig, load
from megadistill.config.diagnose import MIN_ITEMS, ProbesConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.matching import metric_title
from megadistill.evaluate.pipeline import run_evaluation
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.staging import ShardMaker, begin, uses_gpu
from megadistill.launch.workflow.shards import KnownFile, Shard
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.recipes.checks.conversations.sizes import (
    DIALOGUE_ROWS,
    MAX_DIALOGUES,
    MAX_ITEMS,
    CheckSizes,
)
from megadistill.recipes.checks.mixed_use.sizes import TASK_TOKENS, MixedSizes
from megadistill.recipes.checks.refusal_answers import REFUSAL
from megadistill.recipes.checks.refusal_check import MAX_REQUESTS
from megadistill.recipes.checks.suite import CheckPlan
from megadistill.recipes.diagnose.conversing import PROSE_TOKENS
from megadistill.recipes.diagnose.models import max_positions
from megadistill.recipes.diagnose.results import read_scores
from megadistill.recipes.diagnose.suite import ProbeSuite
from megadistill.recipes.pipeline.evaluation import history
from megadistill.recipes.pipeline.evaluation.independence import with_independence
from megadistill.recipes.pipeline.evaluation.measuring import (
    MeasureArguments,
    measure,
    read_measurement,
)
from megadistill.recipes.pipeline.inputs.record import stored_workspace
from megadistill.recipes.pipeline.mixture.summary import MixtureSummary
from megadistill.recipes.pipeline.report.delivery import deliver, place_untested
from megadistill.recipes.pipeline.scores.findings import LABELS, AbilityScores, Findings, Tested
from megadistill.recipes.pipeline.scores.metric_checks import metric_doubt
from megadistill.recipes.pipeline.workspace.directory import Workspace, command_of

ROW_SHARE = 0.2
"""The share of the test rows that are also asked in each context."""
BASE_SHARE = 0.25
"""The share of those that the base model gets, whose domain score in them decides nothing."""
MIXED_SHARE = 0.25
"""The number of rows that become mixed-use tasks, relative to the general prompts."""
FEWEST_ITEMS = 8
UNCHECKED = (
    "Abilities such as tool calls, thinking and other languages were not checked, because `probes` "
    "is 0. They may still be lost."
)


def evaluate_recipe(config: RecipeEvalConfig, *, wait: bool = False) -> str:
    """Run or submit the unfinished shards. Return the summary, or how to follow the jobs."""
    config = rules_as_begun(config.begun(), config.root)
    test = RecipeTest(config, stored_workspace(Path(config.recipe).absolute()), uses_gpu(config))
    shards = [*map(test.measuring_shard, config.models), *test.probing_shards()]
    work = begin(config, "eval", "recipe")
    place_untested(test.workspace, config.models[config.returned].path)
    stage = work.stage("answers", shards)
    return work.run(partial(test.finish, stage, time.monotonic()), wait=wait)


@dataclass(frozen=True)
class RecipeTest:
    """The test of one recipe's models."""

    config: RecipeEvalConfig
    workspace: Workspace
    gpu: bool

    @cached_property
    def rows(self) -> MixtureSummary:
        return MixtureSummary.read(self.workspace.data)

    @cached_property
    def answer_tokens(self) -> int:
        """The length limit of a domain answer, without its thought."""
        tokens = self.rows.answer_tokens
        if self.rows.metric.kind == "token_f1":  # The other metrics need the end of an answer.
            tokens = min(tokens, 3 * PROSE_TOKENS[self.gpu])
        room = min(model.max_model_len for model in self.config.models.values()) // 2
        return min(self.config.answer_tokens or tokens, room)

    def measuring_shard(self, key: str) -> Shard[Any]:
        """Return the shard that measures a model."""
        config = self.config
        model = ModelArgument.of(key, config.models[key])
        arguments = MeasureArguments(
            model=model,
            is_base=key == "base",
            rows=KnownFile.of(self.rows.test.path),
            domain_rows=config.domain_rows,
            metric=self.rows.metric,
            general_rows=config.general_rows,
            general_tokens=config.general_tokens,
            checks=self._checks(is_base=key == "base"),
            date=config.date,
            gpu=self.gpu,
        )
        make = ShardMaker(gpu=self.gpu, threads=model.served.engine.threads)
        return make(f"measure {key}", measure, arguments, model.gpus)

    def probing_shards(self) -> Iterator[Shard[Any]]:
        """Yield the shards that probe the base model, the specialist and the returned model."""
        config, recipe = self.config, self.workspace.config
        if not (config.probes and "specialist" in config.models):
            return
        settings = ProbesConfig(
            items=max(config.probes, MIN_ITEMS),
            abilities=[
                name
                for name, one in ABILITIES.items()
                if (recipe.enable_thinking is not False or not one.needs_thinking)
                and (recipe.refusals or name != REFUSAL)
                and name not in recipe.unprobed
            ],
            thought_tokens=config.thought_tokens or None,
            enable_thinking=bool(recipe.enable_thinking),
            date=config.date,
        )
        positions = max_positions(config.models["base"].path)
        suite = ProbeSuite.of(settings, gpu=self.gpu, positions=positions)
        for key in ("base", "specialist", config.returned):
            served = config.models[key].model_copy(update={"max_model_len": suite.context})
            yield suite.shard(key, served)

    def finish(self, stage: ShardedStage, start: float) -> str:
        """Run the benchmarks, write the results, and return their summary."""
        stage.check()
        config, rows, workspace = self.config, self.rows, self.workspace
        measured = dict(zip(config.models, map(read_measurement, stage.outputs), strict=False))
        metric = metric_title(rows.metric)
        if not rows.split.has_answers:
            metric = f"Agreement with the specialist ({metric.lower()})"
        findings = Findings(
            command=command_of(type(workspace.config)),
            tested={
                key: Tested(label=LABELS.get(key, key), path=model.path, measurement=measured[key])
                for key, model in config.models.items()
            },
            returned=config.returned,
            metric=metric,
            metric_doubt=metric_doubt(rows.metric, measured["base"], measured.get("specialist")),
            max_domain_drop=config.max_domain_drop,
            keeps_voice=workspace.config.keeps_voice,
            cuts_references=self.answer_tokens < rows.split.answer_tokens.p95,
            choices=(*rows.choices, *history.choices(workspace, config)),
            caveats=(*config.caveats, *history.caveats(workspace), *rows.caveats),
        )
        if stage.outputs[len(measured) :]:
            base, specialist, returned = map(read_scores, stage.outputs[len(measured) :])
            abilities = AbilityScores(base, specialist, returned, rows.abilities)
            findings = replace(findings, abilities=abilities)
        elif "specialist" in measured:
            findings = replace(findings, caveats=(*findings.caveats, UNCHECKED))
        findings = with_independence(self._with_benchmarks(findings), rows, workspace)
        seconds = history.earlier_seconds(workspace) + time.monotonic() - start
        return deliver(workspace, replace(findings, minutes=seconds / 60)).summary

    def _with_benchmarks(self, findings: Findings) -> Findings:
        """Add the benchmarks' results. If they fail, the other results are still reported."""
        if self.config.benchmarks is None:
            return findings
        try:
            results = _run_benchmarks(load(EvaluateConfig, self.config.benchmarks))
        except (ValueError, OSError) as error:
            return replace(findings, failures=(f"stage benchmarks failed: {error}",))
        return replace(findings, benchmarks=results)

    def _checks(self, *, is_base: bool) -> CheckPlan:
        config, recipe = self.config, self.workspace.config
        count = min(config.domain_rows, self.rows.test.count)
        answer_tokens = self.answer_tokens
        thinking_tokens = config.thought_tokens + max(answer_tokens, config.general_tokens)
        in_contexts = min(count, max(FEWEST_ITEMS, round(ROW_SHARE * count)))
        sizes = CheckSizes(
            domain_rows=max(FEWEST_ITEMS // 2, round(BASE_SHARE * in_contexts))
            if is_base
            else in_contexts,
            items=min(max(FEWEST_ITEMS, config.general_rows // 2), MAX_ITEMS),
            answer_tokens=answer_tokens,
            thinking_tokens=thinking_tokens,
        )
        mixed = MixedSizes(
            rows=min(count, max(FEWEST_ITEMS, round(MIXED_SHARE * config.general_rows))),
            answer_tokens=answer_tokens,
            thinking_tokens=thinking_tokens + TASK_TOKENS,
            with_reference=is_base,
        )
        return CheckPlan(
            split="test",
            sizes=sizes,
            dialogues=min(config.general_rows // 4, MAX_DIALOGUES, count // DIALOGUE_ROWS),
            mixed=mixed,
            refusals=MAX_REQUESTS * recipe.refusals,
            intent=recipe.intent,
        )


def _run_benchmarks(config: EvaluateConfig) -> Path:
    """Run an evaluation, and return the directory of its results."""
    table = config.root / "report" / "table.md"
    table.unlink(missing_ok=True)
    try:
        run_evaluation(config, wait=True)
    except ValueError:
        if not table.exists():  # Otherwise, only a score is missing, and its figure says why.
            raise
    return config.root / "results"
