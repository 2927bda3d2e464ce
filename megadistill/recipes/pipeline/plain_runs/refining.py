"""RAFT's refinement within `specialize`: whether to refine, with which model, and which rows."""

import heapq
import json
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.config import RefineConfig
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.config.matching import MatchConfig
from megadistill.config.pipelines import SpecializeConfig
from megadistill.config.refine import DEFAULT_ENCODER, MULTILINGUAL_ENCODER, InputConfig
from megadistill.data.records import trainable_turns
from megadistill.data.split import stable_hash
from megadistill.evaluate.matching import metric_title, rules_of
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.records import write_plan
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.models.resolve import resolve_model
from megadistill.prepare.refine.pipeline import Pipeline
from megadistill.prepare.refine.records import read_records
from megadistill.prepare.refine.similarity import has_other_scripts
from megadistill.recipes.pipeline.hardware.machine import Machine, machine_for
from megadistill.recipes.pipeline.hardware.sites import has_moved_since
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.plain_runs.fusion import Fusion
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.setup.prompt_limits import wanted_limit
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.trainer.planning.estimate import GIB
from megadistill.trainer.planning.lengths import Lengths

NAME = "refine"
MIN_REWRITER_PARAMETERS = 1.5e9
"""The size from which a model rewrites its own answers. SmolLM2 can at 1.7B, but not at 135M."""
INSTRUCTION_TOKENS = 96
"""Room for the rewriting instruction."""
ROWS_PER_SHARD = 64
CACHED_SEQUENCES = 8
"""The number of typical sequences that the rewriter's KV cache holds on a CPU."""
COMMENT = """\
RAFT's first stage, which rewrites the training answers. See docs/raft.md for its settings.
For example, set `diagnose: {}` for a report, and rerun the pipeline."""


@dataclass(frozen=True, slots=True)
class RewriterChoice:
    """The model that rewrites the answers, or None, and the reason for that."""

    path: str | None
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Refined:
    """A finished refinement."""

    file: Path
    num_rows: int
    num_changed: int
    is_fused: bool


@dataclass(frozen=True, slots=True)
class Refinement:
    """A planned refinement."""

    stages: Sequence[ShardedStage]
    finish: Callable[[], Refined]
    """Writes the result once the stages are done."""


def choose_rewriter(
    config: SpecializeConfig, metric: MatchConfig, parameters: int
) -> RewriterChoice:
    """Decide whether to refine, given the base model's number of parameters.

    Raises `ValueError` if there is a fuser, but nothing to fuse.
    """
    choice = _choice(config, metric, parameters)
    if config.fuser is not None and choice.path is None:
        raise ValueError(f"--fuser: fusion needs rewritten answers. {choice.reason}")
    return choice


def _choice(config: SpecializeConfig, metric: MatchConfig, parameters: int) -> RewriterChoice:
    if not config.asks_for_raft:
        return RewriterChoice(None, "Only RAFT trains on refined answers.")
    if not config.refine:
        return RewriterChoice(None, "It was turned off with `refine`.")
    if config.domain.documents is not None:
        return RewriterChoice(None, "A model has already written the answers, from the documents.")
    rules = rules_of(metric)
    # A mixed file is rewritten only on request, since some of its answers are not free text.
    is_requested = config.asks_for_refinement and "token_f1" in rules and "tool_calls" not in rules
    if metric.kind != "token_f1" and not is_requested:
        unused = "" if config.rewriter is None else " --rewriter is not used."
        return RewriterChoice(
            None,
            f"The answers are not scored as free text ({metric_title(metric)}), so rewriting them "
            f"would change the target.{unused}",
        )
    if config.rewriter is not None:
        return RewriterChoice(config.rewriter, "The rewriter was set with --rewriter.")
    if parameters < MIN_REWRITER_PARAMETERS:
        return RewriterChoice(
            None,
            f"With {parameters / 1e6:,.0f}M parameters, the base model is too small to rewrite "
            f"answers, which takes about {MIN_REWRITER_PARAMETERS / 1e9:g}B. Name a larger model "
            "with --rewriter.",
        )
    try:
        resolve_model(DEFAULT_ENCODER)
    except ValueError:
        return RewriterChoice(
            None,
            f"Rewrites are checked with {DEFAULT_ENCODER}, which is not on this machine and could "
            "not be downloaded. To refine, download it and start again with another --output.",
        )
    return RewriterChoice(config.base, "The base model rewrites them itself, as in the RAFT paper.")


def sample_rows(train: Path, count: int, target: Path) -> Path:
    """Copy a random sample of the rows that have an answer to `target`, unless that exists."""
    if not target.exists():
        with train.open(encoding="utf-8") as lines:
            answered = (line for line in lines if trainable_turns(json.loads(line)["messages"]))
            write_atomic(target, "".join(heapq.nsmallest(count, answered, key=stable_hash)))
    return target


def refining_s(machine: Machine, rewriter: str, domain: Domain, rows: int) -> float:
    """Estimate the time to rewrite `rows` answers, to start the similarity filter, and to fuse."""
    rewriting = machine_for(machine, rewriter)
    shards = _num_shards(rewriting, rows)
    work_s = rewriting.generation_s(math.ceil(rows / shards), _lengths(rewriting, domain))
    seconds = rewriting.shards_s(shards, work_s) + rewriting.shards_s(shards, 0)
    if (fusion := _fusion(rewriting, domain)) is not None:
        seconds += fusion.seconds(math.ceil(rows / min(shards, fusion.copies())))
    return seconds


