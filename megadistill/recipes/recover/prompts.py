"""Reads a recovery's domain rows. The specialist writes any missing prompts or references."""

import logging
import math
from collections.abc import Generator
from dataclasses import replace
from pathlib import Path
from typing import Any

from megadistill.config import load
from megadistill.config.data import FileSource
from megadistill.config.domain import DomainConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.config.prompts import PromptsConfig
from megadistill.evaluate.matching import choose_metric
from megadistill.inference.model_argument import ModelArgument
from megadistill.launch.workflow.shards import KnownFile
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.magpie import prompt_stages
from megadistill.recipes.pipeline.choosing.comparison import sample_shard
from megadistill.recipes.pipeline.hardware.machine import MERGE_S, Machine
from megadistill.recipes.pipeline.hardware.sites import has_moved_since
from megadistill.recipes.pipeline.inputs.domain import (
    FEW_ROWS,
    MIN_ROWS,
    WANTED_ROWS,
    Domain,
    prepare_domain,
)
from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts
from megadistill.recipes.pipeline.inputs.general_prompts import general_rows
from megadistill.recipes.pipeline.mixture.scoping import check_scope
from megadistill.recipes.pipeline.phases.abilities import reasoning_prompts
from megadistill.recipes.pipeline.scores.metric_checks import warn_if_blind
from megadistill.recipes.pipeline.setup.context import assumed_context
from megadistill.recipes.pipeline.sizing.budget import unplanned_s
from megadistill.recipes.pipeline.stages.lengths import sample_lengths, stored_lengths
from megadistill.recipes.pipeline.stages.measuring import Prompts, read_responses
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Phase
from megadistill.trainer.planning.lengths import Lengths

log = logging.getLogger(__name__)

LENGTH_SAMPLE_ROWS = 32
"""The number of the specialist's answers from which the metric and the lengths are chosen."""
CANDIDATES_PER_PROMPT = 1.6
"""The number of prompts that are sampled for each one that is kept."""
PREFIX_TOKENS = 32
"""The assumed length of the chat template's text before a prompt."""
RANKED_TOKENS = 16
"""The start of an answer on which the models are compared, to rank a sampled prompt."""
NO_DOMAIN = (
    "No domain prompts were given, so they are sampled from the specialist. Fine-tuning teaches "
    "answers rather than prompts, and these may have little to do with the real domain. Almost "
    "nothing is known about how well the skill is kept. Pass --domain, or test it yourself."
)
NO_ANSWERS = (
    "The domain rows have no answers, so the domain score measures agreement with answers that the "
    "specialist sampled, whether or not they are right. The specialist's own score is below 100% "
    "because its greedy answers differ from its samples."
)
MAYBE_SEEN = (
    "If the specialist was trained on the held-out domain rows, its score on them is too high, and "
    "the other models seem to lose more than they do. Pass --domain-test to validate and test on "
    "unseen rows."
)


def split_rows(config: RecoverConfig, workspace: Workspace, settings: DomainConfig) -> Domain:
    """Split the domain rows, unless that has been done."""
    return workspace.decided("domain", Domain, lambda: _split_rows(config, workspace, settings))


def _split_rows(config: RecoverConfig, workspace: Workspace, settings: DomainConfig) -> Domain:
    domain = prepare_domain(
        settings,
        load_tokenizer(config.specialist),
        workspace.data,
        enable_thinking=config.enable_thinking,
        expects_answers=config.domain is not None,
        # A fit needs few training rows, so more are better spent on resolving the limit.
        wanted_rows=FEW_ROWS if config.fits_first else WANTED_ROWS,
    )
    if settings.test and not domain.is_validated_on_test:
        raise ValueError(
            f"--domain-test: has fewer than {2 * MIN_ROWS} usable prompts, too few to validate and "
            "test on. Add rows, or leave it out if the specialist has not seen all of --domain."
        )
    return domain


