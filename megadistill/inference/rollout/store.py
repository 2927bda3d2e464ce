"""Lossless storage of rollouts in Parquet files."""

import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from megadistill.data.prompt_json import decode_fields, encode_fields
from megadistill.migrations.settings.stored_records import current_rollout
from megadistill.types import EpisodeSummary, Prompt, Rollout

ROLLOUT_SCHEMA = pa.schema(
    {
        "prompt_id": pa.string(),
        "pool": pa.string(),
        "messages": pa.list_(pa.struct({"role": pa.string(), "content": pa.string()})),
        "chat": pa.string(),
        "prompt_ids": pa.list_(pa.int64()),
        "answer": pa.string(),
        "response_ids": pa.list_(pa.int32()),
        "rollout_logprobs": pa.list_(pa.float32()),
        "policy_version": pa.int64(),
        "versions": pa.list_(pa.int32()),
        "finish_reason": pa.string(),
        "sampled": pa.list_(pa.bool_()),
        "episode": pa.struct(
            {
                "seed": pa.int64(),
                "reward": pa.float64(),
                "num_turns": pa.int64(),
                "num_calls": pa.int64(),
                "num_errors": pa.int64(),
                "tool_outcomes": pa.string(),
                "end_reason": pa.string(),
                "error": pa.string(),
                "messages": pa.string(),
            }
        ),
    }
)
"""The types of `columns`."""

_ROUTING_SCHEMA = pa.schema({"routing": pa.binary(), "routing_shape": pa.list_(pa.int64())})

GROUP_BYTES = 4 << 20
"""The uncompressed size of a row group, which bounds the memory that writing a file needs."""


def write_rollouts(file: Path, rollouts: Sequence[Rollout]) -> None:
    """Write `rollouts` to `file`. Their arrays are read back bitwise identical."""
    schema = pa.unify_schemas([ROLLOUT_SCHEMA, _ROUTING_SCHEMA])
    rows = (columns(rollout) | _routing_columns(rollout) for rollout in rollouts)
    write_parquet(file, schema, record_batches(rows, schema))


def read_rollouts(file: Path) -> list[Rollout]:
    """Read the rollouts that `write_rollouts` wrote, or those of a step of the rollout log."""
    return [_rollout_from_row(current_rollout(row)) for row in read_rows(file)]


def record_batches(
    rows: Iterable[Mapping[str, Any]], schema: pa.Schema
) -> Iterator[pa.RecordBatch]:
    """Convert rows to columns, about `GROUP_BYTES` at a time. NumPy arrays are copied in bulk."""
    for group in _groups(rows, _row_bytes):
        arrays = [pa.array([row[field.name] for row in group], field.type) for field in schema]
        yield pa.record_batch(arrays, schema=schema)


def write_parquet(file: Path, schema: pa.Schema, batches: Iterable[pa.RecordBatch]) -> None:
    """Stream `batches` to a Parquet file, joining small ones into row groups of `GROUP_BYTES`."""
    # Dictionaries and statistics of per-token values take time and help no reader.
    scalars = [field.name for field in schema if pa.types.is_primitive(field.type)]
    with pq.ParquetWriter(
        file, schema, compression="zstd", use_dictionary=False, write_statistics=scalars
    ) as writer:
        for group in _groups(batches, pa.RecordBatch.get_total_buffer_size):
            writer.write_batch(pa.concat_batches(group))


