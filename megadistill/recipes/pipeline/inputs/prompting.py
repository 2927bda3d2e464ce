"""Decides how a specialist is prompted, so that it gets the tokens that it was trained on.

A prompt format becomes the chat template of a linked copy of the specialist, from which every
resulting model inherits it. A system prompt becomes a setting of the domain's sources.
"""

import json
import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import jinja2

from megadistill.common.locate import locate
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.locks import held_lock
from megadistill.common.utils.model_files import read_settings, read_text
from megadistill.config import cache_dir, resolve_path
from megadistill.config.data import FileSource, RowsSource, Source
from megadistill.config.diagnose import DiagnosisConfig
from megadistill.config.domain import DomainConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.prompt_formats import NAMED_FORMATS, PromptFormat, parse_pattern
from megadistill.data.rows.rendered import Rendered
from megadistill.data.shared_text import FIELD
from megadistill.data.sources import for_split, source_rows
from megadistill.data.tokens.controls import PROMPT_MARKERS
from megadistill.data.tokens.format_template import added_bos, format_template
from megadistill.data.tokens.tokenizer import thinking_variables
from megadistill.data.tokens.tokenizer_files import DEFAULT, chat_templates
from megadistill.data.tokens.vocabularies import describe_tokens
from megadistill.launch.runtime.processes import say
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.models.weights.adjusted import SOURCE_FILE, Adjustment, adjusted_model
from megadistill.recipes.pipeline.inputs.domain_sources import names_fields, with_fields
from megadistill.recipes.pipeline.inputs.prompt_markers import prompt_markers
from megadistill.recipes.pipeline.inputs.shown_format import ShownFormat, shown_format
from megadistill.recipes.pipeline.inputs.trainer_files import (
    PATTERN_FILE,
    SYSTEM_FILE,
    TrainerRecord,
    read_trainer_record,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)


PROMPTING = "prompting"
"""The name under which a pipeline stores its `Prompting`."""
FORMAT_NAMES = ("own", "base", "rows", *NAMED_FORMATS)
MIN_SHARE = 0.9
"""The share of the rendered prompts that a template must reproduce to count as their format."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompting:
    """How the specialist's prompts differ from its chat template applied to the domain's rows."""

    template: str | None = None
    system_prompt: str | None = None
    reading: dict[str, str] = field(default_factory=dict)
    """Other settings for the domain's sources."""
    placeholders: dict[str, tuple[str, str]] = field(default_factory=dict)
    markers: tuple[str, ...] = ()
    """The special tokens that stay tokens in a user's turn."""
    message_pattern: str | None = None
    """The fixed text of the domain's user turns, which would be wrong around other requests."""
    messages: tuple[str, ...] = ()
    """Sentences for the log that say what was chosen, and why."""
    warnings: tuple[str, ...] = ()

    def model(self, name: str, parent: Path | None = None) -> str:
        """Return a model, or its copy with these changes, in `parent` or else in the cache."""
        if self.template is None and not self.markers:
            return name
        directory = resolve_model(name)
        if (directory / SOURCE_FILE).is_file():
            name = (directory / SOURCE_FILE).read_text(encoding="utf-8")
        settings = dict(read_settings(directory / "tokenizer_config.json"))
        texts = {}
        if self.template is not None:
            texts["chat_template.jinja"] = self.template
            settings.pop("chat_template", None)  # Some tools would prefer it.
        if self.markers:
            settings[PROMPT_MARKERS] = self.markers
        texts["tokenizer_config.json"] = json.dumps(settings, indent=2)
        folder = (parent or cache_dir() / "adjusted") / "templates"
        borrowed = {key: _stored(text, folder) for key, text in texts.items()}
        return str(
            adjusted_model(directory, Adjustment(borrowed=borrowed), name=name, parent=parent)
        )

    def source(self, source: Source) -> Source:
        """Fill in the settings that a source leaves at their defaults."""
        if not isinstance(source, RowsSource):
            return source
        settings: dict[str, object] = {
            **self.reading,
            "system_prompt": self.system_prompt or None,
            "placeholders": self.placeholders,
        }
        own = source.model_dump(exclude_defaults=True)
        return source.model_copy(update={k: v for k, v in settings.items() if k not in own})

    def domain(self, domain: DomainConfig) -> DomainConfig:
        """Fill in the settings of both of a domain's sources."""
        test = domain.test and self.source(domain.test)
        return domain.model_copy(update={"source": self.source(domain.source), "test": test})

    def usage_notes(self) -> Iterator[str]:
        """Say how to prompt the returned model. Its card shows this, so it quotes no data."""
        if self.template is not None:
            yield (
                "The model's chat template, in chat_template.jinja, is the format that the "
                "specialist was trained on. Send it ordinary chat messages, without that format."
            )
            if (separator := self.reading.get("input_separator", "")).strip():
                yield f"In a message, put {separator!r} between an instruction and its input."
        if self.message_pattern:
            yield (
                "Requests from the domain were trained and measured with a fixed text, which the "
                f"chat template does not add. Write them as the model's {PATTERN_FILE} shows, with "
                f"your own words in place of {FIELD}."
            )
        if self.system_prompt:
            yield (
                f"The domain was measured with the system prompt in the model's {SYSTEM_FILE}. "
                "Send it with requests from the domain, because the chat template does not add it."
            )