def domain_rows(
    config: RecoverConfig, workspace: Workspace, machine: Machine
) -> Generator[Phase, None, Domain]:
    """Sample any missing prompts, split the rows, and measure the lengths of the answers."""
    later_s = unplanned_s(config)
    settings = config.domain
    caveats = []
    if settings is None:
        log.warning("%s", NO_DOMAIN)
        count = machine.defaults.sampled_domain_prompts
        if config.minutes is not None and not machine.on_gpu:
            count = min(max(round(6 * config.minutes), count // 2), 4 * count)
        sampling = _prompts_config(config, workspace, machine, count)
        title = "Sampling domain prompts from the specialist"
        yield Phase(title, prompt_stages(sampling), _sampling_s(machine, count), later_s)
        source = FileSource(path=str(_prompts_file(sampling)), system_prompt=config.system_prompt)
        settings = DomainConfig(source=source)
        caveats.append(NO_DOMAIN)
    domain = split_rows(config, workspace, settings)
    if config.domain and settings.test is None and domain.knowledge is None:
        caveats.append(MAYBE_SEEN)
    warn_if_blind(domain)
    general = general_rows(workspace)
    check_scope(assumed_context(workspace, machine, general, domain))
    reasoning = reasoning_prompts(config, workspace, machine)
    yield from sample_lengths(workspace, machine, domain, general, later_s, reasoning)
    if not domain.has_answers:
        domain = yield from _with_sampled_answers(config, workspace, machine, domain, later_s)
        caveats = [text for text in caveats if text != MAYBE_SEEN] + [NO_ANSWERS]
    return replace(domain, caveats=(*caveats, *domain.caveats))


def _sampling_s(machine: Machine, prompts: int) -> float:
    """Estimate the time to sample and rank enough candidates to keep `prompts` of them."""
    count = math.ceil(CANDIDATES_PER_PROMPT * prompts / machine.workers)
    limit = machine.defaults.sampled_prompt_tokens
    prompt = Lengths(prompt=PREFIX_TOKENS, response=0.4 * limit, longest=limit)
    answer = Lengths(
        prompt=PREFIX_TOKENS + prompt.response, response=RANKED_TOKENS, longest=RANKED_TOKENS
    )
    writing_s = machine.generation_s(count, prompt) + machine.generation_s(count, answer)
    ranking_s = machine.reading_s(count, answer.prompt + answer.response)
    return machine.shards_s(1, writing_s) + machine.shards_s(1, ranking_s) + MERGE_S


def _prompts_file(config: PromptsConfig) -> Path:
    """Return the file that prompt sampling writes."""
    return config.root / "prompts.jsonl"


def _prompts_config(
    config: RecoverConfig, workspace: Workspace, machine: Machine, count: int
) -> PromptsConfig:
    """Configure the specialist to write prompts, which are ranked against the base model."""
    name = "domain_prompts"
    max_tokens = min(machine.defaults.sampled_prompt_tokens, machine.max_context // 2)
    served = [machine.served(path, max_tokens + 512) for path in (config.specialist, config.base)]
    model, against = (one.model_dump(mode="json", exclude_defaults=True) for one in served)
    tree = {
        "name": name,
        "runs_dir": str(workspace.runs),
        "device": "cuda" if machine.on_gpu else "cpu",
        "model": model,
        "against": against,
        "count": count,
        "candidates": math.ceil(CANDIDATES_PER_PROMPT * count),
        "max_tokens": max_tokens,
        "shards": {"count": machine.workers, "concurrency": machine.workers},
        "prefer": "likelihood",
    }
    if config.date is not None:
        tree["date"] = config.date.isoformat()
    comment = (
        f"Prompts that a model writes. To sample others: megadistill data generate {name}.yaml"
    )
    stored = workspace.editable(PromptsConfig, name, tree, comment)
    placement: dict[str, Any] = {"cluster": config.cluster if config.slurm else None}
    if has_moved_since(workspace, name):
        # The device is in the shards' keys, so finished prompts keep the one that wrote them.
        is_finished = _prompts_file(stored).exists()
        last = stored.root / "config.yaml"
        placement["device"] = load(PromptsConfig, last).device if is_finished else tree["device"]
        if placement["device"] != tree["device"]:
            placement["cluster"] = None
        for key, one in stored.models.items():
            placement[key] = one.model_copy(update={"engine": served[0].engine})
    return stored.model_copy(update=placement)


def _with_sampled_answers(
    config: RecoverConfig,
    workspace: Workspace,
    machine: Machine,
    domain: Domain,
    later_s: float | None,
) -> Generator[Phase, None, Domain]:
    """Take the metric and the answer lengths from a few of the specialist's answers."""
    thoughts = stored_lengths(workspace).domain
    limit = config.answer_tokens or machine.defaults.reference_tokens
    limit = min(limit, machine.max_context // 2)
    limit = max(
        limit, min(thoughts.limit + limit, machine.max_context - domain.prompt_tokens.p95 - 1)
    )
    prompts = Prompts(
        file=KnownFile.of(domain.validation.path), count=LENGTH_SAMPLE_ROWS, max_tokens=limit
    )
    served = machine.served(config.specialist, domain.prompt_tokens.p95 + limit + 1)
    shard = sample_shard(machine, ModelArgument.of("specialist", served), {"probe": prompts})
    stage = workspace.stage("probe", [shard], concurrency=1)
    lengths = Lengths(prompt=domain.prompt_tokens.mean, response=limit / 2, longest=limit)
    seconds = machine.shards_s(1, machine.generation_s(LENGTH_SAMPLE_ROWS, lengths))
    stored = workspace.decision("sampled-domain", Domain)  # Other hardware has another limit.
    yield Phase("Looking at the specialist's answers", [] if stored else [stage], seconds, later_s)
    if stored is not None:
        return stored
    sampled = read_responses(stage.upstream([shard]))["probe"]
    answers = [one for one in sampled if not one.is_thinking] or sampled
    questions = [item.text for item in prompts.items()]
    domain = replace(
        domain,
        metric=domain.metric or choose_metric([one.text for one in sampled], questions),
        answer_tokens=TokenCounts.of([one.answer_tokens for one in answers], []),
    )
    workspace.store("sampled-domain", domain)
    return domain
