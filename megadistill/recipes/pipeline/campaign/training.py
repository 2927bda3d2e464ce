"""The configs of a recipe's training runs, without their layout."""

import json
from pathlib import Path

from megadistill.config import MixtureConfig, parse
from megadistill.config.algorithm import TEACHER_WORDS, MopdConfig
from megadistill.config.loading import apply_overrides
from megadistill.config.mixed_use import Way
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.tokens.teacher_prompt import UNFRAMED_PROMPT
from megadistill.recipes.pipeline.campaign.plan import CONTEXT_TOKENS, Plan, Tree
from megadistill.recipes.pipeline.campaign.rows import rows_tree
from megadistill.recipes.pipeline.inputs.model_pair import spec_of
from megadistill.recipes.pipeline.mixture.composition import (
    DOMAIN,
    DOMAIN_ROWS,
    GENERAL,
    HINTED_ROWS,
    MIXED,
    Composition,
)
from megadistill.recipes.pipeline.mixture.records import TEACHER_CONTEXT
from megadistill.recipes.pipeline.workspace.directory import REFINE
from megadistill.trainer.planning.learning_rate import default_rate, model_rate

MIXTURE_FACTOR = 3
CAMOPD_FACTOR = 0.5
"""The learning rate on the mixture's fixed answers, and with CaMOPD's loss, relative to SFT's."""
WARMUP_SHARE = 0.05
EMULATED_FP8 = {"blockwise": "fp8_emulated_blockwise", "current": "fp8_emulated"}
ROW_TOKENS = MopdConfig.model_fields["max_tokens"].default
"""The length above which a run drops a row with a fixed answer, unless it is told otherwise."""
PLAIN_BATCH = 16
TOP_K = 512
"""The RAFT paper's batch size, and the tokens that its loss compares."""
CYCLE = 4
MASS = 0.8
RECOVERY_SCALE = 2.0
"""The CaMOPD paper's cycle length, selected share of the gap, and scale of the general branch."""
PASSAGE_PROMPT = UNFRAMED_PROMPT.replace("{answer}", f"{{{PASSAGE}}}\n{{answer}}")


