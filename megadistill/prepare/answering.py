"""`megadistill data answer`: stores a model's answers to a file of prompts, as training rows."""

import json
import os
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from megadistill.config.data import FileSource
from megadistill.config.inference import EngineConfig
from megadistill.data.records import Record
from megadistill.data.sources import source_records
from megadistill.data.split import split_column
from megadistill.data.tokenizer import (
    UnreadableTextError,
    chat_options,
    generation_ids,
    load_tokenizer,
)
from megadistill.inference.call_format import verbatim
from megadistill.inference.engine import start_batch_engine
from megadistill.inference.requests import BatchRequest, SamplingParams, open_thought
from megadistill.resolve import resolve
from megadistill.rollout.model_files import read_model_config
from megadistill.rollout.seeds import seed_for
from megadistill.rollout.vllm_arguments import EngineSettings
from megadistill.support.atomic import write_atomic
from megadistill.support.user_files import set_aside

TRUNCATED = "the answer reached --max-tokens"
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

    A truncated answer is left out, because training on it would teach a model to stop there.
    Raises `ValueError` if `output` exists, or if no prompt gets an answer.
    """
    if output.suffix != ".jsonl":
        raise ValueError(f"--output: found {output}, expected a .jsonl file")
    if os.path.lexists(output):
        raise ValueError(f"--output: {output} already exists. Delete it, or choose another name.")
    records = list(islice(source_records(FileSource(path=prompts)), count))
    directory = resolve("model", model, key="MODEL")
    tokenizer = load_tokenizer(directory)
    context = read_model_config(directory).get("max_position_embeddings") or float("inf")
    dropped: Counter[str] = Counter()
    token_ids = _tokenize(records, tokenizer, thinking, context - sampling.max_tokens, dropped)
    if not token_ids:
        raise ValueError(f"{prompts}: found no prompt to answer.{_describe(dropped)}")
    output.parent.mkdir(parents=True, exist_ok=True)
    longest = max(map(len, token_ids.values())) + sampling.max_tokens
    engine = start_batch_engine(
        EngineSettings(
            model=directory, precision="bf16", max_model_len=longest, gpu=gpu, limits=limits
        )
    )
    requests = (
        BatchRequest(key=key, token_ids=ids, seed=seed_for(seed, 0, records[key].id, key))
        for key, ids in token_ids.items()
    )
    responses = sorted(engine.generate(requests, sampling), key=lambda response: response.key)
    engine.close()
    rows = []
    for response in responses:
        text = str(tokenizer.decode(list(response.token_ids), skip_special_tokens=True))
        if response.finish_reason == "length" or not text.strip():
            dropped[TRUNCATED if response.finish_reason == "length" else EMPTY] += 1
        else:
            opening = verbatim(token_ids[response.key][-8:], tokenizer)
            rows.append(_row(records[response.key], open_thought(opening, text), thinking))
    if not rows:
        raise ValueError(f"{prompts}: no prompt got a complete answer.{_describe(dropped)}")
    set_aside(output)  # A file may have appeared there while the model was answering.
    write_atomic(output, "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows))
    return f"Wrote {len(rows)} of {len(records)} answers to {output}.{_describe(dropped)}"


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


def _row(record: Record, answer: str, thinking: bool | None) -> dict[str, Any]:
    """Build a row that renders as it was prompted, and is held out if the record is."""
    turns = [*record.messages, {"role": "assistant", "content": answer}]
    row: dict[str, Any] = {"id": record.id, "messages": turns}
    if variables := chat_options(record, thinking).variables:
        row["chat_template_kwargs"] = dict(variables)
    return row | split_column(record, row)


def _describe(dropped: Counter[str]) -> str:
    return "".join(f" Left out {count} because {why}." for why, count in dropped.items())
