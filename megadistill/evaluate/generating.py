"""Generation shards: one system answers part of a benchmark, with local vLLM or an endpoint."""

import datetime
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.config.evaluate import BenchmarkKind
from megadistill.config.fields import added_setting
from megadistill.config.inference import ServedConfig
from megadistill.data.images.processing import served_image_limit
from megadistill.data.images.store import images_in
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.thoughts import (
    OPENING_TOKENS,
    THOUGHT,
    THOUGHT_END,
    open_thought,
    response_text,
)
from megadistill.data.tokens.tool_parsers import ToolCall, unparsed_calls
from megadistill.evaluate.benchmarks import get_benchmark, read_items, read_questions
from megadistill.evaluate.local_models import check_tool_support, prompt_ids
from megadistill.evaluate.protocol import Item, MultiTurn
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import KEY, Blocks, Row, RowNamer, part_of
from megadistill.inference.call_format import CallParser, call_parser, ends_in_thought, verbatim
from megadistill.inference.chat import (
    MAX_COROUTINES,
    ChatError,
    ChatModel,
    Usage,
    run_each,
)
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, BatchResponse, ChatRequest, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.serving import open_models
from megadistill.inference.thought_limits import (
    THINKING_MAX_TOKENS,
    thinking_limit,
)
from megadistill.inference.transcript import with_calls
from megadistill.launch.workflow.shards import KnownFile, Runtime, ShardArguments, shard_function
from megadistill.models.tokenizers import load_tokenizer

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

SCENES = 16
"""Number of multi-turn scenes played concurrently. Each has one request in flight."""

CALLS = "tool_calls"
COLUMNS = {
    "item": "string",
    "sample": "int64",
    "written": "string",
    "num_tokens": "int64",
    "finish_reason": "string",
    CALLS: "string",
}
"""Schema of an answer. `finish_reason` is `stop`, `length`, or why the answer is missing.

`tool_calls` is a JSON list if the benchmark scores calls, and otherwise null.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Draw:
    """One answer to sample: an item, a sample index and a seed."""

    item: Item
    sample: int
    seed: int


class ItemsArguments(ShardArguments):
    """Shard arguments that identify a benchmark's items."""

    benchmark: str
    """Name of the benchmark in the config."""
    kind: BenchmarkKind
    """Name of the benchmark's protocol."""
    items: KnownFile
    limit: int | None
    block: int
    gpu: Runtime[bool]
    thinking_max_tokens: int | None = added_setting(None)

    @property
    def judge_thinking_limit(self) -> int:
        """The length limit of a judge's reply that thinks."""
        return THINKING_MAX_TOKENS if self.thinking_max_tokens is None else self.thinking_max_tokens

    def read(self) -> list[Item]:
        """Read the items, up to `limit`."""
        return list(read_items(self.kind, str(self.items.path)))[: self.limit]


class GenerateArguments(ItemsArguments):
    """Arguments of a generation shard, which answers part number `part` out of `of`."""

    system: str
    model: ModelArgument
    director: ModelArgument | None
    """The judge model that directs the scenes of a multi-turn benchmark."""
    sampling: SamplingParams
    date: datetime.date | None
    """The date passed to chat templates."""
    seed: int
    part: int
    of: int

    @property
    def thinking_limit(self) -> int:
        """The length limit of an answer that thinks."""
        default = get_benchmark(self.kind).sampling.max_tokens
        return thinking_limit(self.sampling.max_tokens, default, self.thinking_max_tokens)

    def draws(self) -> list[Draw]:
        """List the answers that this shard samples, in output order."""
        questions = list(read_questions(self.kind, str(self.items.path)))[: self.limit]
        return [
            Draw(item=item, sample=sample, seed=seed_for(self.seed, sample, item.id))
            for item in part_of(questions, self.part, self.of)
            for sample in range(self.sampling.samples)
        ]


