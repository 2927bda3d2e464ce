"""Reads how a model was prompted in training from the text files that its trainer left with it.

These are ms-swift's `args.json`, the YAML configs of LLaMA-Factory and Axolotl, and megadistill's
`system_prompt.txt`. Pickles such as `training_args.bin` are never opened.
"""

import json
import logging
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.tokenizer_location import trainer_output
from megadistill.config.core_yaml import read_foreign_yaml
from megadistill.data.rows.prompt_formats import (
    NAMED_FORMATS,
    VICUNA_SYSTEM,
    PromptFormat,
    parse_pattern,
)
from megadistill.data.tokens.tokenizer_files import chat_templates
from megadistill.models.convert.model_card import CARD_FILE

log = logging.getLogger(__name__)

SYSTEM_FILE = "system_prompt.txt"
"""The file of a returned model that holds the system prompt of its domain."""
PATTERN_FILE = "prompt_pattern.txt"
"""The file beside it that holds the fixed text of the domain's user messages."""
_FILES = ("args.json", "sft_args.json", "*.yaml", "*.yml", CARD_FILE)
_CARD_YAML = (
    re.compile(r"See axolotl config.*?```yaml\n(.*?)\n```", re.DOTALL),
    re.compile(r"\A---\n(.*?)\n---", re.DOTALL),
)
_FACTORY_FORMATS = {
    "alpaca": (
        "{system}### Instruction:\n{prompt}\n\n### Response:\n",
        NAMED_FORMATS["alpaca"].gaps["start>user"].partition("###")[0],
    ),
    "vicuna": ("{system}USER: {prompt} ASSISTANT:", VICUNA_SYSTEM),
}
"""LLaMA-Factory's templates that belong to no model, each with its default system prompt."""
Settings = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerRecord:
    """The prompt settings in a trainer's files."""

    origin: str = ""
    """The trainer and its file, for messages."""
    system_prompt: str | None = None
    prompt_format: PromptFormat | None = None
    input_separator: str | None = None
    placeholders: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The Chinese and the English value of each text that the trainer replaced."""
    applies_template: bool = False
    """Whether the trainer rendered a row's prompt and answer with the model's chat template."""
    splits_texts: bool = False
    """Whether it did so even for rows that were already in another format."""


def read_trainer_record(directory: Path) -> TrainerRecord:
    """Read the first record in a model's directory, or else in that of its Trainer run."""
    folders = list(filter(None, (directory, trainer_output(directory))))
    for file in (f for name in _FILES for folder in folders for f in sorted(folder.glob(name))):
        try:
            for settings in _settings_in(file):
                if record := _record_of(settings, directory):
                    return replace(record, origin=f"{record.origin}'s {file.name}")
        except (OSError, ValueError, RecursionError) as error:
            log.warning(
                "%s: cannot be read: %s. If it records a system prompt or a prompt format, pass "
                "--system-prompt or --prompt-format.",
                file,
                " ".join(str(error).split()).removesuffix("."),
            )
    return TrainerRecord()


def _settings_in(file: Path) -> Iterator[Settings]:
    if file.suffix == ".json":
        trees = [json.loads(file.read_bytes())]
    elif file.name == CARD_FILE:
        text = file.read_text(encoding="utf-8-sig", errors="replace")
        matches = filter(None, (regex.search(text) for regex in _CARD_YAML))
        trees = [tree for match in matches for tree in read_foreign_yaml(match[1])]
    else:
        trees = read_foreign_yaml(file.read_bytes())
    return (tree for tree in trees if isinstance(tree, dict))


