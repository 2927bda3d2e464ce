"""Gives a newly written model one chat template and all of its vocabulary files.

A directory can hold a template in four places, and each tool prefers another: transformers'
tokenizers take `chat_template.jinja`, its processors and hence vLLM take `chat_template.json`, and
llama.cpp takes the entry in `tokenizer_config.json`.
"""

import json
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.tokenizer_location import TOKENIZER, has_tokenizer
from megadistill.data.tokens.tokenizer_files import (
    DEFAULT,
    TOKEN_SETTINGS,
    VOCABULARY_FILES,
    chat_templates,
    stored_vocabulary,
)
from megadistill.models.architectures.families import FAMILIES, text_family

_KEY = "chat_template"
_PROCESSOR_TEMPLATE = "chat_template.json"
_TOKENIZER_CONFIG = "tokenizer_config.json"


def template_edits(
    directory: Path, templates: Mapping[str, str] | None = None
) -> dict[str, str | None]:
    """Return the new text of each file that must change, or None if it must be deleted.

    Afterward, every tool finds `templates`, by default those that megadistill itself reads.
    """
    own = chat_templates(directory)
    templates = own if templates is None else templates
    if DEFAULT not in templates:
        return {}
    holders = {
        name: settings
        for name in (_TOKENIZER_CONFIG, "processor_config.json", _PROCESSOR_TEMPLATE)
        if _KEY in (settings := read_settings(directory / name))
    }
    others = [settings[_KEY] for name, settings in holders.items() if name != _TOKENIZER_CONFIG]
    if text_family(read_settings(directory / "config.json")) not in (None, *FAMILIES):
        others = []  # In families such as LLaVA, only the processor's template handles images.
    is_consistent = own == templates and all(other == templates[DEFAULT] for other in others)
    if is_consistent and not (directory / _template_file(DEFAULT)).is_file():
        return {}  # This older layout also suits tools that know no template files.
    edits: dict[str, str | None] = {
        _template_file(name): template
        for name, template in templates.items()
        if not (directory / _template_file(name)).is_file()
    }
    for name, settings in holders.items():
        del settings[_KEY]
        text = json.dumps(settings, indent=2, ensure_ascii=False) + "\n"
        edits[name] = None if name == _PROCESSOR_TEMPLATE else text
    return edits


def keep_one_template(directory: Path, templates: Mapping[str, str] | None = None) -> None:
    """Apply `template_edits` to a newly written model."""
    for name, text in template_edits(directory, templates).items():
        file = directory / name
        if text is None:
            file.unlink()
        else:
            file.parent.mkdir(exist_ok=True)
            file.write_text(text, encoding="utf-8")


def add_vocabulary_files(directory: Path, models: Iterable[Path]) -> None:
    """Copy the files that a newly written model lacks from models with the same vocabulary.

    transformers 5 saves only `tokenizer.json`, but llama.cpp needs `tokenizer.model` for the
    families that use SentencePiece. A directory without any vocabulary gets the first model's.
    """
    patterns = [pattern for pattern in VOCABULARY_FILES if pattern not in TOKEN_SETTINGS]
    for model in models:
        files = {file for pattern in patterns for file in model.glob(pattern) if file.is_file()}
        missing = [file for file in files if not (directory / file.name).exists()]
        if missing and (not has_tokenizer(directory) or _same_vocabulary(directory, model)):
            for file in missing:
                shutil.copyfile(file, directory / file.name)


def _same_vocabulary(first: Path, second: Path) -> bool:
    if not all((model / TOKENIZER).is_file() for model in (first, second)):
        return False
    return stored_vocabulary(first / TOKENIZER) == stored_vocabulary(second / TOKENIZER)


def _template_file(name: str) -> str:
    if Path(name).name != name:
        raise ValueError(f"{_TOKENIZER_CONFIG}: a chat template is named {name!r}. Rename it.")
    return "chat_template.jinja" if name == DEFAULT else f"additional_chat_templates/{name}.jinja"