@shard_function("evaluate.generating:generate")
def generate(directory: Path, arguments: GenerateArguments) -> None:
    """Generate the answers that are not in `directory` yet."""
    draws = arguments.draws()
    key_of = RowNamer(arguments)
    benchmark = get_benchmark(arguments.kind)
    multi_turn = benchmark.multi_turn
    scores_calls = benchmark.score_calls is not None
    labels = []
    for draw in draws:
        item = draw.item
        # The prompts of a scene's later turns are made from the item's reference.
        prompts = item.messages if multi_turn is None else [item.messages, item.reference]
        inputs = item.chat_inputs | ({CALLS: True} if scores_calls else {})
        key = key_of(item.id, [prompts, inputs] if inputs else prompts, draw.sample)
        labels.append({"item": item.id, "sample": draw.sample, KEY: key})
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    if not blocks.missing():
        return
    model = arguments.model.config
    if isinstance(model, ServedConfig):
        has_tools = any(draw.item.tools for draw in draws)
        check_tool_support(arguments.system, model, benchmark, has_tools=has_tools)
    if multi_turn is not None:
        assert arguments.director is not None
        models = {"actor": model, "director": arguments.director.config}
        with open_models(models, gpu=arguments.gpu, logs=directory) as chats, blocks:
            play_all(multi_turn, list(chats.values()), arguments, draws, blocks)
    elif isinstance(model, ServedConfig) and not model.options:
        with blocks:
            write_all(arguments, model, draws, blocks)
    else:  # An endpoint, or a model with `options`, which are arguments of a vLLM server.
        name = arguments.model.name
        with open_models({name: model}, gpu=arguments.gpu, logs=directory) as chats, blocks:
            ask_all(chats[name], arguments, draws, blocks, scores_calls=scores_calls)


def write_all(
    arguments: GenerateArguments, model: ServedConfig, draws: Sequence[Draw], blocks: Blocks
) -> None:
    """Generate with the offline batch engine.

    A prompt that fills the context window or cannot be tokenized gets a missing answer.
    """
    tokenizer = load_tokenizer(model.path)
    parse = call_parser(tokenizer) if get_benchmark(arguments.kind).score_calls else None
    settings = EngineSettings.of(model, gpu=arguments.gpu)
    if any(images_in(draw.item.messages) for draw in draws):
        settings = replace(settings, max_image_tokens=served_image_limit(model, settings.model))

    def requests() -> Iterator[BatchRequest]:
        for position in blocks.missing():
            draw = draws[position]
            try:
                token_ids = prompt_ids(
                    draw.item, tokenizer, model.thinking, arguments.date, settings.max_image_tokens
                )
                problem = "prompt_too_long" if len(token_ids) >= model.max_model_len else None
            except UnreadableTextError as error:
                log.warning("item %r: %s", draw.item.id, error)
                problem = "unreadable"
            if problem is None:
                yield BatchRequest(key=position, token_ids=token_ids, seed=draw.seed)
            else:
                blocks.add(position, answer_row("", problem, 0))

    max_tokens = min(arguments.sampling.max_tokens, model.max_model_len)
    sampling = replace(arguments.sampling, max_tokens=max_tokens)
    longest = min(arguments.thinking_limit, model.max_model_len)
    with OfflineModel(settings, tokenizer) as offline:
        for prompt, response in offline.stream(requests(), sampling, longest):
            item = draws[response.key].item
            blocks.add(response.key, response_row(item, prompt, response, tokenizer, parse))


def response_row(
    item: Item,
    prompt: Sequence[int],
    response: BatchResponse,
    tokenizer: PreTrainedTokenizerBase,
    parse: CallParser | None,
) -> Row:
    """Decode the offline engine's response. `parse` is given if the benchmark scores tool calls."""
    answer = list(response.token_ids)
    calls = None if parse is None else parse(prompt, answer, item.tools)
    if calls and response.finish_reason == "length" and ends_in_thought(tokenizer, prompt, answer):
        calls = ()
    if calls:  # The special tokens that mark a call are kept, to show what was parsed.
        opening = verbatim(prompt[-OPENING_TOKENS:], tokenizer)
        text = open_thought(opening, verbatim(answer, tokenizer))
    else:
        text = response_text(tokenizer, prompt, answer)
    return answer_row(text, response.finish_reason, len(answer), calls)


