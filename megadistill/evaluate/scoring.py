"""Scoring shards: score one system's answers to a benchmark with rules or judge models."""

import asyncio
import hashlib
import json
import logging
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from megadistill.config.fields import added_setting
from megadistill.config.matching import MatchConfig
from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.evaluate.benchmarks import get_benchmark
from megadistill.evaluate.benchmarks.matching import with_metric
from megadistill.evaluate.generating import CALLS, ItemsArguments
from megadistill.evaluate.protocol import SHORTENED, Benchmark, Item, Judged, Response, Score, Tools
from megadistill.evaluate.sandbox import Mode
from megadistill.evaluate.shortening import shorten, truncation_fractions
from megadistill.inference.blocks import KEY, Blocks, Row, RowNamer, read_blocks
from megadistill.inference.chat import (
    CONTEXT_EXCEEDED,
    EMPTY_REPLY,
    ChatError,
    ChatModel,
    ContextError,
    Usage,
    run_each,
)
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.requests import ChatRequest
from megadistill.inference.serving import open_models
from megadistill.launch.workflow.shards import FAILED, Runtime, Upstream, shard_function

log = logging.getLogger(__name__)

COLUMNS = {
    "item": "string",
    "sample": "int64",
    "group": "string",
    "hole": "string",
    "value": "float64",
    "weight": "float64",
    "extracted": "string",
    "details": "string",
    "replies": "string",
    "messages": "string",
    "written": "string",
    "num_tokens": "int64",
    "finish_reason": "string",
    CALLS: "string",
}
"""Schema of a scored transcript. `details`, `tool_calls` and the judge's `replies` are JSON.

`hole` is the reason for a missing score: the `finish_reason` of a missing answer, or the problem
with the verdict.
"""
ANSWERED = ("stop", "length")
UNREADABLE = "verdict_unreadable"
TOO_LONG = f"judge_{CONTEXT_EXCEEDED}"
SCORES = "scores.parquet"
"""File with all rows of a finished shard."""


class ScoreArguments(ItemsArguments):
    """Arguments of a scoring shard: one system's answers to a benchmark, and the judges."""

    answers: Upstream
    judges: tuple[ModelArgument, ...]
    checkout: Runtime[Path]
    tools: str | None
    """Hash of the benchmark's official scoring code in `checkout`."""
    sandbox: Runtime[Mode]
    metric: MatchConfig | None = added_setting(None)
    """The rule and its options, for a benchmark that matches answers with references."""


@shard_function("evaluate.scoring:score")
def score(directory: Path, arguments: ScoreArguments) -> None:
    """Score the answers not yet in `directory` and merge them into one file."""
    if (directory / SCORES).exists() and not (directory / FAILED).exists():
        return
    # An existing file has missing scores to retry. Its rows are also stored in the blocks.
    (directory / SCORES).unlink(missing_ok=True)
    metric = arguments.metric
    benchmark = get_benchmark(arguments.kind) if metric is None else with_metric(metric)
    items = {item.id: item for item in arguments.read()}
    answers = read_blocks(arguments.answers.outputs)
    key_of = RowNamer(arguments)
    labels = [{KEY: key_of(items[row["item"]].key_fields(), _key_fields(row))} for row in answers]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    # The model may have caused an empty reply, which must not raise the mean by leaving it.
    scored = ANSWERED if benchmark.multi_turn else (*ANSWERED, EMPTY_REPLY)
    for position in blocks.missing():
        answer = answers[position]
        if (reason := answer["finish_reason"]) not in scored:
            missing = Score(value=0.0, weight=0.0, hole=reason)
            row = to_row(items[answer["item"]], answer, missing)
            blocks.add(position, row, failed=answer[KEY] is None)
    if arguments.judges and benchmark.judged is not None:
        by_judges(benchmark, benchmark.judged, arguments, items, answers, blocks)
    else:
        tools = Tools(checkout=arguments.checkout, sandbox=arguments.sandbox)
        by_rules(benchmark, tools, items, answers, blocks)
    blocks.join(SCORES)


