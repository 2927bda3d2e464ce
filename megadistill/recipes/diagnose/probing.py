"""The shard in which one model answers all probes as one batch, and its answers are scored."""

import datetime
import logging
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.common.utils.hashing import content_hash
from megadistill.config.evaluate import BenchmarkKind
from megadistill.config.inference import ServedConfig
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.template import SYSTEM, TOOLS, template_of
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate import generating
from megadistill.evaluate.benchmarks import get_benchmark, read_items
from megadistill.evaluate.local_models import prompt_ids
from megadistill.evaluate.protocol import Benchmark, Item, ItemOptions, Tools
from megadistill.evaluate.respondent import Question, Respondent
from megadistill.evaluate.scoring import rule_score
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import KEY, PROGRESS_S, Blocks, Row, read_blocks
from megadistill.inference.call_format import CallParser, call_parser, shows_tools
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.staging import FORMAT
from megadistill.launch.workflow.shards import Runtime, ShardArguments, shard_function
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.diagnose.examples import prompt_text
from megadistill.recipes.diagnose.models import weights_hash
from megadistill.recipes.diagnose.results import ProbeScores, ScoredAnswer, write_scores

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

BLOCK = 32
"""Number of answers that are saved together."""
MIN_ANSWER_TOKENS = 32
"""A prompt is too long if it leaves fewer tokens of the context."""


class Probe(ShardArguments):
    """One probe, with everything that its scores depend on except the model."""

    name: str
    title: str
    description: str = ""
    floor: float
    kind: BenchmarkKind
    path: Runtime[str | None] = None
    """The data file of a benchmark that does not generate its items."""
    options: ItemOptions
    limit: int
    sampling: SamplingParams
    rules: str
    """The version or the hash of the scoring code."""
    content: str = ""
    """The result of `items_hash` when the work was planned."""

    def read(self) -> list[Item]:
        """Generate or read the items."""
        generate = get_benchmark(self.kind).generate
        items = generate(self.options) if generate else read_items(self.kind, str(self.path))
        return list(islice(items, self.limit))


