"""Reads the fields that can accompany any row layout: system prompt, history, tools and labels.

These names are also ordinary words. A `history` that is a patient's history, or a `label` that is a
topic, does not have the expected shape, so it stays unused and the user is told.
"""

import re
from typing import Any

from megadistill.config.rows import Tool
from megadistill.data.readers.class_labels import ClassIndex
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.limits import check_turns
from megadistill.data.readers.literals import parsed
from megadistill.data.rows import responses_api
from megadistill.data.rows.cells import Cells, as_scalar, as_text, is_blank, json_value
from megadistill.data.rows.chats import MEDIA_NOTE, REASONING, Turn, is_chat, read_turns
from megadistill.data.rows.drafts import Draft
from megadistill.data.rows.images import image_files
from megadistill.data.rows.layouts import CHOSEN, RATINGS, REJECTED, input_text
from megadistill.data.rows.masks import excludes_answer, mask_turns, select_turns
from megadistill.data.rows.tool_calls import are_tools, read_tools
from megadistill.data.rows.unfinished import is_unfinished
from megadistill.data.rows.unused import is_switch

SYSTEMS = ("system", "system_prompt")
TEMPLATE_KWARGS = "chat_template_kwargs"
_MEDIA = ("images", "image", "videos", "video", "audios", "audio")
_PLACEHOLDER = re.compile(r"<(image|video|audio)>")
_OBJECTS = re.compile(r"""[\s\["']*\{""")


def add_context(draft: Draft, cells: Cells, name: str) -> None:
    """Put the text of the field `name` before the last question."""
    value = cells.take(name)
    parts = value if isinstance(value, list) else [value]
    texts = [input_text(part, name) for part in parts if not is_blank(part)]
    for turn in reversed(draft.turns):
        if turn["role"] == "user":
            turn["content"] = "\n\n".join([*texts, turn["content"]])
            return


def add_system_and_history(draft: Draft, cells: Cells) -> None:
    """Put the row's system prompt and history before its turns. A chat's own system turn wins."""
    turns = draft.turns
    count = len(turns)
    if cells.find(("history",)) and draft.rendered is None:
        start = 1 if turns and turns[0]["role"] == "system" else 0
        turns[start:start] = _read_history(cells)
    name = cells.find(SYSTEMS)
    has_own = bool(turns) and turns[0]["role"] == "system"
    text = cells.settings.system_prompt
    if not has_own or is_blank(turns[0]["content"]):
        if name and isinstance(cells.peek(name), str):
            text = cells.take(name)
        if text and has_own:
            turns[0] = turns[0] | {"content": text}
        # Some formats, such as Gemma's, have the system prompt inside the first user turn.
        elif text and not (draft.rendered and text.strip() in draft.rendered.prompt):
            turns.insert(0, {"role": "system", "content": text})
    if draft.num_context:
        draft.num_context += len(turns) - count


def _read_history(cells: Cells) -> list[Turn]:
    history = parsed(cells.peek("history"))
    if not isinstance(history, list) or any(isinstance(item, str) for item in history):
        return []
    cells.used.add("history")
    if is_chat(history) or all(isinstance(item, dict) for item in history):
        return read_turns(history, "history", cells)
    if not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in history):
        why = f"has {str(history)[:60]} in 'history', expected pairs of a question and its answer"
        raise BadRowError("bad_messages", why)
    check_turns(history * 2, "history")
    return [
        {"role": role, "content": as_text(text, "history")}
        for pair in history
        for role, text in zip(("user", "assistant"), pair, strict=True)
    ]


def add_reasoning(draft: Draft, cells: Cells) -> None:
    """Give the row's reasoning to its answer, unless the answer has its own."""
    name = cells.find(REASONING)
    answer = draft.turns[-1] if name and draft.turns else {}
    if name is None or answer.get("role") != "assistant":
        return
    text = cells.peek(name)
    has_own = "reasoning_content" in answer or "</think>" in answer["content"]
    if isinstance(text, str) and not is_switch(text) and not has_own:
        answer["reasoning_content"] = cells.take(name)


def apply_masks(draft: Draft, cells: Cells) -> None:
    """Apply a row's loss masks, and mask a cut-off answer. Call it before any turns are added."""
    if draft.is_ground_truth or not any(turn["role"] == "assistant" for turn in draft.turns):
        return
    if draft.answer_name is None:
        mask_turns(draft.turns, cells)
    select_turns(draft.turns, cells)
    draft.is_bad |= is_unfinished(cells, draft.name, draft.answer_name)
    draft.is_bad |= excludes_answer(cells, has_answer_field=draft.answer_name is not None)


def apply_preference(draft: Draft, cells: Cells) -> None:
    """Mask the turns that must not be trained on: bad answers, and the context of a chosen one."""
    turns = draft.turns
    rejected = cells.find(REJECTED)
    is_pair = rejected is not None and not isinstance(as_scalar(cells.peek(rejected)), int | float)
    if is_pair:
        cells.used.update(REJECTED)
        cells.notes.append(f"Only the chosen answers are used, and never those in {rejected!r}.")
    is_rejected = draft.name in REJECTED or draft.answer_name in REJECTED
    draft.is_bad |= _is_labeled_bad(draft, cells) or is_rejected
    if not (is_pair or draft.is_bad or draft.num_context or draft.name in CHOSEN):
        return
    # A rated answer is everything after the last question, including its tool calls.
    asked = max((i + 1 for i, turn in enumerate(turns) if turn["role"] == "user"), default=0)
    if draft.is_bad:
        cells.notes.append("Answers that are rejected, masked or labeled as bad are not used.")
        del turns[asked:]
        draft.is_open = True
    for turn in turns[: draft.num_context or asked]:
        if turn["role"] == "assistant":
            turn.setdefault("weight", 0)
            turn["weight"] *= not draft.is_bad


