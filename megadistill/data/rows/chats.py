"""Normalizes a list of chat turns to `Message`s, and finds the turn that is the answer."""

import json
import re
from collections.abc import Sequence
from typing import Any

from megadistill.config.rows import Message
from megadistill.data.images.store import PLACEHOLDER
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.limits import check_turns
from megadistill.data.readers.literals import parsed
from megadistill.data.records import ACCEPTED
from megadistill.data.rows.cells import Cells, has_keys, is_absent, is_blank, json_value
from megadistill.data.rows.images import part_text
from megadistill.data.rows.masks import TURN_KEYS, note_unused_masks, turn_weight
from megadistill.data.rows.responses_api import as_entry, is_item
from megadistill.data.rows.structured_answers import json_text
from megadistill.data.rows.tool_calls import ARGUMENTS, is_call_list, read_call_turn, read_calls
from megadistill.data.rows.unused import looks_meaningful

Turn = dict[str, Any]
Turns = tuple[Message, ...]

_CALL = "call"
ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai", "bing"), "assistant"),
    **dict.fromkeys(("function_call", "tool_call"), _CALL),
    **dict.fromkeys(("tool", "function", "observation", "observations", "ipython"), "tool"),
    **dict.fromkeys(("tool_response", "function_response"), "tool"),
}
REASONING = ("reasoning_content", "thinking", "reasoning")
"""The names of an answer's reasoning, in a turn or in a row."""
_COMMON_KEYS = frozenset(("role", "from", "content", "value", "name", *TURN_KEYS))
_KEYS = {
    "system": _COMMON_KEYS,
    "user": _COMMON_KEYS,
    "tool": _COMMON_KEYS | {"tool_call_id"},
    "assistant": _COMMON_KEYS | {*REASONING, "tool_calls", "function_call", "refusal", ACCEPTED},
}
"""The keys that are read from a turn of each role."""
MEDIA_NOTE = (
    "Audio and video are not supported, and only training and evaluation read images, in user turns"
)
_MEDIA = ("image", "audio", "video", "file", "document")
_PART_KEYS = {
    *("text", "value", "refusal", "thinking", "thought", "thoughtSignature", "signature"),
    *("cache_control", "annotations", "citations", "toolUse", "functionCall", *TURN_KEYS, *_MEDIA),
}
"""The keys of content parts that have no `type`."""
_PART_TYPE = re.compile(r"(\w+_)?(text|thinking|reasoning|refusal|function|call|tool_\w+)")
_SPEECH_KEYS = ("content", "value", "refusal", "tool_calls", "function_call", *REASONING)
_CALL_KEYS = ("id", "type", "name", "function", *ARGUMENTS)
_RESULT_KEYS = ("result", "output", "response")
_USER_KEYS = ("human", "user", "input")
_ASSISTANT_KEYS = ("assistant", "gpt", "bot", "output")


def is_chat(value: Any) -> bool:
    """Return whether a parsed value is a turn, or a list of turns."""
    turns = list(map(parsed, value)) if isinstance(value, list) else [value]
    others = [turn for turn in turns if not (has_keys(turn, "role") or has_keys(turn, "from"))]
    return len(others) < len(turns) and all(map(is_item, others))


def is_dialogue(value: Any) -> bool:
    """Return whether a value is a chat, and not an object such as `{"from": "Hull", ...}`."""
    if not is_chat(value):
        return False
    turns = list(map(parsed, value)) if isinstance(value, list) else [value]
    if not any(key in turn for turn in turns for key in _SPEECH_KEYS):
        return False
    roles = (str(turn.get("role") or turn.get("from")).strip().lower() for turn in turns)
    return any(role in ROLES for role in roles) or has_keys(turns[0], "role", "content")


def read_turns(value: Any, name: str, cells: Cells) -> list[Turn]:
    """Parse the chat in the field `name`, noting in `cells` what it omits. Raises `BadRowError`."""
    value = parsed(value)
    if isinstance(value, dict) and is_chat(value):
        value = [value]
    if isinstance(value, list) and value and isinstance(value[0], str):
        value = list(map(parsed, value))  # A `datasets` column of type `Json`.
    if not isinstance(value, list) or not all(isinstance(raw, dict) for raw in value):
        raise BadRowError("bad_messages", f"has no list of turns in {name!r}")
    check_turns(value, name)
    # A JSON export of a Parquet file keeps its padding, which shows on the first turn.
    is_padded = cells.is_padded or bool(value and value[0].get("tool_calls", ()) is None)
    # In the Responses API, the reasoning, the text and each call of one turn are separate items.
    has_items = any(map(is_item, value))
    if has_items:
        entries = (as_entry(raw, name, cells) if is_item(raw) else raw for raw in value)
        value = [entry for entry in entries if entry is not None]
    turns: list[Turn] = []
    previous: Turn = {}
    for raw in value:
        role = raw.get("role")
        is_plain = len(raw) == 2 and isinstance(raw.get("content"), str)
        if is_plain and role in ("user", "assistant", "system"):
            new = [{"role": role, "content": raw["content"]}]
        else:
            new = _normalize(raw, name, cells, is_padded=is_padded)
        is_adjacent = bool(turns) and turns[-1]["role"] == new[0]["role"] == "assistant"
        if is_adjacent and (has_items or _continues(turns[-1], new[0], previous, raw)):
            turns[-1] = join_turns(turns[-1], new.pop(0), cells)
        turns += new
        previous = raw
    _sort_results(turns)
    return turns


