"""Lossless storage of rollouts in Parquet files."""

import datetime
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from megadistill.types import ChatOptions, Prompt, Rollout


def write_rollouts(file: Path, rollouts: Sequence[Rollout]) -> None:
    """Write `rollouts` to `file`. Their arrays are read back bitwise identical."""
    rows = [columns(rollout) | _routing_columns(rollout) for rollout in rollouts]
    pq.write_table(pa.Table.from_pylist(rows), file, compression="zstd", use_dictionary=False)


def read_rollouts(file: Path) -> list[Rollout]:
    """Read the rollouts that `write_rollouts` wrote."""
    return [_rollout_from_row(row) for row in pq.read_table(file).to_pylist()]


def response_lengths(files: Iterable[Path]) -> dict[str, int]:
    """Return the length of each prompt's latest response in `files`, given oldest first."""
    by_prompt: dict[str, int] = {}
    for file in files:
        table = pq.read_table(file, columns=["prompt_id", "response_ids"])
        lengths = pc.list_value_length(table["response_ids"])
        by_prompt |= zip(table["prompt_id"].to_pylist(), lengths.to_pylist(), strict=True)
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
    }


def _chat_column(prompt: Prompt) -> str:
    """Encode what the other columns lack as JSON, since tools and calls have no fixed type."""
    chat = prompt.chat
    values = {
        "message_fields": [
            {key: value for key, value in message.items() if key not in ("role", "content")}
            for message in prompt.messages
        ],
        "answer_fields": dict(prompt.answer_fields),
        "tools": chat.tools,
        "variables": dict(chat.variables),
        "date": chat.date and chat.date.isoformat(),
    }
    return json.dumps(values)


def _with_chat(prompt: Prompt, column: str) -> Prompt:
    """Invert `_chat_column`."""
    values = json.loads(column)
    pairs = zip(prompt.messages, values["message_fields"], strict=True)
    date = values["date"] and datetime.date.fromisoformat(values["date"])
    return replace(
        prompt,
        messages=tuple({**message, **others} for message, others in pairs),
        answer_fields=values["answer_fields"],
        chat=ChatOptions(tools=tuple(values["tools"]), variables=values["variables"], date=date),
    )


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
    prompt = Prompt(
        id=row["prompt_id"],
        pool=row["pool"],
        messages=tuple(row["messages"]),
        token_ids=tuple(row["prompt_ids"]),
        answer=row["answer"],
    )
    return Rollout(
        # Versions 0.1 and 0.2 wrote no `chat` column.
        prompt=_with_chat(prompt, row["chat"]) if "chat" in row else prompt,
        response_ids_R=np.asarray(row["response_ids"], dtype=np.int32),
        logprobs_R=np.asarray(row["rollout_logprobs"], dtype=np.float32),
        policy_version=row["policy_version"],
        finish_reason=row["finish_reason"],
        versions_R=None if versions is None else np.asarray(versions, dtype=np.int32),
        routing_NLE=None
        if routing is None
        else np.frombuffer(routing, dtype="<u2").reshape(row["routing_shape"]),
    )
