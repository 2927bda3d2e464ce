"""Prompts for the systems that an evaluation serves, and checks that they can use tools."""

import datetime
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from megadistill.config.inference import ServedConfig
from megadistill.data.abridging import abridged
from megadistill.data.records import Record
from megadistill.data.tokens.tokenizer import chat_options, generation_ids, prefill_ids
from megadistill.evaluate.protocol import Benchmark, Item
from megadistill.inference.call_format import call_parser, shows_tools, with_tools_in_turns
from megadistill.models.tokenizers import load_tokenizer

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def prompt_ids(
    item: Item,
    tokenizer: PreTrainedTokenizerBase,
    enable_thinking: bool | None,
    date: datetime.date | None,
    max_image_tokens: int | None = None,
) -> list[int]:
    """Tokenize an item's prompt. Raises `UnreadableTextError`.

    A final assistant turn without tool calls is a prefill, which the model continues.
    """
    record = Record(id=item.id, prompt=item.messages, **item.chat_inputs)
    last = item.messages[-1]
    is_prefill = last["role"] == "assistant" and not last.get("tool_calls")
    messages = with_tools_in_turns(item.messages, item.tools, tokenizer)
    to_ids = prefill_ids if is_prefill else generation_ids
    return to_ids(
        messages, tokenizer, chat_options(record, enable_thinking, date, max_image_tokens)
    )


def within_limit(item: Item, encode: Callable[[Item], list[int]], limit: int | None) -> list[int]:
    """Tokenize a prompt, and shorten it to `limit` tokens.

    Earlier turns are abridged and then dropped, oldest first. If that is not enough, the prompt
    loses its middle, since an instruction is usually at one of its ends.
    """
    token_ids = encode(item)
    if limit is None or len(token_ids) <= limit:
        return token_ids
    turns = item.messages
    system = turns[: turns[0]["role"] == "system"]
    starts = [index for index, turn in enumerate(turns) if turn["role"] == "user"]

    def encode_from(start: int) -> list[int]:
        earlier = map(abridged, turns[start : starts[-1]])
        return encode(replace(item, messages=(*system, *earlier, *turns[starts[-1] :])))

    if len(starts) > 1:
        first = bisect_left(starts[:-1], True, key=lambda start: len(encode_from(start)) <= limit)
        token_ids = encode_from(starts[first])
    excess = max(0, len(token_ids) - limit)
    return token_ids[: limit // 2] + token_ids[limit // 2 + excess :]


def check_tool_support(
    system: str, model: ServedConfig, benchmark: Benchmark, *, has_tools: bool
) -> None:
    """Raise `ValueError` if a model would not see a benchmark's tools, or could not call them."""
    scores_calls = benchmark.score_calls is not None
    if not (has_tools or scores_calls):
        return
    options = {word.partition("=")[0].replace("_", "-") for word in model.options}
    if options and not options & {"--enable-auto-tool-choice", "--config"}:
        raise ValueError(
            f"systems.{system}.options: {benchmark.title} uses tools, so the server needs "
            "--enable-auto-tool-choice and --tool-call-parser. Add them, or remove `options`."
        )
    if options & {"--chat-template", "--tokenizer-mode", "--config"}:
        return  # The server does not use the template that could be checked here.
    tokenizer = load_tokenizer(model.path)
    try:
        if has_tools and not shows_tools(tokenizer):
            raise ValueError("its chat template ignores tool definitions")
        if scores_calls and not options:
            call_parser(tokenizer)
    except ValueError as error:
        raise ValueError(
            f"systems.{system}: {benchmark.title} cannot score {model.path}, because {error}. "
            "Let vLLM handle its tools by adding --enable-auto-tool-choice, --tool-call-parser "
            "and, if necessary, --chat-template to its `options`, or remove the system."
        ) from None
