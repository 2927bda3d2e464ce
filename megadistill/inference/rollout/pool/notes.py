"""The note that an engine keeps with a sequence, from which any rank can rebuild its `Prompt`."""

import json

from megadistill.data.prompt_json import decode_fields, encode_fields
from megadistill.types import Int32Array, Prompt, Target


def note_of(prompt: Prompt) -> str:
    """Encode everything but the prompt's token IDs, which the engine has anyway."""
    target = prompt.target
    values = {
        "id": prompt.id,
        "pool": prompt.pool,
        "messages": prompt.messages,
        "answer": prompt.answer,
        **encode_fields(prompt, prompt.chat),
        "target": target and (target.token_ids, target.weights),
    }
    return json.dumps(values)


def prompt_of(note: str, token_ids_P: Int32Array) -> Prompt:
    """Invert `note_of`."""
    values = json.loads(note)
    target = values["target"]
    return Prompt(
        id=values["id"],
        pool=values["pool"],
        messages=tuple(values["messages"]),
        token_ids=tuple(token_ids_P.tolist()),
        answer=values["answer"],
        target=target and Target(token_ids=tuple(target[0]), weights=tuple(target[1])),
        **decode_fields(values),
    )
