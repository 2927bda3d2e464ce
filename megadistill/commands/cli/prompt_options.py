"""The options that say how a fine-tuned model is prompted."""

from typing import Annotated

from typer import Option

SystemPrompt = Annotated[
    str | None,
    Option(
        metavar="TEXT",
        help="The system prompt of the domain rows that have none. Defaults to the one that the "
        "model's trainer recorded.",
    ),
]
PromptFormat = Annotated[
    str | None,
    Option(
        metavar="FORMAT",
        help="The model's training format: a name such as alpaca or chatml, a text with "
        "{prompt}, a Jinja file, own for its chat template, or base for the base model's. By "
        "default, it follows from its trainer's files and the domain rows.",
    ),
]
