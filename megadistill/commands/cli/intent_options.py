"""The options that say what a fine-tune was meant to change."""

from typing import Annotated

from typer import Option

from megadistill.config.intent import ScopeName

Scope = Annotated[
    ScopeName | None,
    Option(
        "--scope",
        metavar="SCOPE",
        help="The replies that the fine-tune is meant to change. requests, the default, means "
        "those to its own kind of request, system_prompt all under its system prompt, as for a "
        "character, and everywhere the voice of all, as for a name or a language.",
    ),
]
ChangedAbilities = Annotated[
    list[str] | None,
    Option(
        metavar="NAME,...",
        help="Abilities that were changed on purpose, such as thinking or language. They are not "
        "probed or restored.",
    ),
]