class ProbeArguments(ShardArguments):
    """Arguments of the shard that probes one model."""

    model: Runtime[ServedConfig]
    weights: str
    """The result of `weights_hash` when the work was planned."""
    precision: str
    context: int
    probes: tuple[Probe, ...]
    thought_tokens: int
    enable_thinking: bool | None
    date: datetime.date | None
    gpu: Runtime[bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Question:
    """An item as one model sees it."""

    probe: Probe
    item: Item
    token_ids: Sequence[int] = ()
    parse: CallParser | None = None
    obstacle: str | None = None
    """Why it cannot be put to the model."""

    @property
    def seed(self) -> int:
        return seed_for(self.probe.options.seed, 0, self.item.id)

    def max_length(self, arguments: ProbeArguments) -> int:
        """Return the greatest number of tokens in the prompt and the answer together."""
        answer_tokens = max(self.probe.sampling.max_tokens, arguments.thought_tokens)
        return min(len(self.token_ids) + answer_tokens, arguments.context)

    def label(self, arguments: ProbeArguments) -> Row:
        """Return the columns that identify its answer. The key does not depend on other items."""
        model = [FORMAT, arguments.weights, arguments.precision, self.parse is None]
        request = [self.token_ids, asdict(self.probe.sampling), self.seed]
        key = content_hash([model, request, self.max_length(arguments)])
        return {"item": self.item.id, "sample": 0, KEY: key}


def items_hash(items: Sequence[Item]) -> str:
    """Hash a probe's items."""
    return content_hash([item.key_fields() for item in items])


@shard_function("diagnosis.probing:probe_model")
def probe_model(directory: Path, arguments: ProbeArguments) -> None:
    """Generate the answers that are not in `directory` yet, and score all."""
    if weights_hash(arguments.model.path) != arguments.weights:
        raise ValueError(f"{arguments.model.path}: changed after the work was planned.")
    tokenizer = load_tokenizer(arguments.model.path)
    questions = {one.name: list(_questions(one, tokenizer, arguments)) for one in arguments.probes}
    obstacles = {name: _main_obstacle(group) for name, group in questions.items()}
    asked = [
        question
        for name, group in questions.items()
        for question in group
        if not (obstacles[name] or question.obstacle)
    ]
    # The answers that may take longest start first, so that the batch stays full until its end.
    asked.sort(key=lambda question: -question.probe.sampling.max_tokens)
    labels = [question.label(arguments) for question in asked]
    with Blocks(directory, generating.COLUMNS, labels, size=BLOCK) as blocks:
        if blocks.missing():
            _answer(asked, blocks, tokenizer, arguments)
    pairs = zip(asked, read_blocks([directory]), strict=True)
    rows = {(question.probe.name, question.item.id): row for question, row in pairs}
    scores = {}
    for probe in arguments.probes:
        benchmark = get_benchmark(probe.kind)
        group = [] if obstacles[probe.name] else questions[probe.name]
        scores[probe.name] = ProbeScores(
            title=probe.title,
            description=probe.description,
            floor=probe.floor,
            answers=tuple(_scored(benchmark, q, rows.get((probe.name, q.item.id))) for q in group),
            obstacle=obstacles[probe.name],
        )
    write_scores(directory, scores)


def _questions(
    probe: Probe, tokenizer: PreTrainedTokenizerBase, arguments: ProbeArguments
) -> Iterator[_Question]:
    items = probe.read()
    if items_hash(items) != probe.content:
        raise ValueError(
            f"probe {probe.name}: its items changed after the work was planned. Generated items "
            "must depend only on the options."
        )
    parse = None
    problem = None
    if get_benchmark(probe.kind).score_calls is not None:
        try:
            parse = call_parser(tokenizer)
        except ValueError as error:
            problem = str(error)
    for item in items:
        token_ids = []
        obstacle = _ignored_part(item, tokenizer) or problem
        try:
            token_ids = prompt_ids(item, tokenizer, arguments.enable_thinking, arguments.date)
        except UnreadableTextError as error:
            obstacle = obstacle or f"the prompt cannot be tokenized ({error})"
        if len(token_ids) + MIN_ANSWER_TOKENS > arguments.context:
            obstacle = obstacle or f"its context of {arguments.context:,} tokens is too short"
        yield _Question(probe=probe, item=item, token_ids=token_ids, parse=parse, obstacle=obstacle)


def _ignored_part(item: Item, tokenizer: PreTrainedTokenizerBase) -> str | None:
    if item.tools and not shows_tools(tokenizer):
        return f"its chat template does not support {TOOLS}"
    if item.messages[0]["role"] == "system" and SYSTEM in template_of(tokenizer).ignored:
        return f"its chat template does not support {SYSTEM}"
    return None


def _main_obstacle(questions: Sequence[_Question]) -> str | None:
    """Return the commonest obstacle if most items have one. Otherwise, those items just fail."""
    counts = Counter(question.obstacle for question in questions if question.obstacle)
    return counts.most_common(1)[0][0] if 2 * counts.total() > len(questions) else None


def _answer(
    questions: Sequence[_Question],
    blocks: Blocks,
    tokenizer: PreTrainedTokenizerBase,
    arguments: ProbeArguments,
) -> None:
    """Start the model's engine, and add the missing answers to `blocks`."""
    missing = blocks.missing()
    num_saved = len(questions) - len(missing)
    context = max(question.max_length(arguments) for question in questions)
    settings = EngineSettings.of(arguments.model, gpu=arguments.gpu, max_model_len=context)
    unanswered = [questions[position] for position in missing]
    with OfflineModel(settings.with_prefix_cache(), tokenizer) as offline:
        log.info("the engine has started, and has %d prompts to answer", len(missing))
        model = Respondent.of(offline, arguments.enable_thinking, arguments.date)
        responses = model.stream(
            (Question(one.item, one.probe.sampling, one.seed) for one in unanswered),
            arguments.thought_tokens,
        )
        reported = time.monotonic()
        for done, (prompt, response) in enumerate(responses, start=num_saved + 1):
            question = unanswered[response.key]
            row = generating.response_row(
                question.item, prompt, response, tokenizer, question.parse
            )
            blocks.add(missing[response.key], row)
            if time.monotonic() - reported >= PROGRESS_S:
                reported = time.monotonic()
                log.info("%d of %d answers done", done, len(questions))


def _scored(benchmark: Benchmark, question: _Question, row: Row | None) -> ScoredAnswer:
    item = question.item
    answer = ScoredAnswer(item=item.id, group=item.group, prompt=prompt_text(item))
    if row is None:
        return replace(answer, remark=f"not asked, because {question.obstacle}")
    score = rule_score(benchmark, item, row, Tools(checkout=Path(), sandbox="bubblewrap"))
    if score.hole is not None:
        raise ValueError(f"probe {question.probe.name}: item {item.id} has no score: {score.hole}")
    is_truncated = row["finish_reason"] == "length"
    return replace(
        answer,
        text=row["written"],
        value=float(score.value),
        remark=score.extracted or "",
        is_truncated=is_truncated,
        is_cut_in_thought=is_truncated and split_thought(row["written"]).is_unfinished,
    )