def _stored(text: str, folder: Path) -> Path:
    """Write a text only once, because the name of a model's copy depends on its files' times."""
    file = folder / content_hash(text)
    folder.mkdir(parents=True, exist_ok=True)
    with held_lock(folder / ".lock", best_effort=True):
        if not file.exists():
            write_atomic(file, text)
    return file


def format_setting(value: str) -> str:
    """Check a `prompt_format`, and replace a file's path by its text. Raises `ValueError`."""
    if value.lower() in FORMAT_NAMES:
        return value.lower()
    if "{" not in value and os.path.isfile(path := resolve_path(value)):  # noqa: PTH113 - never raises
        value = read_text(Path(path), "a prompt format").removeprefix("\ufeff")
    if _is_jinja(value):
        return value
    if "{" not in value:
        raise ValueError(
            f"--prompt-format: found {value!r:.200}, expected one of {', '.join(FORMAT_NAMES)}, "
            "a text with {prompt}, or a file with such a text or a Jinja chat template."
        )
    value = value if "\n" in value else value.replace("\\n", "\n")
    try:
        parse_pattern(value)
    except ValueError as error:
        raise ValueError(f"--prompt-format: {error}") from None
    return value


def as_trained[Prompted: (RecoverConfig, DiagnosisConfig)](
    config: Prompted, prompting: Prompting | None = None, parent: Path | None = None
) -> Prompted:
    """Return a config whose specialist and domain follow its prompting, and log the choices."""
    prompting = prompting or choose_prompting(config)
    for message in prompting.messages:
        say(message)
    for warning in prompting.warnings:
        log.warning("%s", warning)
    key = "specialist" if isinstance(config, RecoverConfig) else "model"
    changes = {
        key: prompting.model(getattr(config, key), parent),
        "domain": config.domain and prompting.domain(config.domain),
        "system_prompt": prompting.system_prompt,
    }
    return config.model_copy(update=changes)