def _is_labeled_bad(draft: Draft, cells: Cells) -> bool:
    name = cells.find(("kto_tag", "label"))
    if name is None or name == draft.answer_name:  # A class to predict is not a rating.
        return False
    value = cells.peek(name)
    label = as_scalar(value.name if isinstance(value, ClassIndex) else value)
    # Next to a question and its answer, a number is more likely a class or an option's index.
    has_own_answer = draft.answer_name is None and draft.turns[-1:] != [] and not draft.is_question
    is_rating = name == "kto_tag" or draft.answer_name == "completion" or draft.name == "query"
    is_rating |= has_own_answer and draft.turns[-1]["role"] == "assistant"
    if is_rating and isinstance(label, str):
        label = RATINGS.get(label.lower(), label)
    if isinstance(label, bool) or (is_rating and label in (0, 1, -1)):
        cells.used.add(name)
        if label <= 0:
            cells.notes.append(
                f"Rows with {label!r} in {name!r} are taken to have a bad answer. If that field is "
                "a class and not a rating, list it in `ignore`."
            )
        return bool(label <= 0)
    if name == "kto_tag":
        why = f"has {cells.peek(name)!r} in 'kto_tag', expected true or false"
        raise BadRowError("bad_label", why)
    if is_rating:
        cells.notes.append(
            f"{name!r} has other values than true and false, and those rows are trained on. To "
            "exclude a bad answer, label it false."
        )
    return False


def read_row_tools(draft: Draft, cells: Cells, name: str) -> tuple[Tool, ...]:
    """Read the tool definitions in the field `name`, or where OpenAI, slime or NeMo put them."""
    others = {"input.messages": ["input.tools"], "messages": ["functions"]}.get(draft.name, [])
    if draft.name == responses_api.INPUT:
        others = [responses_api.TOOLS]
    found = cells.find((name, *others)) or _find_metadata_tools(cells)
    if found is None:
        return ()
    value = cells.peek(found)
    first = value[0] if isinstance(value, list) else value
    if name == "tools" and not isinstance(first, dict) and not _OBJECTS.match(str(first)):
        if parsed(value) == [] or value == "null":
            cells.used.add(found)
        return ()
    tools = read_tools(cells.take(found), found, is_padded=cells.is_padded)
    if found == responses_api.TOOLS:  # NeMo Gym does not show `strict` to the model.
        tools = tuple(map(_without_strict, tools))
    shown = draft.rendered.prompt if draft.rendered else ""
    return () if shown and all(_is_defined_in(shown, tool) for tool in tools) else tools


def _find_metadata_tools(cells: Cells) -> str | None:
    """Return slime's field if it has definitions. Other datasets list only names there."""
    name = cells.find(("metadata.tools",)) if "metadata" in cells.values else None
    if name is None or not are_tools(cells.peek(name)):
        return None
    return name


def _without_strict(tool: Tool) -> Tool:
    return {**tool, "function": {k: v for k, v in tool["function"].items() if k != "strict"}}


def _is_defined_in(prompt: str, tool: Tool) -> bool:
    """Look for a tool's definition. Its name alone may be an ordinary word, such as `search`."""
    name = tool["function"]["name"]
    signs = (f'"{name}"', f"'{name}'", tool["function"].get("description"))
    return name in prompt and any(sign and str(sign) in prompt for sign in signs)


def read_template_kwargs(cells: Cells) -> dict[str, Any]:
    """Read the row's variables for the chat template, including verl's `enable_thinking`."""
    variables = {}
    if cells.find(("enable_thinking",)):
        value = as_scalar(cells.take("enable_thinking"))
        if value not in (True, False):
            why = f"has {value!r} in 'enable_thinking', expected true or false"
            raise BadRowError("bad_template_kwargs", why)
        variables["enable_thinking"] = bool(value)
    if name := cells.find((TEMPLATE_KWARGS, f"apply_{TEMPLATE_KWARGS}")):  # The second is slime's.
        value = parsed(cells.take(name))
        if not isinstance(value, dict):
            why = f"has {str(value)[:60]!r} in {name!r}, expected an object"
            raise BadRowError("bad_template_kwargs", why)
        variables |= json_value(value, is_padded=True)
    return variables


def read_prefill(cells: Cells) -> str:
    """Read the text that the row's last answer continues, if it has a field of its own."""
    is_text = cells.find(("prefill",)) and isinstance(cells.peek("prefill"), str)
    return str(cells.take("prefill")) if is_text else ""


def reject_media(draft: Draft, cells: Cells) -> None:
    """Raise `BadRowError` if the row has images that were not read, or its text refers to media."""
    if name := image_files(cells):
        why = (
            f"has images in {name!r}, which only training and evaluation read. Remove that field, "
            "or set `images: []` in the source"
        )
        raise BadRowError("not_text", why)
    name = cells.find(_MEDIA)
    if name is None or parsed(cells.peek(name)) == []:
        return
    if any(_PLACEHOLDER.search(turn["content"]) for turn in draft.turns):
        why = f"has media in {name!r}. {MEDIA_NOTE}"
        raise BadRowError("not_text", why)


def fill_placeholders(draft: Draft, cells: Cells) -> None:
    """Replace the source's `placeholders` in the text of every turn."""
    for name, value in cells.settings.placeholders.items():
        chinese, other = (value, value) if isinstance(value, str) else value
        for turn in draft.turns:
            text = turn["content"]
            is_chinese = re.search("[\u4e00-\u9fff]", text)
            turn["content"] = text.replace(name, chinese if is_chinese else other)
