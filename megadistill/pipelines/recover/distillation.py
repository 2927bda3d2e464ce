"""The batch, learning rate and config of on-policy distillation, for every method of `recover`."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megadistill.config.pipelines import RecoverConfig
from megadistill.fitting.calibration import PACKAGED_PROMPTS
from megadistill.launch.workflow.shards import KnownFile
from megadistill.pipelines.context import Context
from megadistill.pipelines.defaults import ADAPTER_RATE_FACTOR
from megadistill.pipelines.machine import Machine, TrainingLayout
from megadistill.pipelines.run_configs import run_tree
from megadistill.planning.estimate import Lengths

REFERENCE_RATE = 7e-5
REFERENCE_PARAMETERS = 135e6
RATE_EXPONENT = -0.7
"""The central learning rate is a power law through 7e-5 at 135M parameters and 4e-6 at 8B."""
RATE_FACTOR = 0.3
"""The factor on the learning rate after a fit, which is close to both of its teachers."""
CYCLE = 4
"""The steps of one CaMOPD cycle. Its runs end, and are exported, after a domain step."""
WARMUP_STEPS = 2
DOMAIN_SCALE = 2.0
"""The weight of the domain loss, relative to the general loss."""
REPAIR_PROMPTS = 3
"""The factor on the domain prompts of a round that must win back part of the domain score."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchSizes:
    """The prompts of one step."""

    general: int
    domain: int
    response_tokens: int
    abilities: int = 0
    """The part of `general` that is prompts for lost abilities."""

    @property
    def ordinary(self) -> int:
        """The rest of `general`."""
        return self.general - self.abilities

    @property
    def alternating(self) -> int:
        """The size of a step with only one branch, at about the same cost."""
        return 2 * self.general

    def for_repair(self) -> "BatchSizes":
        """Return the batch of a round that must win back part of the domain score."""
        return replace(self, domain=REPAIR_PROMPTS * self.domain)


@dataclass(frozen=True, slots=True, kw_only=True)
class Passes:
    """How often a run draws each prompt, on average, and the numbers of prompts."""

    general: float
    general_prompts: int
    domain: float
    domain_prompts: int


