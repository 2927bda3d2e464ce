"""Carries a row's prefill in its prompt's options, so that the student and teachers all read it."""

import re
from dataclasses import replace

from megadistill.config.rows import Message
from megadistill.types import ChatOptions

_VARIABLE = "megadistill_prefill"
"""The key among the template's variables, which are stored and sent along with every prompt."""


def prefill_of(options: ChatOptions) -> str:
    """Return the text that the model continues after the generation prompt, if any."""
    return str(options.variables.get(_VARIABLE, ""))


def with_prefill(options: ChatOptions, text: str) -> ChatOptions:
    """Return the options with this prefill. An empty text removes theirs."""
    others = {name: value for name, value in options.variables.items() if name != _VARIABLE}
    return replace(options, variables=others | ({_VARIABLE: text} if text else {}))


def continuation(prefill: str, answer: Message, *, prompt_opens_thought: bool) -> tuple[str, str]:
    """Divide a turn that begins with `prefill` into its given text and the text to train on.

    A prefill that the answer repeats appears once. A thought that it leaves open is continued with
    the answer's reasoning, or else closed without a loss, so that the model keeps thinking.
    """
    text = answer["content"]
    if (reasoning := answer.get("reasoning_content")) and "</think>" not in text:
        text = f"<think>\n{reasoning.strip()}\n</think>\n\n{text}"
    is_in_thought = prompt_opens_thought or "<think>" in prefill
    if is_in_thought and "</think>" not in prefill:
        if "</think>" not in text:
            return f"{prefill.rstrip()}\n</think>\n\n", text
        text = text.lstrip().removeprefix("<think>").lstrip()
        begun = prefill.rpartition("<think>")[2].strip()
    else:  # No thought can follow the start of an answer.
        text = text.partition("</think>")[2].lstrip() if "</think>" in text else text
        begun = prefill.rpartition("</think>")[2].strip()
    is_inside_word = re.fullmatch(r"\w\w", begun[-1:] + text.lstrip()[len(begun) :][:1], re.ASCII)
    if begun and text.lstrip().startswith(begun) and not is_inside_word:
        text = text.lstrip().removeprefix(begun)
        text = text.lstrip() if prefill[-1].isspace() else text
    return prefill, text