def ask_all(
    chat: ChatModel,
    arguments: GenerateArguments,
    draws: Sequence[Draw],
    blocks: Blocks,
    *,
    scores_calls: bool = False,
) -> None:
    """Generate through a chat server, up to its concurrency limit."""
    scores_thoughts = get_benchmark(arguments.kind).score_response is not None
    longest = arguments.thinking_limit

    async def answer(draw: Draw, usage: Usage) -> Row:
        item = draw.item
        request = ChatRequest(
            messages=item.messages,
            sampling=arguments.sampling,
            seed=draw.seed,
            thinking_max_tokens=longest,
            **item.chat_inputs,
        )
        response = await chat.ask(request, usage)
        calls = (response.tool_calls or unparsed_calls(response.text)) if scores_calls else None
        text = with_calls(response.text, response.tool_calls)
        if response.is_cut_in_thought and response.reasoning is not None:
            text = THOUGHT + response.reasoning
        elif scores_thoughts and response.reasoning:
            text = THOUGHT + response.reasoning + THOUGHT_END + text
        return answer_row(text, "length" if response.cut else "stop", calls=calls)

    fill(blocks, draws, answer, [chat])


def play_all(
    multi_turn: MultiTurn,
    models: Sequence[ChatModel],
    arguments: GenerateArguments,
    draws: Sequence[Draw],
    blocks: Blocks,
) -> None:
    """Play multi-turn scenes between the system and the judge model.

    The sampling parameters apply to the system only.
    """
    sampling = arguments.sampling
    longest = arguments.thinking_limit

    def with_sampling(request: ChatRequest) -> ChatRequest:
        # Retries raise the temperature, which must not be undone here.
        temperature = max(sampling.temperature, request.sampling.temperature)
        own = replace(sampling, temperature=temperature)
        return replace(request, sampling=own, thinking_max_tokens=longest)

    async def answer(draw: Draw, usage: Usage) -> Row:
        ask, ask_judge = (
            partial(
                model.ask_until_parsed,
                parse=lambda text: text or None,
                usage=usage,
                give_up=False,
                complete=True,
            )
            for model in models
        )

        async def act(requests: Iterable[ChatRequest]) -> str:
            if line := await ask(map(with_sampling, requests)):
                return line
            raise ChatError("no_line")

        async def direct(requests: Iterable[ChatRequest]) -> str:
            limit = arguments.judge_thinking_limit
            return await ask_judge(replace(r, thinking_max_tokens=limit) for r in requests)

        return answer_row(await multi_turn(draw.item, act, direct), "stop")

    fill(blocks, draws, answer, models, SCENES)


def fill(
    blocks: Blocks,
    draws: Sequence[Draw],
    answer: Callable[[Draw, Usage], Awaitable[Row]],
    models: Sequence[ChatModel],
    most: int = MAX_COROUTINES,
) -> None:
    """Answer the remaining draws, `most` at a time. A failed request gives a missing answer."""
    usage = Usage()

    async def fill_one(position: int) -> None:
        try:
            row = await answer(draws[position], usage)
        except ChatError as error:
            blocks.add(position, answer_row("", str(error)), failed=True)
        else:
            blocks.add(position, row)

    run_each(fill_one, blocks.missing(), models, most)
    log.info("generating: %s", usage)


def answer_row(
    written: str,
    finish_reason: str,
    num_tokens: int | None = None,
    calls: Sequence[ToolCall] | None = None,
) -> Row:
    """Build the columns of an answer, except those that identify it."""
    return {
        "written": written,
        "num_tokens": num_tokens,
        "finish_reason": finish_reason,
        CALLS: None if calls is None else json.dumps([call.as_json() for call in calls]),
    }