def read_rows(file: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows of a rollout file, with NumPy arrays in place of lists of numbers."""
    with pq.ParquetFile(file) as reader:
        for batch in reader.iter_batches(batch_size=32, use_threads=False):
            for row in zip(*map(_values, batch.columns), strict=True):
                yield dict(zip(batch.schema.names, row, strict=True))


def response_lengths(files: Iterable[Path]) -> dict[str, int]:
    """Return the length of each prompt's latest response in `files`, given oldest first."""
    by_prompt: dict[str, int] = {}
    for file in files:
        with pq.ParquetFile(file) as reader:
            for batch in reader.iter_batches(batch_size=256, columns=["prompt_id", "response_ids"]):
                lengths = pc.list_value_length(batch["response_ids"])
                by_prompt |= zip(batch["prompt_id"].to_pylist(), lengths.to_pylist(), strict=True)
    return by_prompt


def columns(rollout: Rollout) -> dict[str, Any]:
    """Return a rollout's values for the columns that all rollout files share."""
    prompt = rollout.prompt
    return {
        "prompt_id": prompt.id,
        "pool": prompt.pool,
        "messages": [{"role": m["role"], "content": m["content"]} for m in prompt.messages],
        "chat": _chat_column(prompt),
        "prompt_ids": list(prompt.token_ids),
        "answer": prompt.answer,
        "response_ids": rollout.response_ids_R,
        "rollout_logprobs": rollout.logprobs_R,
        "policy_version": rollout.policy_version,
        "versions": rollout.versions_R,
        "finish_reason": rollout.finish_reason,
        "sampled": rollout.sampled_R,
        "episode": rollout.episode and _episode_column(rollout.episode),
    }


def _groups[Item](items: Iterable[Item], num_bytes: Callable[[Item], int]) -> Iterator[list[Item]]:
    """Split `items` into consecutive groups that each end once they reach `GROUP_BYTES`."""
    group: list[Item] = []
    total = 0
    for item in items:
        group.append(item)
        total += num_bytes(item)
        if total >= GROUP_BYTES:
            yield group
            group = []
            total = 0
    if group:
        yield group


def _row_bytes(row: Mapping[str, Any]) -> int:
    """Estimate a row's size. Prompts count, since they may be longer than the responses."""
    return sum(
        value.nbytes if isinstance(value, np.ndarray) else sys.getsizeof(value)
        for value in row.values()
    )


def _values(column: pa.Array) -> list[Any]:
    if pa.types.is_list(column.type) and pa.types.is_primitive(column.type.value_type):
        return [np.array(item.values) if item.is_valid else None for item in column]
    return list(column.to_pylist())


def _chat_column(prompt: Prompt) -> str:
    """Encode what the other columns lack as JSON, since tools and calls have no fixed type."""
    values = {
        "message_fields": [
            {key: value for key, value in message.items() if key not in ("role", "content")}
            for message in prompt.messages
        ],
        **encode_fields(prompt, prompt.chat),
    }
    return json.dumps(values)


def _with_chat(prompt: Prompt, column: str) -> Prompt:
    """Invert `_chat_column`."""
    values = json.loads(column)
    pairs = zip(prompt.messages, values["message_fields"], strict=True)
    return replace(
        prompt,
        messages=tuple({**message, **others} for message, others in pairs),
        **decode_fields(values),
    )


def _episode_column(episode: EpisodeSummary) -> dict[str, Any]:
    """Encode nested fields as JSON, and escape any lone surrogates, which Parquet rejects."""
    error = episode.error and episode.error.encode(errors="backslashreplace").decode()
    return asdict(episode) | {
        "error": error,
        "messages": json.dumps(episode.messages),
        "tool_outcomes": json.dumps(episode.tool_outcomes),
    }


def _episode_from_column(column: dict[str, Any]) -> EpisodeSummary:
    messages = tuple(json.loads(column["messages"]))
    outcomes = json.loads(column["tool_outcomes"])
    return replace(EpisodeSummary(**column), messages=messages, tool_outcomes=outcomes)


def _routing_columns(rollout: Rollout) -> dict[str, Any]:
    """Store MoE routing as raw bytes, because it has hundreds of expert indices per token."""
    routing = rollout.routing_NLE
    if routing is None:
        return {"routing": None, "routing_shape": None}
    return {"routing": routing.astype("<u2").tobytes(), "routing_shape": routing.shape}


def _rollout_from_row(row: Mapping[str, Any]) -> Rollout:
    """Invert `columns` and `_routing_columns`."""
    versions = row.get("versions")
    routing = row.get("routing")
    episode = row.get("episode")
    prompt = Prompt(
        id=row["prompt_id"],
        pool=row["pool"],
        messages=tuple(row["messages"]),
        token_ids=tuple(np.asarray(row["prompt_ids"]).tolist()),
        answer=row["answer"],
    )
    return Rollout(
        prompt=_with_chat(prompt, row["chat"]),
        response_ids_R=np.asarray(row["response_ids"], dtype=np.int32),
        logprobs_R=np.asarray(row["rollout_logprobs"], dtype=np.float32),
        policy_version=row["policy_version"],
        finish_reason=row["finish_reason"],
        versions_R=None if versions is None else np.asarray(versions, dtype=np.int32),
        routing_NLE=None
        if routing is None
        else np.frombuffer(routing, dtype="<u2").reshape(row["routing_shape"]),
        sampled_R=row.get("sampled"),
        episode=episode and _episode_from_column(episode),
    )
