"""The note that an engine keeps with a sequence, from which any rank can rebuild its `Prompt`."""

import datetime
import json

from megadistill.types import ChatOptions, Int32Array, Prompt, Target


def note_of(prompt: Prompt) -> str:
    """Encode everything but the prompt's token IDs, which the engine has anyway."""
    chat = prompt.chat
    target = prompt.target
    values = {
        "id": prompt.id,
        "pool": prompt.pool,
        "messages": prompt.messages,
        "answer": prompt.answer,
        "answer_fields": dict(prompt.answer_fields),
        "tools": chat.tools,
        "variables": dict(chat.variables),
        "date": chat.date and chat.date.isoformat(),
        "target": target and (target.token_ids, target.weights),
    }
    if prompt.columns:
        values["columns"] = dict(prompt.columns)
    if prompt.teacher_prompts:
        values["teacher_prompts"] = dict(prompt.teacher_prompts)
    return json.dumps(values)


def prompt_of(note: str, token_ids_P: Int32Array) -> Prompt:
    """Invert `note_of`."""
    values = json.loads(note)
    date = values["date"] and datetime.date.fromisoformat(values["date"])
    target = values["target"]
    return Prompt(
        id=values["id"],
        pool=values["pool"],
        messages=tuple(values["messages"]),
        token_ids=tuple(token_ids_P.tolist()),
        answer=values["answer"],
        answer_fields=values["answer_fields"],
        chat=ChatOptions(tools=tuple(values["tools"]), variables=values["variables"], date=date),
        target=target and Target(token_ids=tuple(target[0]), weights=tuple(target[1])),
        columns=values.get("columns", {}),
        teacher_prompts=values.get("teacher_prompts", {}),
    )
