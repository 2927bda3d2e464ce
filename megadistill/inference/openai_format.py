"""Conversion of chat turns to the format of OpenAI's Chat Completions API."""

import json
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

from megadistill.config.rows import Message
from megadistill.data.images.store import data_url, images_in, split_at_images


def openai_messages(messages: Sequence[Message]) -> list[dict[str, Any]]:
    """Convert turns for a request: every call has an ID, and its arguments are a JSON string.

    A tool result without an ID belongs to the first unanswered call of its function, or else to the
    first unanswered call. `reasoning_content` is kept: it is an extension that vLLM reads.
    """
    taken = {call.get("id") for turn in messages for call in turn.get("tool_calls") or ()}
    # Mistral's API and templates accept only IDs of nine letters and digits.
    new_ids = (name for number in count() if (name := f"call{number:05d}") not in taken)
    unanswered: dict[str, str] = {}
    converted = []
    for index, turn in enumerate(messages):
        message = {key: value for key, value in turn.items() if key != "weight"}
        if calls := turn.get("tool_calls"):
            recorded = iter(_result_ids(messages[index + 1 :], taken))
            ids = [call.get("id") or next(recorded, None) or next(new_ids) for call in calls]
            message["tool_calls"] = list(map(_openai_call, calls, ids, strict=True))
            message["content"] = turn.get("content") or None
            unanswered = {call["id"]: call["function"]["name"] for call in message["tool_calls"]}
        elif turn["role"] == "tool":
            function = message.pop("name", None)  # The API defines no name for a tool result.
            candidates = [key for key, name in unanswered.items() if name == function]
            call_id = message.get("tool_call_id") or next(iter(candidates or unanswered), None)
            message["tool_call_id"] = call_id or next(new_ids)
            unanswered.pop(message["tool_call_id"], None)
        elif images_in([turn]):
            message["content"] = [
                {"type": "text", "text": part}
                if isinstance(part, str)
                else {"type": "image_url", "image_url": {"url": data_url(part[1])}}
                for part in split_at_images(turn["content"])
            ]
        converted.append(message)
    return converted


def _result_ids(following: Sequence[Message], taken: set[str | None]) -> list[str]:
    """List the IDs of the next tool results that no call has."""
    ids = []
    for turn in following:
        if turn["role"] != "tool":
            break
        if turn.get("tool_call_id") and turn["tool_call_id"] not in taken:
            ids.append(turn["tool_call_id"])
    return ids


def _openai_call(call: Mapping[str, Any], call_id: str) -> dict[str, Any]:
    arguments = call["function"].get("arguments", {})
    if not isinstance(arguments, str):
        arguments = json.dumps(arguments, ensure_ascii=False)
    function = {"name": call["function"]["name"], "arguments": arguments}
    return {"id": call_id, "type": "function", "function": function}