def plan_refinement(context: Context, rewriter: str, rows: Path, count: int) -> Refinement:
    """Plan the refinement in `configs/refine.yaml`, which starts with the `count` rows in `rows`.

    Raises `ValueError` if a model is missing.
    """
    workspace = context.workspace
    settings = workspace.config
    machine = machine_for(context.machine, rewriter)
    thought_tokens = context.lengths.domain.limit
    tree = _tree(workspace, machine, rewriter, context.domain, count, thought_tokens)
    records, _ = read_records(InputConfig(path=str(rows)))
    encoder = MULTILINGUAL_ENCODER if has_other_scripts(records) else DEFAULT_ENCODER
    tree |= {"input": {"path": str(rows)}, "filter": {"encoder": encoder}}
    config = workspace.editable(RefineConfig, NAME, tree, COMMENT)
    config = config.model_copy(update={"cluster": settings.cluster if settings.slurm else None})
    if has_moved_since(workspace, NAME):  # These settings are in no shard's key.
        config = _with_engines_of(tree, config)
    try:
        resolve_model(config.filter.encoder or encoder, key="filter.encoder")
    except ValueError as error:
        raise ValueError(
            f"{error}\nRefinement checks its rewrites with this encoder. Download it, name another "
            f"in {workspace.config_file(NAME)}, or leave out --rewriter."
        ) from None
    work, write_result = Pipeline(config.begun(), machine.on_gpu).plan()
    write_plan(work.root, work.stages)

    def finish() -> Refined:
        if not _is_in_use(workspace, config.root / "summary.json"):
            write_result()
        summary = read_json(config.root / "summary.json")
        assert summary is not None
        return Refined(
            file=config.root / "refined.jsonl",
            num_rows=summary["records"],
            num_changed=summary["records"] - summary["decisions"].get("original", 0),
            is_fused=config.fusion is not None,
        )

    stages = [
        replace(stage, name=f"{NAME}-{stage.name}", needs=[f"{NAME}-{n}" for n in stage.needs])
        for stage in work.stages
    ]
    return Refinement(stages, finish)


def _is_in_use(workspace: Workspace, summary: Path) -> bool:
    """Return whether RAFT has begun to train on a result whose config has not been edited since."""
    if not (summary.exists() and RunDir(workspace.runs / "raft").metrics_file.exists()):
        return False
    return workspace.config_file(NAME).stat().st_mtime <= summary.stat().st_mtime


def _with_engines_of(tree: dict[str, Any], config: RefineConfig) -> RefineConfig:
    models = dict(config.models)
    for name, planned in tree.get("models", {}).items():
        if isinstance(model := models.get(name), ServedConfig) and model.path == planned.get(
            "path"
        ):
            engine = EngineConfig(**planned.get("engine", {}))
            models[name] = model.model_copy(update={"engine": engine})
    changes = {"device": tree["device"], "engine": EngineConfig(**tree["engine"]), "models": models}
    return config.model_copy(update=changes)


def _fusion(machine: Machine, domain: Domain) -> Fusion | None:
    assert isinstance(machine.config, SpecializeConfig)
    return None if machine.config.fuser is None else Fusion(machine, _lengths(machine, domain))


def _tree(
    workspace: Workspace,
    machine: Machine,
    rewriter: str,
    domain: Domain,
    count: int,
    thought_tokens: int,
) -> dict[str, Any]:
    settings = workspace.config
    spec = machine.student
    lengths = _lengths(machine, domain)
    max_tokens = round(lengths.longest)
    longest = domain.prompt_tokens.longest + domain.answer_tokens.longest + INSTRUCTION_TOKENS
    prompt_tokens = min(longest, wanted_limit(machine, domain), spec.max_positions - max_tokens)
    engine = machine.engine.model_dump(exclude_defaults=True)
    if not machine.on_gpu:
        tokens = max(
            prompt_tokens + thought_tokens + max_tokens,
            CACHED_SEQUENCES * (lengths.prompt + max_tokens),
        )
        values = spec.cached_values()
        engine["kv_cache_gib"] = math.ceil(tokens * values * (2 if machine.bf16 else 4) / GIB)
    shards = _num_shards(machine, count)
    tree: dict[str, Any] = {
        "name": NAME,
        "runs_dir": str(workspace.runs),
        "seed": settings.seed,
        "device": "cuda" if machine.on_gpu else "cpu",
        "rewrite": {
            "model": rewriter,
            "precision": machine.precision,
            "max_tokens": max_tokens,
            "max_prompt_tokens": prompt_tokens,
            "enable_thinking": False,  # A rewriter's reasoning is discarded.
        },
        "diagnose": None,
        "engine": engine,
        "shards": {"count": shards, "concurrency": shards},
    }
    if (fusion := _fusion(machine, domain)) is not None:
        tree |= fusion.settings(prompt_tokens)
        tree["shards"]["fusion"] = min(shards, fusion.copies())
    if thought_tokens:  # Some models think whatever their template is told.
        tree["thinking_max_tokens"] = thought_tokens + max_tokens
    if settings.date is not None:
        tree["date"] = settings.date.isoformat()
    return tree


def _lengths(machine: Machine, domain: Domain) -> Lengths:
    answers = domain.answer_tokens
    limit = min(2 * answers.p95 + 32, machine.student.max_positions // 2)
    return Lengths(
        prompt=domain.prompt_tokens.mean + answers.mean + INSTRUCTION_TOKENS / 2,
        response=min(1.25 * answers.mean, limit),
        longest=limit,
    )


def _num_shards(machine: Machine, rows: int) -> int:
    return min(machine.workers, math.ceil(rows / ROWS_PER_SHARD))
