"""The stages in which a diagnosis runs the conversation checks on the user's domain."""

import datetime
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.config.diagnose import DiagnosisConfig
from megadistill.config.fields import added_setting
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.config.intent import DEFAULT_INTENT, Intent
from megadistill.config.matching import MatchConfig
from megadistill.evaluate.matching import choose_metric, metric_title
from megadistill.evaluate.metric_check import blind_spot
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.staging import ShardMaker
from megadistill.launch.workflow.shards import (
    KnownFile,
    Runtime,
    Shard,
    ShardArguments,
    Upstream,
    shard_function,
)
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.recipes.checks.conversations import rules, sizes
from megadistill.recipes.checks.conversations.items import reference_of
from megadistill.recipes.checks.conversations.results import ConversationScores
from megadistill.recipes.checks.conversations.sizes import CheckSizes
from megadistill.recipes.checks.mixed_use.sizes import MixedSizes
from megadistill.recipes.checks.runner import run_checks
from megadistill.recipes.checks.suite import CheckPlan, Suite
from megadistill.recipes.diagnose.models import max_positions, weights_hash
from megadistill.recipes.diagnose.suite import CUSTOM_MAX_TOKENS, ITEMS, THOUGHT_TOKENS

ROWS_FILE = "domain_rows.json"
SCORES_FILE = "conversations.json"
DOMAIN_ROWS = {False: 48, True: 512}
MIXED_ROWS = {False: 16, True: 128}
PROSE_TOKENS = {False: 96, True: 2048}
"""The defaults, by whether the models run on GPUs. Token F1 needs only an answer's start."""
_ROWS = TypeAdapter(list[Item])
_SCORES = TypeAdapter(ConversationScores)


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainRows:
    """The held-out rows of the user's domain."""

    rows: Sequence[Item]
    has_answers: bool
    metric: MatchConfig | None
    longest_prompt: int
    long_answer: int
    """The 95th percentile of the references' lengths. All lengths are in tokens."""


class ConversationArguments(ShardArguments):
    """Arguments of the shards that run one model on the domain's rows."""

    model: Runtime[ServedConfig]
    weights: str
    precision: str
    context: int
    rows: KnownFile
    references: Upstream | None = added_setting(None)
    """The shard that gives the rows their references, if they have none."""
    metric: MatchConfig | None
    sizes: CheckSizes
    mixed: MixedSizes | None = None
    intent: Intent = added_setting(DEFAULT_INTENT)
    rules: int
    enable_thinking: bool | None
    date: datetime.date | None
    gpu: Runtime[bool]


def context_for(config: DiagnosisConfig, domain: DomainRows) -> int:
    """Return the context length that the checks need."""
    return _sizes(config, domain).context(domain.longest_prompt)


def add_conversations(
    work: StagedWork, config: DiagnosisConfig, domain: DomainRows, engine: EngineConfig
) -> Callable[[], dict[str, ConversationScores]]:
    """Add the stages that check both models, and return a reader of "base" and "model"."""
    chosen = _sizes(config, domain)
    mixed = _mixed_sizes(config, domain, chosen)
    context = context_for(config, domain)
    file = config.root / ROWS_FILE
    write_atomic(file, _ROWS.dump_json(list(domain.rows)).decode())

    def shard(name: str, function: Callable[..., None], references: Upstream | None) -> Shard[Any]:
        path = getattr(config, name)
        model = ServedConfig(path=path, max_model_len=context, engine=engine)
        arguments = ConversationArguments(
            model=model,
            weights=weights_hash(path),
            precision=model.precision,
            context=min(context, max_positions(path)),
            rows=KnownFile.of(file),
            references=references,
            metric=domain.metric,
            sizes=chosen,
            mixed=replace(mixed, with_reference=name == "base") if mixed.rows else None,
            intent=config.intent,
            rules=rules.VERSION,
            enable_thinking=config.enable_thinking,
            date=config.date,
            gpu=config.on_gpu,
        )
        make = ShardMaker(gpu=config.on_gpu, threads=engine.threads)
        return make(f"ask {name}", function, arguments, engine.tp)

    references = None
    if not domain.has_answers:
        writer = [shard("model", write_references, None)]
        references = work.stage("references", writer).upstream(writer)
    names = ("base", "model")
    shards = [shard(name, check_model, references) for name in names]
    stage = work.stage("conversations", shards, needs=["references"] * bool(references))
    return lambda: {
        name: _SCORES.validate_json((path / SCORES_FILE).read_bytes())
        for name, path in zip(names, stage.outputs, strict=True)
    }