def _sort_results(turns: list[Turn]) -> None:
    """Put tool results in the order of their calls, since most chat templates show no call IDs."""
    for index, turn in enumerate(turns):
        ids = [call.get("id") for call in turn.get("tool_calls", ())]
        span = slice(index + 1, index + 1 + len(ids))
        results = turns[span]
        if None not in ids and all(one.get("tool_call_id") in ids for one in results):
            turns[span] = sorted(results, key=lambda one: ids.index(one["tool_call_id"]))


def _normalize(raw: Turn, name: str, cells: Cells, *, is_padded: bool) -> list[Turn]:
    """Convert one entry of a chat, which may stand for several turns."""
    # In Parquet, every turn has the union of all turns' fields, with nulls for missing ones.
    raw = {key: value for key, value in raw.items() if not is_absent(value)}
    given = raw.get("role") or raw.get("from")
    if given is None and (pair := _read_pair(raw, name, cells)):
        return pair
    role = ROLES.get(str(given).strip().lower())
    if role is None:
        why = f"has a turn with the unknown role {str(given)!r} in {name!r}, expected one of "
        raise BadRowError("bad_messages", why + ", ".join(ROLES))
    role, raw = _with_usual_keys(role, raw)
    content = raw.get("content", raw.get("value"))
    results: list[Turn] = []
    if role == _CALL:
        turn = read_call_turn(content, name, is_padded=is_padded)
    elif role == "tool":
        turn = {"role": role, "content": _result_text(content, name, is_padded=is_padded)}
    elif role == "assistant" and _is_data(content):
        turn = {"role": role, "content": json_text(content)}
    else:
        turn = {"role": role, "content": content}
        if isinstance(content, list):
            separator = _part_separator(raw, content)
            turn["content"] = [_with_marker(part, role, name, cells) for part in content]
            results = _read_parts(turn, name, is_padded=is_padded, separator=separator)
    if turn["role"] == "assistant":
        _add_answer_fields(turn, raw, name, cells, is_padded=is_padded)
    note_unused_masks(raw, turn["role"], name, cells)
    turn["content"] = _text(turn["content"], name)
    for key in ("name", "tool_call_id") if role == "tool" else ("name",):
        if not is_blank(raw.get(key)):
            turn[key] = str(raw[key])
    _note_other_keys(raw, _KEYS[turn["role"]], name, cells)
    return results if results and not turn["content"] else [*results, turn]


def _with_usual_keys(role: str, raw: Turn) -> tuple[str, Turn]:
    """Move a call or a result that stands beside the role to `tool_calls` or `content`."""
    content = raw.get("content", raw.get("value"))
    if role == "tool" and content is None:
        return role, {"content" if key in _RESULT_KEYS else key: one for key, one in raw.items()}
    if role == _CALL and is_blank(content) and (raw.get("tool_calls") or raw.get("function_call")):
        return "assistant", raw
    call = {key: raw[key] for key in _CALL_KEYS if key in raw}
    others = {key: value for key, value in raw.items() if key not in call}
    # An assistant's `name` is the speaker's, and its `parameters` may be those of sampling.
    is_call = role == "assistant" and {"name", "arguments"} <= call.keys()
    if role == _CALL and call.keys() & {"name", "function"}:
        is_call = is_blank(content) or not call.keys().isdisjoint(ARGUMENTS)
        arguments = parsed(content)
        if not is_call and isinstance(arguments, dict) and not _names(arguments, call.get("name")):
            return "assistant", others | {"content": "", "tool_calls": call | {"args": arguments}}
    return ("assistant", {"tool_calls": call} | others) if is_call else (role, raw)


def _names(content: Turn, function: Any) -> bool:
    """Return whether a call's content is the whole call, and not just the arguments."""
    return is_call_list(content) or content.get("name") == function or "function" in content