def _record_of(settings: Settings, directory: Path) -> TrainerRecord | None:
    keys = settings.keys()
    tags = _listed(settings.get("tags"))
    if "swift_version" in keys or ("system" in keys and keys & {"template", "template_type"}):
        return _swift(settings)
    is_factory = "template" in keys and keys & {"model_name_or_path", "finetuning_type", "stage"}
    if is_factory or "default_system" in keys or "llama-factory" in tags:
        return _llama_factory(settings, directory)
    if "megadistill" in tags:
        file = directory / SYSTEM_FILE
        system = file.read_text(encoding="utf-8") if file.is_file() else None
        return TrainerRecord(
            origin="megadistill", system_prompt=system, applies_template=True, splits_texts=True
        )
    datasets = [one for one in _listed(settings.get("datasets")) if isinstance(one, dict)]
    if "base_model" in keys and datasets:
        first, *others = (_axolotl(one.get("type")) for one in datasets)
        if any(other != first for other in others):
            raise ValueError("its datasets have different prompt formats")
        return first
    return None


def _swift(settings: Settings) -> TrainerRecord:
    system = _text(settings, "system")
    prompt_format = None
    if settings.get("use_chat_template") is False:  # The rows show the format, if there is one.
        return TrainerRecord(origin="ms-swift", placeholders=_swift_names(settings))
    if settings.get("template", settings.get("template_type")) == "default":
        prompt_format = parse_pattern("### Human:\n{prompt}\n\n### Assistant:\n")
        system = "You are a helpful assistant." if system is None else system
    return TrainerRecord(
        origin="ms-swift",
        placeholders=_swift_names(settings),
        system_prompt=system,
        prompt_format=prompt_format,
        input_separator="\n",
        applies_template=True,
    )


def _swift_names(settings: Settings) -> dict[str, tuple[str, str]]:
    """Read the values that ms-swift puts into its self-cognition rows."""
    names = {}
    for placeholder, key in (("{{NAME}}", "model_name"), ("{{AUTHOR}}", "model_author")):
        given = _listed(settings.get(key)) or [settings.get(key)]
        if values := [one for one in given if isinstance(one, str) and one]:
            names[placeholder] = (values[0], values[-1])
    return names


def _llama_factory(settings: Settings, directory: Path) -> TrainerRecord:
    if settings.get("stage") == "pt":
        return TrainerRecord(origin="LLaMA-Factory")
    system = _text(settings, "default_system")
    prompt_format = None
    if known := _FACTORY_FORMATS.get(str(settings.get("template"))):
        pattern, default = known
        parsed = parse_pattern(pattern)
        # It saves these templates with the tokenizer, but a merge may have taken the base model's.
        if parsed.gaps["user>assistant"].strip() not in str(chat_templates(directory)):
            prompt_format = PromptFormat(
                {**parsed.gaps, "start>user": default + parsed.gaps["start>user"]}
            )
    return TrainerRecord(
        origin="LLaMA-Factory",
        system_prompt=system,
        prompt_format=prompt_format,
        input_separator="\n",
        applies_template=True,
    )


def _axolotl(kind: object) -> TrainerRecord:
    """Read the `type` of one of Axolotl's datasets."""
    record = TrainerRecord(origin="Axolotl")
    if isinstance(kind, dict):
        system = _text(kind, "system_prompt")
        opening = (_text(kind, "system_format") or "{system}") if system else ""
        full = parse_pattern(opening + (_text(kind, "format") or "{instruction} {input} "))
        bare = parse_pattern(opening + (_text(kind, "no_input_format") or "{instruction} "))
        prompt_format = PromptFormat(bare.gaps, full.input_separator, full.input_gaps)
        return replace(record, system_prompt=system, prompt_format=prompt_format)
    if kind in ("alpaca", "alpaca:instruct", "gpteacher"):
        return replace(record, prompt_format=NAMED_FORMATS["alpaca"])
    if str(kind).startswith("chat_template"):
        return replace(record, applies_template=True)
    if kind in (None, "completion", "input_output"):
        return record
    raise ValueError(f"megadistill does not know the format of the dataset type {kind!r}")


def _text(settings: Settings, key: str) -> str | None:
    value = settings.get(key)
    if value is not None and not isinstance(value, str):
        raise ValueError(f"found {value!r:.60} in `{key}`, expected text")
    return value


def _listed(value: object) -> list[Any]:
    return value if isinstance(value, list) else []
