"""The configs of a recipe's evaluation."""

from collections.abc import Mapping

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.benchmarks import get_benchmark
from megadistill.recipes.diagnose.models import GIB, device_memory
from megadistill.recipes.diagnose.suite import ITEMS
from megadistill.recipes.pipeline.campaign.plan import Plan, Tree
from megadistill.recipes.pipeline.inputs.model_pair import spec_of
from megadistill.recipes.pipeline.report.figures import GENERAL_KL
from megadistill.recipes.pipeline.workspace.directory import BENCHMARKS, EVALUATE

SCORING_BYTES = 4 * GIB
"""The assumed memory for a process, and for the chunks of two models' logits."""
NO_KL = "The general KL was not measured, because two models do not fit in one device's memory."


def evaluation_tree(plan: Plan, models: Mapping[str, str], returned: str) -> Tree:
    """Return the config of `eval recipe`."""
    config, sizes = plan.config, plan.sizes
    fewest, most = sizes.test_rows
    affordable = round(sizes.test_tokens / (plan.rows.prompt.mean + plan.rows.answer.mean))
    tree = {
        **plan.staged(EVALUATE, _inputs(plan)),
        "recipe": str(plan.workspace.root),
        "models": {key: plan.served(path, _inputs(plan)) for key, path in models.items()},
        "returned": returned,
        "domain_rows": min(max(affordable, fewest), most),
        "answer_tokens": config.answer_tokens,
        "thought_tokens": plan.thought_tokens,
        "general_rows": sizes.general_rows,
        "general_tokens": _general_tokens(plan),
        "caveats": [*plan.warnings(), *[NO_KL] * (not _holds_two_models(plan))],
    }
    if isinstance(config, RecoverConfig):
        tree["max_domain_drop"] = config.max_domain_drop
        tree["probes"] = ITEMS[config.on_gpu] if config.probes is None else config.probes
    if has_benchmarks(plan):
        tree["benchmarks"] = str(plan.workspace.config_file(BENCHMARKS))
    return tree


def has_benchmarks(plan: Plan) -> bool:
    """Return whether IF-Eval or the general KL is measured."""
    return plan.config.ifeval != 0 or _holds_two_models(plan)


def benchmarks_tree(plan: Plan, models: Mapping[str, str]) -> Tree:
    """Return the config of `eval`. IF-Eval's prompts are in no order, so the first are a sample."""
    config, sizes = plan.config, plan.sizes
    max_tokens = min(sizes.ifeval_tokens, plan.positions // 4)
    tree: Tree = {
        **plan.staged(BENCHMARKS, _inputs(plan)),
        "systems": {
            key: {"kind": "serve", **plan.served(path, _inputs(plan))}
            for key, path in models.items()
        },
        "benchmarks": {},
        "thinking_max_tokens": plan.thought_tokens + max_tokens,
    }
    if count := sizes.ifeval_prompts if config.ifeval is None else config.ifeval:
        limit = None if count == get_benchmark("ifeval").size else count
        tree["benchmarks"]["ifeval"] = {"limit": limit, "max_tokens": max_tokens}
    if _holds_two_models(plan):
        kl = {"kind": "forward_kl", "pool": "general", "teacher": "base"}
        kl_sizes = {"prompts": sizes.general_rows, "max_tokens": _general_tokens(plan)}
        tree["heldout_metrics"] = {GENERAL_KL: kl | kl_sizes}
        pool = {"sources": [{"kind": "packaged", "name": "general"}], "heldout": True}
        tree["data"] = {
            "max_prompt_tokens": min(plan.prompt_tokens, plan.positions // 2),
            "pools": {"general": pool},
            **config.model_dump(mode="json", include={"enable_thinking"}, exclude_none=True),
        }
    return tree


def _inputs(plan: Plan) -> list[str]:
    return [plan.config.student, plan.config.base]


def _general_tokens(plan: Plan) -> int:
    return min(plan.sizes.general_test_tokens, plan.positions // 4)


def _holds_two_models(plan: Plan) -> bool:
    config = plan.config
    weights = spec_of(config.base).num_parameters * (2 if plan.precision == "bf16" else 4)
    return 2 * weights + SCORING_BYTES <= 0.8 * device_memory(config.cluster, slurm=config.slurm)
