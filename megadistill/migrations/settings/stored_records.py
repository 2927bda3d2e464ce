"""Completes the rows and records that earlier formats stored without some of today's fields.

These files are also read where nothing may be written, so they are translated in memory.
"""

import json
from collections.abc import Mapping
from datetime import date
from typing import Any


def current_rollout(row: dict[str, Any]) -> dict[str, Any]:
    """Add `chat`, which formats 1 and 2 lack, and the tool outcomes, which format 4 lacks."""
    if "chat" not in row:
        row = row | {"chat": plain_chat(len(row["messages"]), {}, None)}
    if episode := row.get("episode"):
        row = row | {"episode": {"tool_outcomes": "{}", **episode}}
    return row


def plain_chat(num_messages: int, variables: Mapping[str, Any], day: date | None) -> str:
    """Return the `chat` column of a rollout whose messages have only a role and a content."""
    values: dict[str, Any] = {
        "message_fields": [{}] * num_messages,
        "answer_fields": {},
        "tools": [],
        "variables": variables,
        "date": day and day.isoformat(),
    }
    return json.dumps(values)


def current_input_row(row: dict[str, Any]) -> dict[str, Any]:
    """Add `extras` to a row of a refinement's input, which formats 1 and 2 lack."""
    return {"extras": "{}", **row}


def current_jobs(record: dict[str, Any]) -> dict[str, Any]:
    """Translate format 1's list of job IDs. Its jobs run none of today's shards."""
    listed: dict[str, list[str]] = {job: [] for job in record.get("jobs", ())}
    return {"shards": listed | record.get("shards", {})}
