"""Carries a row's prefill in its prompt's options, so that the student and teachers all read it."""

from dataclasses import replace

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
