"""The configs of the stages that write a recipe's rows."""

import math
from collections.abc import Iterable

from megadistill.config.documents import DocumentsConfig
from megadistill.config.inference import EndpointConfig
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.config.refine import DEFAULT_ENCODER, MULTILINGUAL_ENCODER, InputConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.prepare.refine.records import read_records
from megadistill.prepare.refine.similarity import has_other_scripts
from megadistill.recipes.pipeline.campaign.plan import Plan, Tree
from megadistill.recipes.pipeline.mixture.composition import DOMAIN_ROWS, SAFETY_ABILITIES
from megadistill.recipes.pipeline.workspace.directory import PROMPTS, QUESTIONS, REFINE, ROWS

ROWS_PER_SHARD = 128
"""The fewest prompts for which it pays to start another engine."""
MAX_CONTEXTS = 4096
"""A longer run repeats the general rows."""
WRITTEN_TOKENS = 96
CANDIDATES_PER_PROMPT = 1.6
THINKING_SHARE = 1 / 2
"""The thinking prompts, as a share of the default number of mixed prompts."""
INSTRUCTION_TOKENS = 96
"""Room for the instruction to rewrite an answer."""
FUSED_TOKENS = 1024
DIRECT = {"extra_body": {"chat_template_kwargs": {"enable_thinking": False}}}
"""The setting of a model whose thoughts would be discarded."""


def questions_tree(plan: Plan) -> Tree:
    """Return the config of `data questions`, for a domain of documents."""
    config, domain = plan.config, plan.given_domain
    assert domain is not None
    assert plan.corpus is not None
    settings = domain.documents or DocumentsConfig()
    rewriter = config.rewriter if isinstance(config, SpecializeConfig) else None
    writer = settings.writer or rewriter or config.base
    return {
        **plan.staged(QUESTIONS, [writer], math.ceil(len(plan.corpus.tasks) / ROWS_PER_SHARD)),
        "source": domain.source.model_dump(mode="json", exclude_none=True),
        "model": plan.served(writer) | {"extra_body": {}},
        **settings.model_dump(mode="json", exclude={"writer"}, exclude_defaults=True),
    }


