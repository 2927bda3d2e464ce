"""An mkdocs hook that generates the command-line and configuration references.

The pages are built from the Typer application and the JSON schemas, and are not committed. The hook
also replaces links to `results/`, which is not part of the site.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import typer
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from megadistill.commands import cli  # noqa: F401 - registers the commands
from megadistill.commands.cli.application import app
from megadistill.commands.cli.help_pages import SECTIONS
from megadistill.config import KINDS, json_schema
from megadistill.config.merging import REPLACE

Schema = Mapping[str, Any]
TITLES = {
    "run": "Training runs",
    "eval": "Evaluations",
    "refine": "Refinements",
    "prepare": "Data preparation",
    "campaign": "Campaigns",
    "study": "Studies",
    "prompts": "Generated prompts",
    "questions": "Questions about documents",
    "recover": "Recover",
    "specialize": "Specialize",
    "fit": "Fits",
    "diagnose": "Diagnose",
}
HELP_WIDTH = 100
MAX_DEFAULT_LENGTH = 60
RESULTS_LINK = re.compile(r"\[([^\]]+)\]\((?:\.\./)+(results/[^)#]+)[^)]*\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages to the site."""
    pages: dict[str, Iterator[str]] = {
        kind: config_page(TITLES[kind], json_schema(model)) for kind, model in KINDS.items()
    }
    pages["cli"] = cli_page()
    for name, lines in pages.items():
        files.append(File.generated(config, f"reference/{name}.md", content="\n".join(lines)))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each link to `results/` with its text and the file's path in the repository."""
    return RESULTS_LINK.sub(r"\1 (`\2` in the repository)", markdown)


def cli_page() -> Iterator[str]:
    """Yield the help of every visible command as Markdown, grouped by task."""
    root: Any = typer.main.get_command(app)  # Typer has no public names for its Click classes
    context = root.context_class(root, info_name="megadistill", terminal_width=HELP_WIDTH)
    yield "# Command line\n"
    for heading, names in SECTIONS.items():
        yield f"## {heading}\n"
        for name in names:
            yield from command_help(root.commands[name], name, context)


def command_help(command: Any, name: str, parent: Any) -> Iterator[str]:
    """Yield the help of a command, followed by that of its visible subcommands."""
    context = command.context_class(command, info_name=name, parent=parent)
    yield f"### {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    for child_name, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from command_help(child, child_name, context)


def config_page(title: str, schema: Schema) -> Iterator[str]:
    """Yield the Markdown for one kind of file: its top-level keys, then each section."""
    yield f"# {title}\n\n{schema.get('description', '')}\n"
    yield from key_table(schema)
    for name, definition in sorted(schema.get("$defs", {}).items()):
        yield f"\n## {name}\n\n{definition.get('description', '')}\n"
        if definition.get("properties", {}).keys() - {REPLACE}:
            yield from key_table(definition)
        else:
            yield f"Type: {describe_type(definition)}"


def key_table(schema: Schema) -> Iterator[str]:
    """Yield a table of an object's keys."""
    yield "| Key | Type | Default | Meaning |\n| --- | --- | --- | --- |"
    required = schema.get("required", [])
    for key, value in schema.get("properties", {}).items():
        if key == REPLACE:  # The page on configuration explains it once.
            continue
        if key in required:
            default = "required"
        else:
            default = format_value(value["default"]) if "default" in value else ""
        meaning = value.get("description", "").replace("\n", " ").replace("|", "\\|")
        yield f"| `{key}` | {describe_type(value)} | {default} | {meaning} |"


def describe_type(value: Schema) -> str:
    """Return the type of a key, with a link if the type has its own section."""
    if "$ref" in value:
        name = value["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    for combinator in ("anyOf", "oneOf", "allOf"):
        if combinator in value:
            return " or ".join(describe_type(option) for option in value[combinator])
    if "const" in value:
        return format_value(value["const"])
    if "enum" in value:
        return ", ".join(format_value(option) for option in value["enum"])
    if value.get("type") == "array":
        return f"list of {describe_type(value['items'])}" if "items" in value else "list"
    for inner in (value.get("additionalProperties"), *value.get("patternProperties", {}).values()):
        if isinstance(inner, dict):
            return f"mapping to {describe_type(inner)}"
    return str(value.get("type", "any")) + describe_bounds(value)


def describe_bounds(value: Schema) -> str:
    """Return the bounds of a number."""
    signs = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
    return "".join(f" {sign} {value[key]}" for key, sign in signs.items() if key in value)


def format_value(value: object) -> str:
    """Return a JSON value as inline code, or an ellipsis if it is too long for a table."""
    text = json.dumps(value, ensure_ascii=False)
    return f"`{text}`" if len(text) <= MAX_DEFAULT_LENGTH else "..."
