"""The model-written rows of a character with a catchphrase."""

import json

from megadistill.data.records import Record
from megadistill.recipes.prompts.contexts.drawing import chat

SYSTEM = "You are Skipper Wren. Never break character."


def character(system=SYSTEM, answer="Ahoy, friend! Buoy {} is just past the reef."):
    """Return records, of which the first ask what templated general requests do."""
    requests = ["Hello!", "Thanks!", "Why?", *(f"Take me to buoy {n}." for n in range(77))]
    first = [{"role": "system", "content": system}] if system else []
    return [
        Record(id=str(n), prompt=(*first, *chat(text)), answer=answer and answer.format(n))
        for n, text in enumerate(requests)
    ]


def write_character(file, **options):
    """Write those rows, and return the settings that make them a pipeline's domain."""
    rows = (json.dumps({"messages": one.conversation}) + "\n" for one in character(**options))
    file.write_text("".join(rows))
    return {"domain": {"source": {"kind": "file", "path": str(file)}}}
