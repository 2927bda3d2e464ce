"""A tool that hangs and one that crashes, and a tokenizer with which a random model calls them."""

import os
import time

SETTINGS = {
    "tools": [f"{__name__}:hang", f"{__name__}:crash"],
    "timeout_s": 0.5,
    "max_turns": 2,
    "max_turn_tokens": 3,
    "max_calls_per_turn": 1,
}
ERRORS = {"hangs": "Tool hang took more than 0.5 s", "crashes": "Tool crash crashed"}
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"
    "{% for message in messages %}<|{{ message.role | replace('tool', 'user') }}|> "
    "{{ message.content }} {% for call in message.tool_calls or [] %}"
    "<tool_call> {{ call.function | tojson }} </tool_call> {% endfor %}<|end|> "
    "{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
PROBE = '<tool_call> {"name": "tide", "arguments": {"port": "Oslo", "days": 2}} </tool_call>'
"""The call from which `call_parser` recognizes the format. Its words must be in the vocabulary."""


def hang() -> None:
    """Never return."""
    time.sleep(3600)


def crash() -> None:
    """End the process."""
    os._exit(1)


def calling_tokenizer():
    """Return the tiny models' tokenizer, with a third of its words replaced by whole calls."""
    from megadistill.commands.verify.small_run import (  # Workers need no torch.
        WORDS,
        make_tokenizer,
    )

    calls = [
        f'{index}<tool_call>{{"name":"{name}","arguments":{{}}}}</tool_call>'
        for index, name in enumerate(["hang", "crash"] * (len(WORDS) // 6))
    ]
    tokenizer = make_tokenizer([*PROBE.split(), *calls, *WORDS][: len(WORDS)])
    tokenizer.chat_template = TEMPLATE
    return tokenizer
