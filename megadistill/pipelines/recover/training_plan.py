"""The plan of a recovery by training: the size of every phase, and the config of each run.

docs/reference/pipeline-rules.md gives the reasons for the defaults.
"""

import math
from dataclasses import dataclass, replace
from functools import cache
from itertools import filterfalse
from pathlib import Path
from typing import Any

from megadistill.config.pipelines import RecoverConfig
from megadistill.pipelines.budget import largest_plan
from megadistill.pipelines.comparison import Comparison, ComparisonSizes
from megadistill.pipelines.machine import Fit, Machine
from megadistill.pipelines.run_configs import run_tree
from megadistill.planning.estimate import Lengths

REFERENCE_RATE = 7e-5
REFERENCE_PARAMETERS = 135e6
RATE_EXPONENT = -0.7
"""The central learning rate is a power law through 7e-5 at 135M parameters and 4e-6 at 8B."""
ADAPTER_RATE_FACTOR = 10
CYCLE = 4
"""The steps of one CaMOPD cycle. Its runs end, and are exported, after a domain step."""
BLEND_SHARES = (0.15, 0.4)
"""The specialist's share of the blends that can restore a trained model's domain score."""
MIN_STEPS = 4
WARMUP_STEPS = 2
TRIAL_STEPS = 10
DOMAIN_SCALE = 2.0
"""The weight of the domain loss, relative to the general loss."""
REPAIR_PROMPTS = 3
REPAIR_SCALE = 2.0
REPAIR_RATE = 0.5
REPAIR_STEPS = 0.7
"""The factors on the domain prompts, their loss, the learning rate and the steps of a round that
must win back part of the domain score.
"""
PROMPT_TOKENS = {False: 96, True: 256}
"""The length limit of a sampled prompt, by whether the pipeline has GPUs."""
CANDIDATES_PER_PROMPT = 1.6
"""The number of prompts that are sampled for each one that is kept."""
RANKED_TOKENS = 16
"""The start of an answer on which the models are compared, to rank a sampled prompt."""
PROMPT_USES = 1.5
"""How often training draws each sampled prompt. It gets a new response every time."""
MERGE_S = 15.0
MERGE_BYTES_PER_S = 2e8


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchSizes:
    """The prompts of one step."""

    general: int
    domain: int
    response_tokens: int
    abilities: int = 0
    """The part of `general` that is prompts for lost abilities."""

    @property
    def alternating(self) -> int:
        """The size of a step with only one branch, at about the same cost."""
        return 2 * self.general

    def for_repair(self) -> "BatchSizes":
        """Return the batch of a round that must win back part of the domain score."""
        return replace(self, domain=REPAIR_PROMPTS * self.domain)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingPlan:
    """Everything about a recovery that is decided before the first measurement."""

    sizes: ComparisonSizes
    shares: tuple[float, ...]
    """The specialist's share of each weight average."""
    prompts: int
    """The number of general prompts to sample, or 0 if the user has some."""
    batch: BatchSizes
    rates: tuple[float, ...]
    """The learning rates to try. With only one, there are no trials."""
    trial_steps: int
    trials_at_once: int
    trial_fit: Fit
    round_steps: tuple[int, ...]
    """The steps of each round of training. Every round is validated before the next."""
    fit: Fit
    repair_fit: Fit
    seconds: dict[str, float]
    """The modeled duration of each phase, in order."""
    rate_scale: float = 1.0
    """The factor on the chosen rate, if `rates` were planned before LoRA was turned on or off."""


def make_plan(config: RecoverConfig, comparison: Comparison, spent_s: float) -> TrainingPlan:
    """Plan the most work that fits in the budget. The sizes of `comparison` are only a start."""
    machine = comparison.machine

    @cache
    def fit(batch: BatchSizes, beside: int) -> Fit:
        tree = recovery_tree(config, comparison, batch, comparison.general.train.path)
        may_adapt = config.method != "camopd" and beside == 1
        return machine.fit(
            tree, step_lengths(comparison, batch), beside=beside, may_adapt=may_adapt
        )

    def plan_for(effort: float) -> TrainingPlan:
        sizes = comparison.sizes_at(effort)
        batch = choose_batch(config, comparison, effort)
        rates = _rates(config, machine, fit(batch, 1), effort)
        trials_at_once = 1
        if not config.slurm and len(rates) <= machine.hardware.cores:
            try:
                fit(batch, len(rates))
                trials_at_once = len(rates)
            except ValueError:  # There is memory for only one run.
                pass
        # Longer responses take their part of the effort.
        default = choose_batch(config, comparison, 1.0)
        length_cost = math.sqrt(batch.response_tokens / default.response_tokens)
        steps = config.steps or round((120 if machine.on_gpu else 48) * effort / length_cost)
        trial_steps = round(TRIAL_STEPS * math.sqrt(effort))
        general_draws = (batch.general - batch.abilities) * (steps + trial_steps)
        plan = TrainingPlan(
            sizes=sizes,
            shares=_shares(config, effort),
            prompts=0
            if config.general
            else max(4 * batch.general, round(general_draws / PROMPT_USES)),
            batch=batch,
            rates=rates,
            trial_steps=whole_steps(config, trial_steps),
            trials_at_once=trials_at_once,
            trial_fit=fit(batch, trials_at_once),
            round_steps=_round_steps(config, steps),
            fit=fit(batch, 1),
            repair_fit=fit(batch.for_repair() if config.method != "camopd" else batch, 1),
            seconds={},
        )
        return replace(plan, seconds=_seconds(config, replace(comparison, sizes=sizes), plan))

    return largest_plan(plan_for, None if config.minutes is None else 60 * config.minutes - spent_s)