def prompts_tree(plan: Plan) -> Tree:
    """Return the config of `data generate`, with which the specialist writes its own prompts."""
    config = plan.config
    count = plan.sizes.domain_prompts
    return {
        **plan.staged(PROMPTS, [config.student], math.ceil(count / ROWS_PER_SHARD)),
        "model": plan.served(config.student),
        "against": plan.served(config.base),
        "prefer": "likelihood",
        "count": count,
        "candidates": math.ceil(CANDIDATES_PER_PROMPT * count),
        "max_tokens": min(WRITTEN_TOKENS, plan.positions // 2),
    }


def rows_tree(plan: Plan, *, is_trained: bool) -> Tree:
    """Return the config of `data mixture`, which only splits the rows unless it `is_trained` on."""
    config, sizes = plan.config, plan.sizes
    contexts = plan.mixture_steps * plan.contexts_per_step * is_trained
    models = {"base": config.base}
    if isinstance(config, RecoverConfig):
        models["specialist"] = config.specialist
    domain = plan.domain.model_dump(mode="json", exclude_defaults=True)
    for key in domain.keys() & {"source", "test", "metric"}:
        domain[key] = {"kind": getattr(plan.domain, key).kind, **domain[key]}
    tree = {
        **plan.staged(ROWS, [*models.values()], DOMAIN_ROWS * contexts // ROWS_PER_SHARD),
        "name": plan.workspace.data.name,
        "runs_dir": str(plan.workspace.root),
        **{key: plan.served(path) for key, path in models.items()},
        "domain": domain,
        **config.intent.model_dump(mode="json", exclude_defaults=True),
        "contexts": min(contexts, MAX_CONTEXTS),
        "answer_tokens": plan.answer_tokens,
        "thought_tokens": plan.thought_tokens,
    }
    if not is_trained:
        return tree
    tree |= {
        "domain_contexts": contexts,
        "abilities": _abilities(plan),
        "refusals": config.refusals,
        "max_prompt_tokens": plan.prompt_tokens,
        "general_tokens": plan.with_thought(sizes.general_tokens),
        **config.model_dump(mode="json", include={"general"}, exclude_none=True),
    }
    if plan.teaches_mixed_use:
        mixed_use = plan.mixed_use
        tree["mixed_prompts"] = mixed_use.prompts or sizes.mixed_prompts
        tree["mixed_apart"] = mixed_use.ways != ["fixed"]
        shared = config.rewriter if isinstance(config, SpecializeConfig) else None
        if rewriter := mixed_use.rewriter or shared:
            tree["rewriter"] = plan.served(rewriter)
    if plan.teaches_thinking:
        tree["thinking_prompts"] = round(THINKING_SHARE * sizes.mixed_prompts)
    return tree


def refine_tree(plan: Plan, rewriter: str, rows: int) -> Tree:
    """Return the config of `refine`, which rewrites the answers of up to this many rows."""
    config = plan.config
    assert isinstance(config, SpecializeConfig)
    assert plan.split is not None
    served = plan.served(rewriter)
    prompt, answer = plan.rows.prompt, plan.rows.answer
    max_tokens = min(2 * answer.p95 + 32, served.get("max_model_len", plan.context) // 2)
    longest = prompt.longest + answer.longest + INSTRUCTION_TOKENS
    records, _ = read_records(InputConfig(path=str(plan.split.train.path), limit=rows))
    tree = {
        **plan.staged(REFINE, [rewriter], math.ceil(len(records) / ROWS_PER_SHARD)),
        "input": {"path": str(plan.train_file), "limit": rows},
        "rewrite": {
            "model": rewriter,
            "precision": plan.precision,
            "max_tokens": max_tokens,
            "max_prompt_tokens": min(longest, plan.prompt_tokens, plan.positions - max_tokens),
            "enable_thinking": False,
        },
        "engine": served.get("engine", {}),
        "filter": {
            "encoder": MULTILINGUAL_ENCODER if has_other_scripts(records) else DEFAULT_ENCODER
        },
        "diagnose": None,
    }
    if config.fuser is not None:
        models = {
            key.replace("judges.", "judge-"): one for key, one in config.fusion_models.items()
        }
        judges = [name for name, one in models.items() if one in config.judges] or ["fuser"]
        tree["models"] = {name: _chat_model(plan, one) for name, one in models.items()}
        _check_gpus(plan, tree["models"].values())
        tree["fusion"] = {"model": "fuser", "judges": judges}
        if max_tokens > FUSED_TOKENS:
            tree["fusion"]["max_tokens"] = max_tokens
    return tree


def _chat_model(plan: Plan, model: str | EndpointConfig) -> Tree:
    if isinstance(model, EndpointConfig):
        return {"kind": model.kind, **model.model_dump(mode="json", exclude_defaults=True)}
    return {"kind": "serve", **plan.served(model), **DIRECT}


def _check_gpus(plan: Plan, models: Iterable[Tree]) -> None:
    """Raise `ValueError` unless one node can serve all of these models at once."""
    needed = sum(one.get("engine", {}).get("tp", 1) for one in models if one["kind"] == "serve")
    if 0 < (gpus := plan.config.cluster.gpus_per_node) < needed:
        raise ValueError(
            f"--gpus: found {gpus}, but the fuser and the judges need {needed} GPUs on one node. "
            "Use more GPUs, fewer judges, or endpoints."
        )


def _abilities(plan: Plan) -> list[str]:
    """List the abilities that get prompts. A recovery has all, unless the user names some."""
    config = plan.config
    if not isinstance(config, RecoverConfig):
        return []
    if config.abilities is not None:
        return list(config.abilities)
    skipped = {*config.unprobed, *SAFETY_ABILITIES}
    return [
        name
        for name, one in ABILITIES.items()
        if name not in skipped and (plan.thinks or not one.needs_thinking)
    ]