def choose_prompting(config: RecoverConfig | DiagnosisConfig) -> Prompting:
    """Follow the settings, or else the trainer's files, or else the rows. Raises `ValueError`."""
    model = config.specialist if isinstance(config, RecoverConfig) else config.model
    setting = config.prompt_format and format_setting(config.prompt_format)
    record = read_trainer_record(locate("model", model))
    is_pattern = setting and setting not in FORMAT_NAMES and not _is_jinja(setting)
    reading = {"text_format": setting} if setting and is_pattern else {}
    shown = None
    if config.domain is not None and config.domain.documents is None:
        source = Prompting(reading=reading).source(config.domain.source)
        if isinstance(source := with_fields(source, "domain.source"), RowsSource):
            shown = shown_format(source)
    templates = _Templates(model, config.base, config.enable_thinking)
    is_overruled = record.splits_texts or (record.applies_template and shown and shown.is_beside)
    if setting and setting != "rows":
        prompting = templates.of_setting(setting)
    elif not setting and record.prompt_format is not None:
        prompting = templates.of_format(record.prompt_format, record.origin)
    elif shown is None:
        if setting:
            raise ValueError(
                "--prompt-format: found 'rows', but the rows of --domain show no known format. "
                "Write it out, as in 'Q: {prompt}\\nA: {answer}'."
            )
        prompting = Prompting()
    elif not setting and is_overruled:
        message = (
            f"Using the specialist's chat template, going by {record.origin}. If it was trained "
            f"on the column {shown.column!r} as it is, add --prompt-format rows."
        )
        prompting = Prompting(messages=(message,))
    else:
        assert config.domain is not None
        prompting = _with_column(templates.of_rows(shown), shown, config.domain)
    if record.input_separator is not None:
        reading["input_separator"] = record.input_separator
    prompting = replace(prompting, reading=reading | prompting.reading)
    own = getattr(config.domain and config.domain.source, "system_prompt", None)
    prompting = _with_placeholders(prompting, record)
    if shown is not None and (not shown.is_beside or "prompt" in prompting.reading):
        prompting = _with_pattern(prompting, shown.message_pattern)
    prompting = _with_markers(prompting, model, config.base, config.domain)
    return _with_system(prompting, config.system_prompt if own is None else own, record)


def _with_placeholders(prompting: Prompting, record: TrainerRecord) -> Prompting:
    messages = (
        f"Replacing {name} with {' or '.join(dict.fromkeys(values))}, from {record.origin}."
        for name, values in record.placeholders.items()
    )
    return replace(
        prompting, placeholders=record.placeholders, messages=(*prompting.messages, *messages)
    )


def _with_pattern(prompting: Prompting, pattern: str | None) -> Prompting:
    if pattern is None:
        return prompting
    message = (
        f"The domain's messages have the form {pattern!r:.400}. The chat template does not add "
        "this text, so send it with requests from the domain."
    )
    return replace(prompting, message_pattern=pattern, messages=(*prompting.messages, message))


def _with_markers(
    prompting: Prompting, model: str, base: str, domain: DomainConfig | None
) -> Prompting:
    if domain is None or domain.documents is not None:
        return prompting
    source = with_fields(prompting.source(domain.source), "domain.source")
    if not (isinstance(source, RowsSource) and (markers := prompt_markers(model, base, source))):
        return prompting
    message = f"Reading {describe_tokens(list(markers))} in prompts as special tokens."
    return replace(prompting, markers=markers, messages=(*prompting.messages, message))


def _with_system(prompting: Prompting, setting: str | None, record: TrainerRecord) -> Prompting:
    if setting is not None or not record.system_prompt:
        return prompting if setting is None else replace(prompting, system_prompt=setting)
    message = (
        f"Using the system prompt {record.system_prompt!r:.200}, from {record.origin}, for domain "
        "rows that have none. Change it with --system-prompt."
    )
    messages = (*prompting.messages, message)
    return replace(prompting, system_prompt=record.system_prompt, messages=messages)


def _with_column(prompting: Prompting, shown: ShownFormat, domain: DomainConfig) -> Prompting:
    """Read the rows from their rendered column if possible, since others may lack some of it."""
    if not shown.is_beside or (prompting.template is None and not shown.has_other_turns):
        return prompting
    sources = (domain.source, for_split(domain.test, "test") if domain.test else domain.source)
    if shown.is_complete and all(_can_read(source, shown.column) for source in sources):
        answer = {"answer": shown.answer_column} if shown.answer_column else {}
        reading = prompting.reading | {"prompt": shown.column} | answer
        messages = (*prompting.messages, f"Reading the domain's prompts from {shown.column!r}.")
        return replace(prompting, reading=reading, messages=messages)
    if not shown.has_other_turns or prompting.warnings:
        return prompting
    warning = (
        f"The domain's prompts differ from those in the column {shown.column!r}, on which the "
        "specialist may have been trained. Check them with `recover --dry-run`."
    )
    return replace(prompting, warnings=(warning,))