@shard_function("diagnosis.conversing:write_references")
def write_references(directory: Path, arguments: ConversationArguments) -> None:
    """Give the rows the model's greedy answers as their references."""
    limits = arguments.sizes
    rows = _ROWS.validate_json(arguments.rows.path.read_bytes())[: limits.domain_rows]
    with _started(arguments) as model:
        questions = [(row, limits.answer_tokens) for row in rows]
        replies = model.replies(questions, limits.thinking_tokens)
    rows = [replace(row, reference=one.text) for row, one in zip(rows, replies, strict=True)]
    write_atomic(directory / ROWS_FILE, _ROWS.dump_json(rows).decode())


@shard_function("diagnosis.conversing:check_model")
def check_model(directory: Path, arguments: ConversationArguments) -> None:
    """Write one model's `ConversationScores`."""
    references = arguments.references
    file = references.outputs[0] / ROWS_FILE if references else arguments.rows.path
    rows = _ROWS.validate_json(file.read_bytes())
    metric = arguments.metric or choose_metric(
        [row.reference for row in rows], [row.text for row in rows]
    )
    plan = CheckPlan(
        split="test", sizes=arguments.sizes, mixed=arguments.mixed, intent=arguments.intent
    )
    with _started(arguments) as model:
        scores = run_checks(model, Suite(plan=plan, rows=rows, metric=metric)).conversations
    note = f"Domain metric: {metric_title(metric)}."
    if spot := blind_spot(metric, [(reference_of(row), row.text) for row in rows]):
        note += f" It may not see the skill: {spot}."
    scores = replace(scores, notes=(note, *scores.notes))
    write_atomic(directory / SCORES_FILE, _SCORES.dump_json(scores).decode())


@contextmanager
def _started(arguments: ConversationArguments) -> Iterator[Respondent]:
    model = arguments.model
    if weights_hash(model.path) != arguments.weights:
        raise ValueError(f"{model.path}: changed after the work was planned.")
    settings = EngineSettings.of(model, gpu=arguments.gpu, max_model_len=arguments.context)
    with OfflineModel(settings.with_prefix_cache()) as offline:
        yield Respondent.of(offline, arguments.enable_thinking, arguments.date)


def _mixed_sizes(config: DiagnosisConfig, domain: DomainRows, checks: CheckSizes) -> MixedSizes:
    default = min(MIXED_ROWS[config.on_gpu], checks.domain_rows)
    return MixedSizes(
        rows=default if config.mixed_rows is None else min(config.mixed_rows, len(domain.rows)),
        answer_tokens=checks.answer_tokens,
        thinking_tokens=checks.thinking_tokens,
    )


def _sizes(config: DiagnosisConfig, domain: DomainRows) -> CheckSizes:
    gpu = config.on_gpu
    answer_tokens = CUSTOM_MAX_TOKENS[gpu]
    if domain.has_answers:
        answer_tokens = round(1.5 * domain.long_answer) + 8
    if domain.metric is not None and domain.metric.kind == "token_f1":
        answer_tokens = min(answer_tokens, PROSE_TOKENS[gpu])
    return CheckSizes(
        domain_rows=min(config.domain_rows or DOMAIN_ROWS[gpu], len(domain.rows)),
        items=min(config.items or ITEMS[gpu], sizes.MAX_ITEMS),
        answer_tokens=config.max_tokens or answer_tokens,
        thinking_tokens=config.thought_tokens or THOUGHT_TOKENS[gpu],
    )