def mixture_tree(plan: Plan, name: str, student: str, way: Way) -> Tree:
    """Return a run with cross-entropy on the domain's rows, and KL to the base model on others."""
    config = plan.config
    is_camopd = isinstance(config, RecoverConfig) and config.method == "camopd"
    mixture = Composition.of(parse(MixtureConfig, rows_tree(plan, is_trained=True)))
    rows = {DOMAIN: DOMAIN_ROWS, GENERAL: sum(mixture.base_rows.values())}
    if plan.mixed_use.ways != ["fixed"]:
        rows[MIXED] = HINTED_ROWS[MIXED]
    teacher = {"teacher": GENERAL, "teacher_context": dict(TEACHER_CONTEXT)}
    branches = {
        part: {"pool": part, "role": "preserve", "fixed": {"loss": {"kind": "cross_entropy"}}}
        for part in rows
    }
    branches[GENERAL] = {"pool": GENERAL, **teacher, "fixed": {"loss": {"kind": "forward_kl"}}}
    shares = {part: plan.contexts_per_step * count for part, count in rows.items()}
    algorithm = {
        "kind": "mopd",
        "branches": branches,
        "schedule": {"kind": "mixed", "shares": shares},
    }
    teachers = {GENERAL: {"path": config.base, "chat_template": "own"}}
    batch = sum(shares.values())
    if way != "fixed":
        branches[MIXED] = {"pool": MIXED, **teacher}
        algorithm["loss"] = {"kind": "jsd", "beta": 0.5}
    if is_camopd or way == "camopd":
        teachers[DOMAIN] = {"path": config.student}
        algorithm = _alternating(branches, has_specialist=isinstance(config, RecoverConfig))
        batch = max(plan.sizes.camopd_batch * plan.contexts_per_step // 16, 12)
    used = {branch.get("teacher") for branch in branches.values()}
    samples = is_camopd or way != "fixed"
    factor = CAMOPD_FACTOR if is_camopd or way == "camopd" else MIXTURE_FACTOR
    tree = _run_tree(plan, name, student, plan.mixture_steps, factor, samples=samples)
    # Without shuffling, the rows of a step have the same few prefixes and can share them.
    pools = {
        part: _pool(plan.workspace.data / f"{part}.jsonl", branch) | {"shuffle": samples}
        for part, branch in branches.items()
    }
    settings = {
        "teachers": {key: one for key, one in teachers.items() if key in used},
        "algorithm": algorithm,
        "data.pools": pools,
        # recover's mixture chooses the thinking mode of each row itself.
        "data.keep_thinking": not isinstance(config, RecoverConfig),
        "batch.size": batch,
    }
    if not is_camopd and plan.context > ROW_TOKENS:
        settings["algorithm.max_tokens"] = plan.context
    if is_camopd:  # The paper's learning rate is constant.
        settings |= {"optimizer.decay": "constant", "optimizer.warmup_steps": 0}
    if rate := plan.mixed_use.learning_rate:
        settings["optimizer.lr"] = rate
    return apply_overrides(tree, settings)


def plain_tree(plan: Plan) -> Tree:
    """Return a run of SFT or RAFT on the domain's rows alone."""
    config, method = plan.config, plan.method
    assert method.plain is not None
    is_raft = method.plain == "raft"
    batch, steps = plain_size(plan)
    tree = _run_tree(plan, method.plain, config.base, steps, 1, samples=is_raft)
    source: Tree = {"kind": "file", "path": str(plan.train_file)}
    room = plan.positions - (tree["rollout"]["max_tokens"] + TEACHER_WORDS if is_raft else 0)
    algorithm = {
        "kind": method.plain,
        "pool": DOMAIN,
        "max_tokens": min(max(plan.context, ROW_TOKENS), room),
    }
    if method.rewriter is not None:
        refined = plan.workspace.runs / REFINE / "refined.jsonl"
        source |= {"path": str(refined), "prompt": "messages", "answer": "answer"}
    elif not (is_raft and _has_passages(plan)):
        source["ignore"] = [PASSAGE]
    else:
        algorithm["teacher_context"] = {"kind": "template", "text": PASSAGE_PROMPT}
    if is_raft:
        algorithm |= {"teacher": "original", "top_k": min(TOP_K, spec_of(config.base).vocab_size)}
        tree["teachers"] = {"original": {"path": config.base}}
    settings = {
        "algorithm": algorithm,
        "data.pools": {DOMAIN: {"sources": [source], "turns": "all"}},
        "data.keep_thinking": True,
        "data.unusable": plan.split.num_unanswered if plan.split else 0,
        "batch.size": batch,
        "optimizer.weight_decay": 0.01,
    }
    return apply_overrides(tree, settings)


def plain_size(plan: Plan) -> tuple[int, int]:
    """Return the batch size and the steps of SFT or RAFT. Each GPU gets at least one row."""
    cluster = plan.config.cluster
    batch = max(min(PLAIN_BATCH, plan.rows.count), cluster.nodes * cluster.gpus_per_node, 1)
    return batch, plan.config.steps or plan.steps(batch)


def _run_tree(
    plan: Plan, name: str, student: str, steps: int, rate_factor: float, *, samples: bool
) -> Tree:
    config, method = plan.config, plan.method
    precision = plan.precision
    if config.fp8:
        precision = f"fp8_{config.fp8}" if config.on_gpu else EMULATED_FP8[config.fp8]
    rate = rate_factor * _sft_rate(config.base)
    response_tokens = _response_tokens(plan) * samples
    prompt_tokens = min(plan.prompt_tokens + CONTEXT_TOKENS, plan.positions - response_tokens - 1)
    data = config.model_dump(mode="json", include={"date", "enable_thinking"}, exclude_none=True)
    # `check_dropped` has judged the user's rows before any work, and a run must not stop midway.
    data["max_dropped_fraction"] = 1
    tree: Tree = {
        "name": name,
        "runs_dir": str(plan.workspace.runs),
        "seed": config.seed,
        "steps": steps,
        "precision": precision,
        "student": {"path": student},
        "data": {"max_prompt_tokens": prompt_tokens, "heldout_fraction": 0, **data},
        "batch": {"share_prefixes": not config.on_gpu},
        "optimizer": {
            "lr": config.learning_rate or float(f"{rate:.1e}"),
            "warmup_steps": min(max(2, round(WARMUP_SHARE * steps)), steps - 1),
            "decay": "linear",
        },
        "evaluate": {"every": 0},
        "checkpoint": {"keep": 1},
        "log": {"wandb": config.wandb, "project": config.wandb_project or "megadistill"},
    }
    if config.minutes is not None:
        tree["minutes"] = config.minutes / (bool(method.plain) + len(method.runs))
    if samples:
        tree["rollout"] = {"max_tokens": response_tokens}
    return tree


def _sft_rate(model: str) -> float:
    parameters = spec_of(model).num_parameters
    try:
        return model_rate(model, parameters)
    except ValueError:  # Only a dry run gets this far without the weights.
        return default_rate(parameters)


def _response_tokens(plan: Plan) -> int:
    """Return the limit of a response. A short answer must have room for its end token."""
    tokens, longest = plan.sizes.response_tokens, plan.rows.answer.p95
    return plan.with_thought(max(tokens, longest + 4) if longest <= 2 * tokens else tokens)


def _alternating(branches: dict[str, Tree], *, has_specialist: bool) -> Tree:
    """Apply CaMOPD's loss, selection, scales and cycle to the branches with teachers."""
    if has_specialist:
        context = dict(TEACHER_CONTEXT)
        branches[DOMAIN] = {"pool": DOMAIN, "teacher": DOMAIN, "teacher_context": context}
    for name, branch in branches.items():
        if "teacher" in branch:
            branch.pop("fixed", None)
            branch |= {"mass": MASS, "scale": 1.0 if name == DOMAIN else RECOVERY_SCALE}
    if MIXED not in branches:
        return {"kind": "camopd", "schedule": {GENERAL: CYCLE - 1, DOMAIN: 1}, **branches}
    branches[DOMAIN]["role"] = "preserve"
    order = [MIXED, GENERAL, MIXED, DOMAIN]
    return {"kind": "mopd", "branches": branches, "schedule": {"kind": "cycle", "order": order}}


def _pool(file: Path, branch: Tree) -> Tree:
    source: Tree = {"kind": "file", "path": str(file)}
    if "teacher" not in branch:
        source["ignore"] = [TEACHER_CONTEXT["name"]]
    return {"sources": [source], "turns": "last"}


def _has_passages(plan: Plan) -> bool:
    if plan.split is None:
        return True
    with plan.split.train.path.open(encoding="utf-8") as lines:
        return any(json.loads(line).get(PASSAGE) for line in lines)
