"""The stages of a recipe: prepare the rows, make the start, train, and evaluate."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from megadistill.config.data import FileSource
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.launch.rundir import RunDir
from megadistill.recipes.fit.adapter_checks import ADAPTER_DIR
from megadistill.recipes.pipeline.campaign import rows, testing, training
from megadistill.recipes.pipeline.campaign.method import START_SHARE
from megadistill.recipes.pipeline.campaign.plan import Plan, Tree
from megadistill.recipes.pipeline.scores.findings import ADAPTER
from megadistill.recipes.pipeline.workspace.directory import (
    BENCHMARKS,
    EVALUATE,
    PROMPTS,
    QUESTIONS,
    REFINE,
    ROWS,
)

CAMPAIGN = "campaign"


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """A stage, with the config that it reads from `configs/NAME.yaml`."""

    name: str
    words: Sequence[str]
    """The command and its arguments. Without any, this is only a config that a stage refers to."""
    comment: str = ""
    tree: Callable[[], Tree] | None = None
    """Returns the config. It is called only if that may still change."""
    needs: Sequence[str] = ()
    inputs: Sequence[str] = ()

    @property
    def is_run(self) -> bool:
        return self.words[:1] == ["train"]


@dataclass(slots=True)
class _Stages:
    """The stages so far, each of which follows the one before, and the models that they make."""

    plan: Plan
    models: dict[str, str]
    stages: list[Stage] = field(default_factory=list)

    def add(
        self, name: str, words: str | list[str], comment: str, tree: Callable[[], Tree] | None
    ) -> None:
        words = words.split() if isinstance(words, str) else words
        needs = [stage.name for stage in self.stages if stage.words][-1:]
        inputs = [
            str(self.plan.workspace.config_file(one.name)) for one in self.stages if not one.words
        ]
        self.stages.append(
            Stage(name=name, words=words, comment=comment, tree=tree, needs=needs, inputs=inputs)
        )

    @property
    def last_model(self) -> str:
        return next(reversed(self.models.values()))


def stages_of(plan: Plan) -> list[Stage]:
    """List the stages in order."""
    config, method = plan.config, plan.method
    is_recovery = isinstance(config, RecoverConfig)
    models = {"base": config.base} | ({"specialist": config.student} if is_recovery else {})
    models |= {"start": method.first} if method.first else {}
    stages = _Stages(plan, models)
    _add_rows(stages)
    _add_start(stages)
    returned = next(reversed(models))
    if is_recovery and not method.runs:  # The start is the result.
        models["recovered"] = models.pop(returned)
        returned = "recovered"
    start = stages.last_model
    for number, (name, way) in enumerate(method.runs.items()):
        comment = "Training on the mixture."
        stages.add(name, "train", comment, partial(training.mixture_tree, plan, name, start, way))
        key = "recovered" if is_recovery else "mixed" if plan.teaches_mixed_use else "specialized"
        returned = returned if number else key
        models[f"{key}-{way}" if number else key] = _export(plan, name)
    if isinstance(config, RecoverConfig) and config.adapter_rank is not None:
        adapted = {
            "base": plan.given_base,
            "general_weight": 0,
            "adapter_rank": config.adapter_rank,
        }
        tree = partial(_fit_tree, plan, models[returned], ADAPTER, adapted)
        stages.add(ADAPTER, "convert fit", "A LoRA adapter that imitates the returned model.", tree)
        models[ADAPTER] = str(plan.workspace.models / ADAPTER / ADAPTER_DIR)
    if testing.has_benchmarks(plan):
        comment = "The benchmarks of the report. To add one, edit this file and rerun the recipe."
        stages.add(BENCHMARKS, [], comment, partial(testing.benchmarks_tree, plan, models))
    tree = partial(testing.evaluation_tree, plan, models, returned)
    stages.add(EVALUATE, "eval recipe", "The test, which writes the model and the report.", tree)
    return stages.stages


def campaign_tree(plan: Plan, stages: Sequence[Stage]) -> Tree:
    """Return the config of the campaign that runs these stages."""
    workspace = plan.workspace
    cluster = plan.config.cluster
    site = cluster.model_dump(
        mode="json", exclude_defaults=True, exclude={"nodes", "rollout_nodes"}
    )
    return {
        "name": workspace.campaign.name,
        "runs_dir": str(workspace.root),
        "cluster": site | {"gpus_per_node": cluster.gpus_per_node},
        "stages": {stage.name: dict(_entries(plan, stage)) for stage in stages if stage.words},
    }


def _entries(plan: Plan, stage: Stage) -> Iterator[tuple[str, object]]:
    command, *args = stage.words
    yield "command", command
    if stage.tree is None:  # An average needs no GPU.
        yield "resources", {"gpus_per_node": 0}
    else:
        yield "config", str(plan.workspace.config_file(stage.name))
    lists = {"args": args, "needs": stage.needs, "inputs": stage.inputs}
    yield from ((key, values) for key, values in lists.items() if values)
    if stage.tree is not None and not stage.is_run:  # The command retries its own shards.
        yield "tries", 1


def _add_rows(stages: _Stages) -> None:
    plan = stages.plan
    if plan.corpus is not None:
        comment = "The questions about the documents."
        stages.add(QUESTIONS, "data questions", comment, partial(rows.questions_tree, plan))
    elif plan.given_domain is None:
        comment = "The prompts that the specialist writes."
        stages.add(PROMPTS, "data generate", comment, partial(rows.prompts_tree, plan))
    is_trained = bool(plan.method.runs) and not plan.method.has_rows
    tree = partial(rows.rows_tree, plan, is_trained=is_trained)
    stages.add(ROWS, "data mixture", "The rows for training and for the test.", tree)


def _add_start(stages: _Stages) -> None:
    plan = stages.plan
    config, method = plan.config, plan.method
    if method.rewriter is not None:
        batch, steps = training.plain_size(plan)
        tree = partial(rows.refine_tree, plan, method.rewriter, batch * steps)
        stages.add(REFINE, "refine", "RAFT's first stage, which rewrites the answers.", tree)
    if method.plain is not None:
        comment = f"{method.plain.upper()} on the domain's rows alone."
        stages.add(method.plain, "train", comment, partial(training.plain_tree, plan))
        stages.models[method.plain] = _export(plan, method.plain)
    if method.merge is None:
        return
    target = str(plan.workspace.models / method.merge)
    if method.merge == "fit":
        tree = partial(_fit_tree, plan, stages.last_model, "fit", {})
        stages.add("fit", "convert fit", "The closed-form merge with the base model.", tree)
    else:
        assert isinstance(config, RecoverConfig)
        share = config.start or START_SHARE
        weights = [f"--weight={share:g}", f"--weight={1 - share:g}"]
        words = ["convert", "merge", stages.last_model, config.base, target, *weights]
        stages.add("average", words, "", None)
    stages.models[method.merge] = target


def _fit_tree(plan: Plan, model: str, name: str, settings: Tree) -> Tree:
    config = plan.config
    source = FileSource(path=str(plan.train_file), ignore=(PASSAGE,))
    domain = {"kind": source.kind, **source.model_dump(mode="json", exclude_defaults=True)}
    shared = {"general", "max_prompt_tokens", "seed", "enable_thinking", "date"}
    return {
        "specialists": [{"path": model, "domain": domain}],
        "base": config.base,
        "target": str(plan.workspace.models / name),
        "prompt_format": "own",
        "gpus": config.cluster.gpus_per_node,
        **config.intent.model_dump(mode="json", exclude_defaults=True),
        **config.model_dump(mode="json", include=shared, exclude_none=True),
        **settings,
    }


def _export(plan: Plan, run: str) -> str:
    return str(RunDir(plan.workspace.runs / run).export)