def _key_fields(answer: Row) -> Row:
    """Omit absent tool calls, since the keys of stored answers do not have them."""
    return {name: value for name, value in answer.items() if name != CALLS or value is not None}


def by_judges(
    benchmark: Benchmark,
    judged: Judged,
    arguments: ScoreArguments,
    items: Mapping[str, Item],
    answers: Sequence[Row],
    blocks: Blocks,
) -> None:
    """Score the remaining answers with judge models."""
    if not blocks.missing():
        return
    models = {model.name: model.config for model in arguments.judges}
    with open_models(models, gpu=arguments.gpu, logs=blocks.directory) as chats, blocks:
        judges = [Judge(judged, model, arguments.judge_thinking_limit) for model in chats.values()]

        async def judge(position: int) -> None:
            """Score one answer with all judges."""
            answer = answers[position]
            item = items[answer["item"]]
            text = visible(benchmark, answer["written"])
            per_judge = await asyncio.gather(*(voter.replies(item, text) for voter in judges))
            scores = [judged_score(judged, item, text, replies) for replies in per_judge]
            replies = [reply for judge_replies in per_judge for reply in judge_replies]
            verdict = majority(scores)
            if any(reply.shortened for reply in replies):
                verdict = replace(verdict, details={**verdict.details, SHORTENED: 1.0})
            row = to_row(item, answer, verdict, [reply.text for reply in replies])
            has_failed = any(reply.failure for reply in replies)
            blocks.add(position, row, failed=has_failed or row["hole"] == EMPTY_REPLY)

        run_each(judge, blocks.missing(), chats.values())
    for name, voter in zip(models, judges, strict=True):
        log.info("scoring: %s: %s", name, voter.usage)


def by_rules(
    benchmark: Benchmark,
    tools: Tools,
    items: Mapping[str, Item],
    answers: Sequence[Row],
    blocks: Blocks,
) -> None:
    """Score the remaining answers without a judge, running at most one program per CPU core."""
    positions = blocks.missing()

    def row_at(position: int) -> Row:
        answer = answers[position]
        item = items[answer["item"]]
        return to_row(item, answer, rule_score(benchmark, item, answer, tools))

    with blocks, ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        if benchmark.run is None:  # math-verify needs the main thread, for its timeouts' signals.
            rows = ((position, row_at(position)) for position in positions)
        else:
            futures = {pool.submit(row_at, position): position for position in positions}
            rows = ((futures[future], future.result()) for future in as_completed(futures))
        try:
            for position, row in rows:
                blocks.add(position, row, failed=row["hole"] is not None)
        finally:
            pool.shutdown(cancel_futures=True)


def rule_score(benchmark: Benchmark, item: Item, answer: Row, tools: Tools) -> Score:
    """Score one stored answer without a judge."""
    text = visible(benchmark, answer["written"])
    if benchmark.run is not None:
        return benchmark.run(item, text, tools)
    if benchmark.score_calls is not None:
        calls = [ToolCall(**call) for call in json.loads(answer[CALLS] or "[]")]
        return benchmark.score_calls(item, text, calls)
    if benchmark.score_response is not None:
        response = response_of(answer["written"], answer["finish_reason"])
        return benchmark.score_response(item, response)
    assert benchmark.score is not None
    return benchmark.score(item, text)


@dataclass(frozen=True, slots=True)
class Reply:
    """A judge's reply to one request."""

    text: str
    failure: str | None = None
    """Why the reply is not a valid verdict."""
    shortened: bool = False
    """Whether the judge saw only part of the answer."""


def judged_score(judged: Judged, item: Item, text: str, replies: Sequence[Reply]) -> Score:
    """Score an answer from one judge's replies. The score is missing if any request failed."""
    result = judged.score_replies(item, text, [reply.text for reply in replies])
    failures = [reply.failure for reply in replies if reply.failure]
    if lost := [failure for failure in failures if failure != UNREADABLE]:
        return replace(result, hole=lost[0], weight=0.0)  # The judge has given no verdict at all.
    return replace(result, hole=failures[0]) if failures else result