def choose_batch(config: RecoverConfig, context: Context, effort: float) -> BatchSizes:
    """Choose the response length, and give both branches about the same number of tokens."""
    machine = context.machine
    domain = context.domain
    tokens = machine.defaults.response_tokens * 2 ** sum(effort >= level for level in (3, 12))
    # A short answer must have room for its end token, or the student is never taught to stop.
    if domain.answer_tokens.p95 <= 2 * tokens:
        tokens = max(tokens, domain.answer_tokens.p95 + 4)
    thoughts = context.lengths
    room = thoughts.usual_thought
    tokens = min(config.max_tokens or room + tokens, machine.max_positions // 2)
    unused = min(max(room - thoughts.general.mean, 0), tokens / 2)
    ordinary = machine.defaults.general_batch
    abilities = context.abilities.beside(ordinary)
    general = ordinary + abilities
    general_cost = 0.3 * machine.defaults.sampled_prompt_tokens + 0.9 * (tokens - unused)
    domain_cost = domain.prompt_tokens.mean + min(context.response_tokens, tokens)
    domain_cost -= 0 if machine.on_gpu else domain.prefix_tokens
    ratio = min(max(general_cost / max(domain_cost, 1), 0.5), 4)
    rows = min(round(ratio * general), domain.train.count)
    return BatchSizes(general=general, domain=rows, response_tokens=tokens, abilities=abilities)


def step_lengths(context: Context, batch: BatchSizes) -> Lengths:
    """Return the mean lengths of a step's sequences."""
    domain = context.domain
    limit = batch.response_tokens
    share = batch.general / (batch.general + batch.domain)
    config = context.workspace.config
    if isinstance(config, RecoverConfig) and config.method == "camopd":
        share = (CYCLE - 1) / CYCLE
    added = batch.abilities / batch.general
    general_prompt = (1 - added) * context.general.prompt_tokens.mean
    general_prompt += added * context.abilities.mean_tokens
    return Lengths(
        prompt=share * general_prompt + (1 - share) * domain.prompt_tokens.mean,
        response=share * min(0.9 * limit, context.lengths.general.mean + 600)
        + (1 - share) * min(context.response_tokens, limit),
        longest=limit,
        prefix=min(domain.prefix_tokens, context.general.prefix_tokens),
    )


def central_rate(machine: Machine, layout: TrainingLayout) -> float:
    """Return the learning rate that suits the student's size."""
    size = machine.student.num_parameters / REFERENCE_PARAMETERS
    rate: float = min(REFERENCE_RATE * size**RATE_EXPONENT, 10 * REFERENCE_RATE)
    return ADAPTER_RATE_FACTOR * rate if layout.has_adapters else rate


def recovery_tree(
    config: RecoverConfig, context: Context, batch: BatchSizes, general_prompts: Path
) -> dict[str, Any]:
    """Return the config of a run that starts from the specialist, without its optimizer."""
    abilities = context.abilities
    tree = run_tree(
        context.machine,
        {"general": general_prompts, "domain": context.domain.train.path},
        prompt_tokens=max(context.sizes.prompt_tokens, abilities.longest),
        response_tokens=batch.response_tokens,
    )
    tree["student"] = {"path": config.specialist}
    tree["teachers"] = {
        "general": {"path": config.base, "chat_template": "own"},
        "domain": {"path": config.specialist},
    }
    general = {"pool": "general", "teacher": "general"}
    domain = {"pool": "domain", "teacher": "domain"}
    pools = tree["data"]["pools"]
    if config.method == "camopd":
        if batch.abilities:  # CaMOPD has one general branch, so its pool sets the proportions.
            with general_prompts.open("rb") as lines:
                limit = abilities.beside(sum(1 for _ in lines))
            pools["general"]["sources"] += abilities.sources(limit)
        tree["batch"]["size"] = batch.alternating
        tree["algorithm"] = {
            "kind": "camopd",
            "schedule": {"general": CYCLE - 1, "domain": 1},
            "general": general | {"mass": 0.8, "scale": 2.0},
            "domain": domain | {"mass": 0.8, "scale": 1.0},
        }
        return tree
    tree["batch"]["size"] = batch.general + batch.domain
    branches: dict[str, dict[str, Any]] = {
        "general": general | {"role": "recover"},
        "domain": domain | {"role": "preserve", "scale": DOMAIN_SCALE},
    }
    shares = {"general": batch.ordinary, "domain": batch.domain}
    if batch.abilities:
        pools["abilities"] = {"sources": abilities.sources()}
        branches["abilities"] = general | {"pool": "abilities", "role": "recover"}
        shares["abilities"] = batch.abilities
        # The loss adds up the branches' means, so these two divide the general loss's weight.
        for name in ("general", "abilities"):
            branches[name]["scale"] = shares[name] / batch.general
    tree["algorithm"] = {
        "kind": "mopd",
        "branches": branches,
        "schedule": {"kind": "mixed", "shares": shares},
        "loss": {"kind": "jsd", "beta": 0.5},
    }
    return tree


def own_prompts(context: Context, generated: KnownFile | None) -> Path | None:
    """Return the general prompts that join the packaged ones: generated ones, or the user's."""
    if generated is not None:
        return generated.path
    return context.general.train.path if context.general.train.count else None


def distillation_tree(
    config: RecoverConfig, context: Context, batch: BatchSizes, generated: KnownFile | None = None
) -> dict[str, Any]:
    """Return the config of a run after a fit, without its starting point and optimizer."""
    file = own_prompts(context, generated)
    tree = recovery_tree(config, context, batch, file or context.general.train.path)
    general = tree["data"]["pools"]["general"]
    own = general["sources"] if file else []
    general["sources"] = [*own, {"kind": "file", "path": PACKAGED_PROMPTS, "ignore": ["kind"]}]
    return tree
