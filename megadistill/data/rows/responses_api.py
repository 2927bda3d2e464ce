"""Reads the items and requests of OpenAI's Responses API, in which NeMo Gym stores its rows.

Adjacent reasoning, assistant and `function_call` items are one turn, and `instructions` is the
system prompt. Sampling settings are not used, and hosted tools such as `web_search` are rejected.
"""

import re
from typing import Any

from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, is_absent, is_blank, json_value
from megadistill.data.rows.masks import TURN_KEYS
from megadistill.data.rows.unfinished import is_unfinished_turn

REQUEST = "responses_create_params"
"""NeMo Gym's field with the request."""
INPUT = f"{REQUEST}.input"
TOOLS = f"{REQUEST}.tools"
OUTPUTS = ("response.output", "expected_action")
"""NeMo Gym's fields with the items that a model wrote, or is expected to write."""
_ITEM_TYPE = re.compile(r"message|reasoning|item_reference|compaction|mcp_\w+|\w+_call(_output)?")
_SETTINGS = ("temperature", "top_p", "max_output_tokens", "max_tool_calls", "tool_choice", "text")
_STORED_CONTEXT = ("previous_response_id", "conversation", "prompt")


def is_item(value: Any) -> bool:
    """Return whether a value is an item without a role, such as a `function_call`."""
    if not isinstance(value, dict) or not all(is_blank(value.get(k)) for k in ("role", "from")):
        return False
    return _ITEM_TYPE.fullmatch(str(value.get("type"))) is not None


def output_items(value: Any) -> Any:
    """List the items of a response, or of an expected action, which may be one call or a batch."""
    if not isinstance(value, dict):
        return value
    if value.get("type") == "function_call_batch":
        return value.get("calls")
    is_bare_call = value.get("type") is None and "arguments" in value
    return [value | {"type": "function_call"} if is_bare_call else value]


def as_entry(item: dict[str, Any], name: str, cells: Cells) -> dict[str, Any] | None:
    """Convert an item to an entry of a chat, or to None if it has no text. Raises `BadRowError`."""
    masks = {key: item[key] for key in TURN_KEYS if not is_absent(item.get(key))}
    if item["type"] != "function_call_output" and is_unfinished_turn(item, name, cells):
        masks["weight"] = 0
    entry: dict[str, Any] = {"role": "assistant", "content": "", **masks}
    match item["type"]:
        case "message" if name in OUTPUTS:
            return entry | {"content": item.get("content")}
        case "function_call":
            function = {"name": item.get("name"), "arguments": item.get("arguments")}
            return entry | {"tool_calls": [{"id": item.get("call_id"), "function": function}]}
        case "function_call_output":
            output = item.get("output")
            return {"role": "tool", "content": output, "tool_call_id": item.get("call_id")}
        case "reasoning":
            if text := _reasoning_text(item):
                return entry | {"reasoning_content": text}
            if item.get("encrypted_content"):
                cells.notes.append(f"The encrypted reasoning in {name!r} is left out.")
            return None
        case "message":
            raise BadRowError("bad_messages", f"has a message without a `role` in {name!r}")
    why = (
        f"has a Responses API item of type {item['type']!r} in {name!r}, which chat templates "
        "cannot render. Remove it, or write it as a `function_call` and a `function_call_output`"
    )
    raise BadRowError("bad_messages", why)


def _reasoning_text(item: dict[str, Any]) -> str:
    """Return the full reasoning, or else its summary, in which NeMo Gym stores all of it."""
    for key in ("content", "summary"):
        value = parsed(item.get(key))
        parts = value if isinstance(value, list) else [value]
        texts = [part.get("text") if isinstance(part, dict) else part for part in parts]
        if text := "\n\n".join(text for text in texts if isinstance(text, str) and text):
            return text
    return ""


def add_instructions(turns: list[dict[str, Any]], name: str, cells: Cells) -> None:
    """Join the field `name` and the leading system turns into one system turn, as NeMo Gym does."""
    if not cells.find((name,)) or not isinstance(cells.peek(name), str):
        return
    count = next((i for i, turn in enumerate(turns) if turn["role"] != "system"), len(turns))
    texts = [cells.take(name), *(turn["content"] for turn in turns[:count])]
    turns[:count] = [{"role": "system", "content": "\n\n".join(texts)}]


def read_variables(cells: Cells) -> dict[str, Any]:
    """Return a request's variables for the chat template, and note the settings that are unused."""
    given = [key for key in _SETTINGS if cells.peek(f"{REQUEST}.{key}") not in (None, "auto")]
    if given:
        cells.notes.append(
            f"The settings {given} in {REQUEST!r} are not used. Responses are sampled as the "
            "config says, such as in its `rollout` section."
        )
    if stored := cells.find(f"{REQUEST}.{key}" for key in _STORED_CONTEXT):
        cells.notes.append(
            f"The context that {stored!r} refers to is not in the rows. Add its turns to `input`."
        )
    variables: dict[str, Any] = {}
    if effort := cells.peek(f"{REQUEST}.reasoning.effort"):
        variables["reasoning_effort"] = effort
    for holder in ("metadata", "metadata.extra_body"):
        value = parsed(cells.peek(f"{REQUEST}.{holder}.chat_template_kwargs"))
        if isinstance(value, dict):
            variables |= json_value(value, is_padded=True)
    return variables