def _part_separator(raw: Turn, parts: list[Any]) -> str:
    """Return the text between content parts: a line break as in vLLM, or none as in Tinker.

    The chat templates of the models that read images also put none.
    """
    are_outputs = all(isinstance(p, dict) and p.get("type") == "output_text" for p in parts)
    return "" if are_outputs or "trainable" in raw or any(map(_is_image, parts)) else "\n"


def _is_data(content: Any) -> bool:
    """Return whether a turn's content is an object or a list of them, and not content parts."""
    if has_media(content):
        return False
    if isinstance(content, dict):
        return not (("text" in content or content.get("type") == "text") and _is_part(content))
    return isinstance(content, list) and bool(content) and not any(map(_is_part, content))


def _is_part(value: Any) -> bool:
    """Return whether a value is a content part, unlike `{"text": "Hull", "label": "LOC"}`."""
    if not isinstance(value, dict):
        return True
    if kind := value.get("type"):
        return _is_media(value) or _PART_TYPE.fullmatch(str(kind)) is not None
    return all(key in _PART_KEYS or is_blank(member) for key, member in value.items())


def has_media(value: Any) -> bool:
    """Return whether a value holds bytes, or a content part with an image, audio or video."""
    if isinstance(value, dict):
        is_part = _is_media(value) and value["type"] in value
        return is_part or any(map(has_media, value.values()))
    return any(map(has_media, value)) if isinstance(value, list) else isinstance(value, bytes)


def _read_pair(raw: Turn, name: str, cells: Cells) -> list[Turn]:
    """Convert a round that is written as `{"human": ..., "assistant": ...}`."""
    if not any(key in raw for key in _USER_KEYS):
        return []
    _note_other_keys(raw, frozenset(("system", *_USER_KEYS, *_ASSISTANT_KEYS)), name, cells)
    keys = {"system": ("system",), "user": _USER_KEYS, "assistant": _ASSISTANT_KEYS}
    texts = {role: next((raw[k] for k in keys[role] if k in raw), None) for role in keys}
    return [
        {"role": role, "content": _text(text, name)}
        for role, text in texts.items()
        if role == "user" or not is_blank(text)
    ]


def _note_other_keys(raw: Turn, known: frozenset[str], name: str, cells: Cells) -> None:
    # The other keys of an answer or a result are logs, which may name any file.
    is_prompt = known.isdisjoint(("tool_calls", "tool_call_id"))
    for key, value in raw.items():
        if key not in known and (is_prompt or "image" in str(key)):
            cells.turn_values.append((f"{name}.{key}", value))
        if key not in known and looks_meaningful(key, value):
            cells.notes.append(f"The key {key!r} in the turns of {name!r} is not used.")


def _add_answer_fields(turn: Turn, raw: Turn, name: str, cells: Cells, *, is_padded: bool) -> None:
    for key in REASONING:
        if not is_blank(raw.get(key)):
            turn["reasoning_content"] = _text(raw[key], name, key)
            break
    calls = raw.get("tool_calls") or raw.get("function_call")
    is_padding = isinstance(calls, dict) and not any(calls.values())
    if (
        not is_blank(calls)
        and not is_padding
        and (calls := read_calls(calls, name, is_padded=is_padded))
    ):
        turn["tool_calls"] = calls
    if is_blank(turn["content"]) and not is_blank(raw.get("refusal")):
        turn["content"] = raw["refusal"]
    if turn["content"] is None and len(turn) > 2:
        turn["content"] = ""
    if isinstance(accepted := raw.get(ACCEPTED), list) and accepted:
        turn[ACCEPTED] = [_text(text, name, ACCEPTED) for text in accepted]
    if (weight := turn_weight(raw, name, cells)) is not None:
        turn["weight"] = weight


def _read_parts(turn: Turn, name: str, *, is_padded: bool, separator: str = "\n") -> list[Turn]:
    """Replace a turn's content parts by their text. Return the tool results among them."""
    texts: list[str] = []
    results: list[Turn] = []
    parts = turn["content"]
    for item in parts:
        part = item if isinstance(item, dict) else {"text": item}
        kind = str(part.get("type") or "text")
        keys = ("text", "value", "refusal", "thinking")
        value = next((part[key] for key in keys if part.get(key) is not None), None)
        if _is_media(part):
            why = (
                f"has a turn in {name!r} whose `content` has a part of type {kind!r}. {MEDIA_NOTE}"
            )
            raise BadRowError("not_text", why)
        if kind in ("tool_use", "tool_call") and turn["role"] == "assistant":
            calls = read_calls(value or part.get("tool_call") or part, name, is_padded=is_padded)
            turn.setdefault("tool_calls", []).extend(calls)
        elif kind == "tool_result":
            text = _result_text(part.get("content"), name, is_padded=is_padded)
            identity = {"tool_call_id": str(part["tool_use_id"])} if part.get("tool_use_id") else {}
            results.append({"role": "tool", "content": text, **identity})
        elif kind in ("thinking", "reasoning") and turn["role"] == "assistant":
            turn["reasoning_content"] = turn.get("reasoning_content", "") + _text(value, name)
        else:
            texts.append(_text(value, name))
    turn["content"] = separator.join(texts) if parts else None
    return results