def majority(scores: Sequence[Score]) -> Score:
    """Combine the judges' scores by majority vote, or return the score of a single judge.

    A missing verdict counts as "incorrect". If the missing verdicts could have changed the
    majority, the combined score is marked as missing, and has the least of their weights.
    """
    if len(scores) == 1:
        return scores[0]
    details: Counter[str] = Counter()
    for score in scores:
        details.update(score.details)
    share = sum(score.value for score in scores) / len(scores)
    holes = [score.hole for score in scores if score.hole]
    could_flip = share <= 0.5 < share + len(holes) / len(scores)
    return Score(
        value=float(share > 0.5),
        hole=holes[0] if could_flip else None,
        weight=min(score.weight for score in scores) if could_flip else 1.0,
        extracted=scores[0].extracted,
        details={**details, "share_of_judges": share, "unanimous": float(share in (0.0, 1.0))},
    )


class Judge:
    """A judge model that caches its replies, so that identical requests are sent only once."""

    def __init__(self, judged: Judged, model: ChatModel, thinking_max_tokens: int) -> None:
        self.usage = Usage()
        self._judged = judged
        self._judge = model
        self._thinking_max_tokens = thinking_max_tokens
        self._replies: dict[str, asyncio.Future[Reply]] = {}

    async def replies(self, item: Item, text: str) -> Sequence[Reply]:
        """Send all judge requests for an answer, shortening it until they fit the context."""
        for share in truncation_fractions(len(text)):
            requests = self._requests(item, text, share)
            replies = await asyncio.gather(*(self._reply(request) for request in requests))
            if all(reply.failure != TOO_LONG for reply in replies):
                break
        else:
            log.warning(
                "scoring: item %r does not fit the context of models.%s even with a shortened "
                "answer. Raise its max_model_len or use another judge.",
                item.id,
                self._judge.name,
            )
        return [replace(reply, shortened=share < 1) for reply in replies]

    def _requests(self, item: Item, text: str, share: float) -> Sequence[ChatRequest]:
        if share == 1:
            return self._judged.requests(item, text)
        if self._judged.shortened_requests is not None:
            return self._judged.shortened_requests(item, text, share)
        return self._judged.requests(item, shorten(text, share))

    async def _reply(self, request: ChatRequest) -> Reply:
        key = hashlib.sha256(json.dumps(asdict(request)).encode()).hexdigest()
        if key not in self._replies:
            self._replies[key] = asyncio.ensure_future(self._ask(request))
        return await self._replies[key]

    async def _ask(self, request: ChatRequest) -> Reply:
        """Ask the judge, retrying once if the reply cannot be parsed.

        If the request fails, the reply's text is empty.
        """
        request = replace(request, thinking_max_tokens=self._thinking_max_tokens)
        tries = [replace(request, seed=number) for number in range(2)]
        try:
            text = await self._judge.ask_until_parsed(tries, self._judged.parse, self.usage)
        except ContextError:
            return Reply("", TOO_LONG)
        except ChatError as error:
            log.warning("scoring: %s", error)
            return Reply("", f"judge_{error}")
        return Reply(text, UNREADABLE if self._judged.parse(text) is None else None)


def visible(benchmark: Benchmark, written: str) -> str:
    """Return the part of an answer that is scored."""
    return split_thought(written).answer if benchmark.strip_thinking else written


def response_of(written: str, finish_reason: str) -> Response:
    """Split a stored answer into the parts that `Benchmark.score_response` receives."""
    split = split_thought(written)
    return Response(
        answer=split.answer, thought=split.thought, is_truncated=finish_reason == "length"
    )


def to_row(item: Item, answer: Row, found: Score, replies: Sequence[str] = ()) -> Row:
    """Build the row of a scored transcript."""
    return {
        **answer,
        "messages": json.dumps(item.messages, ensure_ascii=False),
        "group": item.group,
        "hole": EMPTY_REPLY if answer["finish_reason"] == EMPTY_REPLY else found.hole,
        "value": found.value,
        "weight": found.weight,
        "extracted": found.extracted,
        "details": json.dumps(dict(found.details)),
        "replies": json.dumps(list(replies), ensure_ascii=False) if replies else None,
    }
