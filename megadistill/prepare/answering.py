"""`megadistill data answer`: stores a model's answers to a file of prompts, as training rows."""

import os
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from megadistill.common.utils.json_files import write_json_lines
from megadistill.common.utils.user_files import set_aside
from megadistill.config.data import FileSource
from megadistill.config.inference import EngineConfig
from megadistill.data.records import Record
from megadistill.data.sources import source_records
from megadistill.data.split import split_column
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.template import REASONING, template_of
from megadistill.data.tokens.thoughts import (
    OPENING_TOKENS,
    THOUGHT_END,
    open_thought,
    response_text,
    split_thought,
)
from megadistill.data.tokens.tokenizer import chat_options, generation_ids
from megadistill.inference.backend.model_files import read_model_config
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.call_format import verbatim
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.thought_limits import (
    are_most,
    thinking_limit,
    with_thinking_context,
)
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.texts import as_context

MAX_TOKENS = 1024
"""The default of `--max-tokens`, which an answer that thinks may exceed."""
CUT_IN_THOUGHT = "the thought reached the length limit"
EMPTY = "the answer is empty"
TOO_LONG = "the prompt leaves no room for --max-tokens in the model's context"
TOOLS = "the row offers tools"
UNREADABLE = "the chat template or the tokenizer rejects the prompt"
"""The reasons for which a prompt is left out."""


def write_answers(  # noqa: PLR0913 - one per option of the command
    model: str,
    prompts: str,
    output: Path,
    sampling: SamplingParams,
    *,
    limits: EngineConfig,
    gpu: bool,
    count: int | None = None,
    thinking: bool | None = None,
    seed: int = 0,
) -> str:
    """Answer the first `count` prompts of a file on this machine, and return a summary.

    A truncated answer gets `finish_reason: length`, so that only divergences train on it.
    Raises `ValueError` if `output` exists, if no prompt gets an answer, or if most thoughts are
    truncated.
    """
    if output.suffix != ".jsonl":
        raise ValueError(f"--output: found {output}, expected a .jsonl file")
    if os.path.lexists(output):
        raise ValueError(f"--output: {output} already exists. Delete it, or choose another name.")
    records = list(islice(source_records(rules_as_begun(FileSource(path=prompts), output)), count))
    directory = resolve_model(model, key="MODEL")
    tokenizer = load_tokenizer(directory)
    context = read_model_config(directory).get("max_position_embeddings") or float("inf")
    dropped: Counter[str] = Counter()
    token_ids = _tokenize(records, tokenizer, thinking, context - sampling.max_tokens, dropped)
    if not token_ids:
        raise ValueError(f"{prompts}: found no prompt to answer.{_describe(dropped)}")
    output.parent.mkdir(parents=True, exist_ok=True)
    longest = max(map(len, token_ids.values())) + sampling.max_tokens
    settings = EngineSettings(
        model=directory, precision="bf16", max_model_len=longest, gpu=gpu, limits=limits
    )
    thinking_max_tokens = thinking_limit(sampling.max_tokens, MAX_TOKENS, None)
    if thinking_max_tokens > sampling.max_tokens:
        settings = with_thinking_context(settings, tokenizer, enable_thinking=thinking)
    requests = (
        BatchRequest(key=key, token_ids=ids, seed=seed_for(seed, 0, records[key].id, key))
        for key, ids in token_ids.items()
    )
    with OfflineModel(settings, tokenizer) as offline:
        generated = offline.stream(requests, sampling, thinking_max_tokens)
        responses = sorted((response for _, response in generated), key=lambda one: one.key)
    rows = []
    for response in responses:
        prompt = token_ids[response.key]
        split = split_thought(response_text(tokenizer, prompt, response.token_ids))
        if response.finish_reason == "length" and split.is_unfinished:
            dropped[CUT_IN_THOUGHT] += 1
        elif not split.answer:
            dropped[EMPTY] += 1
        else:
            turn = _answer_turn(tokenizer, prompt, response)
            mark = {"finish_reason": "length"} if response.finish_reason == "length" else {}
            rows.append(_row(records[response.key], turn, thinking) | mark)
    _check_thoughts(dropped[CUT_IN_THOUGHT], responses)
    if not rows:
        raise ValueError(f"{prompts}: no prompt got an answer.{_describe(dropped)}")
    set_aside(output)  # A file may have appeared there while the model was answering.
    write_json_lines(output, rows)
    summary = f"Wrote {len(rows)} of {len(records)} answers to {output}."
    return summary + _describe_truncated(rows) + _describe(dropped)


def _tokenize(
    records: Sequence[Record],
    tokenizer: PreTrainedTokenizerBase,
    thinking: bool | None,
    room: float,
    dropped: Counter[str],
) -> dict[int, list[int]]:
    """Return the tokens of each usable prompt by its index, and count the others in `dropped`."""
    token_ids = {}
    for index, record in enumerate(records):
        try:
            ids = generation_ids(record.messages, tokenizer, chat_options(record, thinking))
        except UnreadableTextError:
            dropped[UNREADABLE] += 1
            continue
        if record.tools or len(ids) > room:
            dropped[TOOLS if record.tools else TOO_LONG] += 1
        else:
            token_ids[index] = ids
    return token_ids


def _check_thoughts(num_cut: int, responses: Sequence[BatchResponse]) -> None:
    """Raise `ValueError` if most thoughts were cut, which would leave only the easiest prompts."""
    if are_most(num_cut, len(responses)):
        limit = max(len(response.token_ids) for response in responses)
        raise ValueError(
            f"--max-tokens: {num_cut} of {len(responses)} answers were truncated inside their "
            f"thought. Set it to more than {limit}, or pass --no-thinking."
        )


def _answer_turn(
    tokenizer: PreTrainedTokenizerBase, prompt: Sequence[int], response: BatchResponse
) -> dict[str, str]:
    """Build the assistant's turn, with its thought in a form that the model's template reads."""
    text = response_text(tokenizer, prompt, response.token_ids)
    written = verbatim(response.token_ids, tokenizer)
    if THOUGHT_END not in text or THOUGHT_END in written:  # The text has the model's own markers.
        return {"role": "assistant", "content": text}
    template = template_of(tokenizer)
    if REASONING in template.ignored:
        content = open_thought(verbatim(prompt[-OPENING_TOKENS:], tokenizer), written)
        content = content.removesuffix(template.ending[0]).removesuffix(tokenizer.eos_token or "")
        return {"role": "assistant", "content": content}
    split = split_thought(text)
    reasoning = {"reasoning_content": split.thought} if split.thought else {}
    return {"role": "assistant", "content": split.answer, **reasoning}


def _row(record: Record, answer: dict[str, str], thinking: bool | None) -> dict[str, Any]:
    """Build a row that renders as it was prompted, and is held out if the record is."""
    turns = [*as_context(record.messages), answer]
    row: dict[str, Any] = {"id": record.id, "messages": turns}
    if variables := chat_options(record, thinking).variables:
        row["chat_template_kwargs"] = dict(variables)
    return row | split_column(record, row)


def _describe(dropped: Counter[str]) -> str:
    return "".join(f" Left out {count} because {why}." for why, count in dropped.items())


def _describe_truncated(rows: Sequence[dict[str, Any]]) -> str:
    count = sum("finish_reason" in row for row in rows)
    use = "A KL loss trains on them. Cross-entropy skips them, within data.max_dropped_fraction."
    return f" {count} of them reached --max-tokens. {use}" if count else ""