def revised_plan(
    config: RecoverConfig, comparison: Comparison, old: TrainingPlan, spent_s: float
) -> TrainingPlan:
    """Plan the unfinished runs for other hardware, and keep what finished work depends on."""
    workspace = comparison.workspace
    rounds = [f"round-{number}" for number in range(1, len(old.round_steps) + 1)]
    for name in filterfalse(workspace.has_finished, rounds):
        workspace.forget(name)
    try:
        new = make_plan(config, comparison, spent_s)
    except ValueError:
        if not workspace.has_finished(rounds[-1]):
            raise
        return old
    steps = sum(new.round_steps)
    if len(new.round_steps) != len(rounds):
        new = replace(new, round_steps=(max(MIN_STEPS, steps // len(rounds)),) * len(rounds))
    new = replace(new, sizes=old.sizes, shares=old.shares)
    if workspace.config_file("general_prompts").exists():
        new = replace(new, prompts=old.prompts)
    if workspace.config_file(rounds[0]).exists():  # The trials, if any, are finished.
        new = replace(new, rates=old.rates, trial_steps=old.trial_steps)
        if config.learning_rate is None:
            scale = old.rate_scale * _adapter_scale(new) / _adapter_scale(old)
            new = replace(new, rate_scale=scale)
    return replace(new, seconds=_seconds(config, replace(comparison, sizes=new.sizes), new))


def whole_steps(config: RecoverConfig, steps: float) -> int:
    """Round a number of steps down to the length of a run, which has at least `MIN_STEPS`."""
    unit = CYCLE if config.method == "camopd" else 1
    return max(MIN_STEPS, int(steps // unit) * unit)


def recovery_tree(
    config: RecoverConfig, comparison: Comparison, batch: BatchSizes, general_prompts: Path
) -> dict[str, Any]:
    """Return the config of a run that starts from the specialist, without its optimizer."""
    abilities = comparison.abilities
    tree = run_tree(
        comparison.machine,
        {"general": general_prompts, "domain": comparison.domain.train.path},
        prompt_tokens=max(comparison.sizes.prompt_tokens, abilities.longest),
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
    shares = {"general": batch.general - batch.abilities, "domain": batch.domain}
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


def sampling_s(
    machine: Machine, prompts: int, prefix_tokens: int, thought_tokens: float = 0
) -> float:
    """Estimate the time to sample and rank enough candidates to keep `prompts` of them."""
    if not prompts:
        return 0.0
    count = math.ceil(CANDIDATES_PER_PROMPT * prompts / machine.workers)
    limit = PROMPT_TOKENS[machine.on_gpu]
    prompt = Lengths(prompt=prefix_tokens, response=0.4 * limit, longest=limit)
    ranked = thought_tokens + RANKED_TOKENS
    answer = Lengths(prompt=prefix_tokens + prompt.response, response=ranked, longest=ranked)
    writing_s = machine.generation_s(count, prompt) + machine.generation_s(count, answer)
    ranking_s = machine.reading_s(count, answer.prompt + answer.response)
    return machine.shards_s(1, writing_s) + machine.shards_s(1, ranking_s) + MERGE_S


def choose_batch(config: RecoverConfig, comparison: Comparison, effort: float) -> BatchSizes:
    """Choose the response length, and give both branches about the same number of tokens."""
    machine = comparison.machine
    domain = comparison.domain
    tokens = (1024 if machine.on_gpu else 64) * 2 ** sum(effort >= level for level in (3, 12))
    # A short answer must have room for its end token, or the student is never taught to stop.
    if domain.answer_tokens.p95 <= 2 * tokens:
        tokens = max(tokens, domain.answer_tokens.p95 + 4)
    thoughts = comparison.lengths
    room = thoughts.usual_thought
    tokens = min(config.max_tokens or room + tokens, machine.max_positions // 2)
    unused = min(max(room - thoughts.general.mean, 0), tokens / 2)
    ordinary = 128 if machine.on_gpu else 6
    abilities = comparison.abilities.beside(ordinary)
    general = ordinary + abilities
    general_cost = 0.3 * PROMPT_TOKENS[machine.on_gpu] + 0.9 * (tokens - unused)
    domain_cost = domain.prompt_tokens.mean + min(comparison.response_tokens, tokens)
    domain_cost -= 0 if machine.on_gpu else domain.prefix_tokens
    ratio = min(max(general_cost / max(domain_cost, 1), 0.5), 4)
    rows = min(round(ratio * general), domain.train.count)
    return BatchSizes(general=general, domain=rows, response_tokens=tokens, abilities=abilities)


def step_lengths(comparison: Comparison, batch: BatchSizes) -> Lengths:
    """Return the mean lengths of a step's sequences."""
    domain = comparison.domain
    limit = batch.response_tokens
    share = batch.general / (batch.general + batch.domain)
    config = comparison.workspace.config
    if isinstance(config, RecoverConfig) and config.method == "camopd":
        share = (CYCLE - 1) / CYCLE
    added = batch.abilities / batch.general
    general_prompt = (1 - added) * comparison.general.prompt_tokens.mean
    general_prompt += added * comparison.abilities.mean_tokens
    return Lengths(
        prompt=share * general_prompt + (1 - share) * domain.prompt_tokens.mean,
        response=share * min(0.9 * limit, comparison.lengths.general.mean + 600)
        + (1 - share) * min(comparison.response_tokens, limit),
        longest=limit,
        prefix=min(domain.prefix_tokens, comparison.general.prefix_tokens),
    )


def central_rate(machine: Machine, fit: Fit) -> float:
    """Return the learning rate that suits the student's size."""
    size = machine.student.num_parameters / REFERENCE_PARAMETERS
    rate: float = min(REFERENCE_RATE * size**RATE_EXPONENT, 10 * REFERENCE_RATE)
    return ADAPTER_RATE_FACTOR * rate if fit.has_adapters else rate


def merge_s(machine: Machine) -> float:
    """Estimate the time to write one weight average."""
    return MERGE_S + 2 * machine.student.num_parameters / MERGE_BYTES_PER_S


def _adapter_scale(plan: TrainingPlan) -> float:
    return ADAPTER_RATE_FACTOR if plan.fit.has_adapters else 1


def _rates(config: RecoverConfig, machine: Machine, fit: Fit, effort: float) -> tuple[float, ...]:
    if config.learning_rate is not None:
        return (config.learning_rate,)
    center = central_rate(machine, fit)
    if config.method == "camopd":  # Its sampled gradient is noisier.
        center /= 3
    factors = (1.0,) if effort < 0.4 else (0.7, 1.4) if effort < 2 else (0.4, 0.8, 1.6)
    return tuple(float(f"{center * factor:.1e}") for factor in factors)


def _shares(config: RecoverConfig, effort: float) -> tuple[float, ...]:
    shares = {0.5, 0.75} if effort < 0.4 else {0.25, 0.5, 0.75, 0.9}
    return tuple(sorted(shares | ({config.start or 1} - {1})))


def _round_steps(config: RecoverConfig, steps: int) -> tuple[int, ...]:
    """Divide the steps into rounds. CaMOPD is one run, because a new round resets the optimizer."""
    if config.method == "camopd" or steps < 4 * MIN_STEPS:
        return (config.steps or whole_steps(config, steps),)
    return (steps // 2, steps - steps // 2)


def _seconds(config: RecoverConfig, comparison: Comparison, plan: TrainingPlan) -> dict[str, float]:
    machine = comparison.machine
    average_s = merge_s(machine)
    seconds = {
        "prepare": comparison.answers_s()
        + average_s * math.ceil(len(plan.shares) / machine.workers),
        "measure": comparison.measure_s(2 + len(plan.shares), "validation", with_base=True),
        "prompts": sampling_s(
            machine,
            plan.prompts,
            comparison.general.prefix_tokens,
            comparison.lengths.general.usual,
        ),
    }
    if len(plan.rates) > 1:
        is_parallel = config.slurm and config.cluster.separate_jobs
        turns = 1 if is_parallel else math.ceil(len(plan.rates) / plan.trials_at_once)
        seconds["trials"] = turns * (machine.run_start_s + plan.trial_steps * plan.trial_fit.step_s)
        seconds["validate trials"] = comparison.measure_s(len(plan.rates), "validation")
    exports = 3 if config.method == "camopd" else 1
    for number, steps in enumerate(plan.round_steps, 1):
        seconds[f"train {number}"] = machine.run_start_s + steps * plan.fit.step_s
        seconds[f"validate {number}"] = comparison.measure_s(exports, "validation")
    if config.method != "camopd":  # Blends may not be needed, but the budget must allow for them.
        seconds["blend"] = average_s * math.ceil(len(BLEND_SHARES) / machine.workers)
        seconds["validate blends"] = comparison.measure_s(len(BLEND_SHARES), "validation")
    seconds["test"] = (
        comparison.measure_s(4, "test") + comparison.benchmarks_s(4) + comparison.probes_s
    )
    return seconds