def _can_read(source: Source, column: str) -> bool:
    """Return whether a source has this column, and leaves the choice of its fields open."""
    if not isinstance(source, FileSource) or names_fields(source):
        return False
    first = next(source_rows(source), None)
    return first is not None and column in standard_values(first, source)


def _is_jinja(text: str) -> bool:
    return "messages" in text and ("{%" in text or "{{" in text)


@dataclass(frozen=True, slots=True)
class _Templates:
    """Makes chat templates for one specialist."""

    model: str
    base: str
    enable_thinking: bool | None

    def of_setting(self, setting: str) -> Prompting:
        if setting == "own":
            return Prompting()
        if setting == "base":
            setting = chat_templates(resolve_model(self.base)).get(DEFAULT, "")
            if not setting:
                raise ValueError(f"--prompt-format: found 'base', but {self.base} has no template")
        elif not _is_jinja(setting):
            return self.of_format(NAMED_FORMATS.get(setting) or parse_pattern(setting))
        chat = [{"role": "user", "content": "?"}]
        try:
            load_tokenizer(self.model).apply_chat_template(chat, chat_template=setting)
        except (jinja2.TemplateError, TypeError) as error:
            raise ValueError(f"--prompt-format: is not a valid chat template: {error}") from None
        return Prompting(template=setting)

    def of_format(self, prompt_format: PromptFormat, origin: str | None = None) -> Prompting:
        tokenizer = load_tokenizer(self.model)
        separator = prompt_format.input_separator
        message = f"Using the prompt format {str(prompt_format)!r}"
        if origin is not None:
            message += f", from {origin}. To use the chat template, add --prompt-format own"
        return Prompting(
            template=format_template(prompt_format, tokenizer, thinks=bool(self.enable_thinking)),
            reading={} if separator is None else {"input_separator": separator},
            messages=(f"{message}.",),
        )

    def of_rows(self, shown: ShownFormat) -> Prompting:
        """Keep the specialist's template, unless the rows' format reproduces more prompts."""
        tokenizer = load_tokenizer(self.model)
        origin = f"the column {shown.column!r}"
        prompting = self.of_format(shown.prompt_format, origin)
        share = self._share(shown.examples, tokenizer, prompting.template)
        own_share = self._share(shown.examples, tokenizer, None)
        # Without known markers, gaps that vary hold data, which must not enter a template.
        is_guess = shown.examples[0].markup == "labels" and share < MIN_SHARE
        if own_share >= min(share, MIN_SHARE) or is_guess:
            prompting = Prompting(messages=("Using the specialist's chat template.",))
            share = own_share
        warning = (
            f"The prompt format in use reproduces only {share:.0%} of the prompts in {origin}. Set "
            "the format that the specialist was trained on with --prompt-format."
        )
        warnings = (warning,) if share < MIN_SHARE else ()
        return replace(prompting, system_prompt=shown.system_prompt, warnings=warnings)

    def _share(
        self, examples: Sequence[Rendered], tokenizer: PreTrainedTokenizerBase, template: str | None
    ) -> float:
        """Return the share of the examples' prompts that a template, or the model's, renders."""
        bos = added_bos(tokenizer)
        count = 0
        for example in examples:
            with suppress(jinja2.TemplateError, TypeError, ValueError):
                text = tokenizer.apply_chat_template(
                    [dict(turn) for turn in example.turns[:-1]],
                    chat_template=template,
                    tokenize=False,
                    add_generation_prompt=True,
                    **thinking_variables(self.enable_thinking),
                )
                prompt = str(text).removeprefix(bos)
                expected = example.prompt.removeprefix(bos)
                # A generation prompt may open the answer's thought.
                is_start = (expected + example.answer).startswith(prompt)
                count += is_start and prompt.startswith(expected.rstrip(" "))
        return count / len(examples)