def _is_image(part: Any) -> bool:
    return isinstance(part, dict) and part.get("type") in ("image", "image_url", "input_image")


def _with_marker(part: Any, role: str, name: str, cells: Cells) -> Any:
    """Replace a user's image part with the text that stands for it, if images are read."""
    if role != "user" or cells.image_folder is None or not _is_image(part):
        return part
    text = part_text(part, name, cells.image_folder)
    cells.num_image_parts += text == PLACEHOLDER
    return text


def _is_media(part: Turn) -> bool:
    return str(part.get("type")).removeprefix("input_").removesuffix("_url") in _MEDIA


def _result_text(value: Any, name: str, *, is_padded: bool) -> str:
    """Return a tool result as text. A structured result becomes JSON."""
    if value is None or isinstance(value, str):
        return value or ""
    parts = value if isinstance(value, list) else []
    if parts and all(
        isinstance(p, dict) and (p.get("type") in ("text", "input_text") or _is_media(p))
        for p in parts
    ):
        turn: Turn = {"role": "tool", "content": parts}
        _read_parts(turn, name, is_padded=is_padded)
        return str(turn["content"])
    return json.dumps(json_value(value, is_padded=is_padded), ensure_ascii=False)


def _text(value: Any, name: str, key: str = "content") -> str:
    if isinstance(value, dict):  # One content part.
        value = value.get("text")
    if not isinstance(value, str | int | float) or is_absent(value):
        raise BadRowError("not_text", f"has a turn in {name!r} whose `{key}` is not text")
    return str(value)


def _continues(first: Turn, second: Turn, *raws: Turn) -> bool:
    """Return whether two assistant entries are pieces of one turn, as ms-swift writes them."""
    has_own_loss = any(raw.get(key) is not None for raw in raws for key in ("loss", "loss_scale"))
    return "tool_calls" in second or (has_own_loss and "tool_calls" not in first)


def join_turns(first: Turn, second: Turn, cells: Cells) -> Turn:
    """Join two pieces of one assistant turn. It gets the lower of their weights."""
    turn = first | second
    for key in ("content", "reasoning_content", "tool_calls"):
        if key in first and key in second:
            turn[key] = first[key] + second[key]
    weights = [first.get("weight", 1), second.get("weight", 1)]
    if "tool_calls" in first and "weight" not in second:
        weights.pop()  # In ms-swift, the first of several calls sets the weight of all.
    if len(set(weights)) > 1:
        turn["weight"] = min(weights)
        cells.notes.append("An assistant turn whose pieces differ in weight gets the lowest one.")
    return turn


def split_turns(
    turns: Sequence[Message], name: str, *, is_open: bool
) -> tuple[Turns, Message | None, bool]:
    """Return a chat's prompt, its last unmasked assistant turn, and whether all are masked.

    With `is_open`, a chat that does not end with an assistant turn is a prompt without an answer.
    Raises `BadRowError` if there is no question.
    """
    if not turns:
        raise BadRowError("no_answer", f"has no turns in {name!r}")
    asked = (i for i, t in enumerate(turns) if t["role"] == "user" and not is_blank(t["content"]))
    first = next(asked, len(turns))
    answers = [index for index, turn in enumerate(turns) if turn["role"] == "assistant"]
    unmasked: list[int] = []
    end = len(turns)
    has_answer = bool(answers) and (not is_open or answers[-1] == end - 1)
    if has_answer:
        unmasked = [i for i in answers if i > first and turns[i].get("weight", 1) > 0]
        end = (unmasked or answers)[-1]
    if end <= first:
        raise BadRowError("no_question", f"has no user turn to answer in {name!r}")
    if turns[end - 1]["role"] == "assistant" and "tool_calls" not in turns[end - 1]:
        why = (
            f"has no user turn between its last two assistant turns in {name!r}. Join them into "
            "one turn"
        )
        raise BadRowError("no_question", why)
    return tuple(turns[:end]), turns[end] if unmasked else None, has_answer and not unmasked
