"""Turns a row's thinking on or off."""

from dataclasses import replace

from megadistill.data.records import Record
from megadistill.data.tokens.template import ChatTemplate


def mode_variables(*, thinks: bool) -> dict[str, bool]:
    """Return a chat template's variables. Granite 3 and DeepSeek call the switch `thinking`."""
    return {"enable_thinking": thinks, "thinking": thinks}


def in_mode(record: Record, *, thinks: bool) -> Record:
    """Set a row's own switch, which overrides that of the run."""
    variables = {**record.template_kwargs, **mode_variables(thinks=thinks)}
    return replace(record, template_kwargs=variables)


def has_thinking_switch(template: ChatTemplate) -> bool:
    """Return whether the two modes give the model different prompts."""
    turns = [{"role": "user", "content": "Why?"}]
    on, off = (
        template.render(turns, add_generation_prompt=True, **mode_variables(thinks=thinks))
        for thinks in (True, False)
    )
    return on != off
