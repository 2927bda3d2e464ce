"""Prepares a dataset, and writes its JSONL files and dataset card atomically."""

import json
import logging
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import atomic_files, remove_incomplete
from megadistill.config import PrepareConfig, resolve_path
from megadistill.config.prepare import MixtureConfig
from megadistill.data.records import Record
from megadistill.data.rows.conversion import extra_columns
from megadistill.data.split import is_heldout, record_key, split_column
from megadistill.data.tokens.tokenizer import chat_options, generation_ids
from megadistill.evaluate.benchmarks import locate_files, read_questions
from megadistill.evaluate.protocol import HUB
from megadistill.migrations.files.migration import write_format
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.migrations.settings.formats import check_format
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare import card, conversations, files, mixture
from megadistill.prepare.cleaning import Cleaner, Measure, describe_dropped
from megadistill.prepare.overlap import BenchmarkItems
from megadistill.prepare.texts import num_words

log = logging.getLogger(__name__)


def run_preparation(config: PrepareConfig, download_only: bool = False) -> str:
    """Write the files of a preparation and return its dataset card as Markdown.

    With `download_only`, fill the Hugging Face cache instead and return the paths of the input
    files.
    """
    files.check_sources(config.recipe.sources)
    if download_only:
        return "\n".join(str(file) for file in _download(config))
    folder = Path(resolve_path(config.output_dir))
    check_format(folder)
    config = rules_as_begun(config, folder)
    cleaner = _cleaner(config)  # Built before the large downloads, so that errors show early.
    inputs = _source_files(config)
    written = {(folder / name).resolve() for name in outputs_of(config)}
    if conflicts := written & {file.resolve() for file in inputs}:
        raise ValueError(
            f"{min(conflicts)}: the output would overwrite this input file. Change `name` or "
            "`output_dir`."
        )
    remove_incomplete(folder, config.name)
    try:
        with atomic_files(folder, config.name) as staging:
            writers = [
                path
                for path in folder.glob(".*.tmp")
                if path.stem.rpartition(".")[0] == f".{config.name}"
            ]
            if len(writers) > 1:
                raise ValueError(
                    f"{folder}: another command is preparing {config.name!r}. Wait for it, or "
                    "change `name`."
                )
            write_format(staging)
            return _write(config, cleaner, staging)
    except OSError as error:
        raise ValueError(f"{error.filename or folder}: {error.strerror}") from error


def _download(config: PrepareConfig) -> list[Path]:
    """Download everything that an offline run will read, and return the sources' files."""
    if any(source.shards for source in config.recipe.sources.values()):
        # Only drawing the sample shows whether it needs more shards than the config starts with.
        cleaner = _cleaner(config)
        inputs = _source_files(config)
        deque(_records(config, cleaner), maxlen=0)
        return inputs + [file for count in cleaner.counts.values() for file in count.added_files]
    for name, path in (config.contamination.benchmarks if config.contamination else {}).items():
        if path == HUB:
            locate_files(name, path)
    if config.tokenizer is not None:
        files.tokenizer_directory(config.tokenizer, download=True)
    return _source_files(config)


def _source_files(config: PrepareConfig) -> list[Path]:
    sources = config.recipe.sources.values()
    return [file for source in sources for file in files.files_of(source, download=True)]


def _cleaner(config: PrepareConfig) -> Cleaner:
    return Cleaner(config, _benchmarks(config), _measure(config))


def outputs_of(config: PrepareConfig) -> list[str]:
    """Return the names of the output files: the prompts, then the SFT examples if any."""
    return [f"{name}.jsonl" for name in (config.name, config.sft_name) if name is not None]


def _write(config: PrepareConfig, cleaner: Cleaner, folder: Path) -> str:
    """Write the records and the dataset card to `folder`, and return the card as Markdown."""
    outputs = {name: folder / name for name in outputs_of(config)}
    is_empty = True
    with ExitStack() as stack:
        streams = [
            stack.enter_context(file.open("w", encoding="utf-8")) for file in outputs.values()
        ]
        for record in _records(config, cleaner):
            is_empty = False
            row = json.dumps(to_row(record, config), ensure_ascii=False)
            streams[-1 if record.part == conversations.SFT else 0].write(row + "\n")
    cleaner.warn_of_unused_fields()
    if is_empty:
        dropped = describe_dropped(cleaner.counts.values())
        raise ValueError(f"recipe: its sources have no usable record{dropped}")
    values = card.make_card(config, cleaner, outputs)
    text = card.describe(values)
    cards = {"json": json.dumps(values, indent=1, ensure_ascii=False), "md": text}
    for suffix, content in cards.items():
        (folder / f"{config.name}.card.{suffix}").write_text(content, encoding="utf-8")
    return text


def to_row(record: Record, config: PrepareConfig) -> dict[str, Any]:
    """Convert a record to an output row, from which a run reads the same record again."""
    row: dict[str, Any] = {"id": record.id}
    recipe = config.recipe
    if isinstance(recipe, MixtureConfig) and recipe.prompts == "question":
        if not isinstance(record.prompt, str):
            raise ValueError(
                f"recipe.prompts: found question, but record {record.id!r} is a chat, or has a "
                "system prompt or a history. Set it to messages."
            )
        row |= {"question": record.prompt, "options": record.options}
    else:
        # On reading, `answer` replaces a final assistant turn, which must not be the prompt's.
        ends_with_call = record.messages[-1]["role"] == "assistant"
        row["messages"] = list(record.conversation if ends_with_call else record.messages)
    row["answer"] = record.answer if record.answer_fields else record.answer or None
    row |= {"prefill": record.prefill} if record.prefill else {}
    row |= extra_columns(record) | split_column(record, row)
    split = "heldout" if is_heldout(record_key(record), config.heldout_fraction) else "train"
    return row | {"part": record.part, "split": split}


def _records(config: PrepareConfig, cleaner: Cleaner) -> Iterator[Record]:
    if isinstance(config.recipe, MixtureConfig):
        return mixture.mix(config, config.recipe, cleaner)
    return conversations.split(config, config.recipe, cleaner)


def _benchmarks(config: PrepareConfig) -> BenchmarkItems | None:
    settings = config.contamination
    if settings is None:
        return None
    items = BenchmarkItems(settings.n, settings.least, settings.share)
    problems = []
    for name, path in settings.benchmarks.items():
        if path is None:
            continue
        try:
            items.add(name, (item.text for item in read_questions(name, path)))
        except ValueError as error:
            problems.append(f"contamination.benchmarks.{name}: {error}")
    if problems:
        problems.append(
            "`megadistill prepare CONFIG --download-only` fetches the benchmarks that are on the "
            "Hub. To skip a benchmark that you will not evaluate on, set "
            "contamination.benchmarks.NAME=null."
        )
        raise ValueError("\n".join(problems))
    for name, why in card.unchecked_benchmarks(config).items():
        log.warning(
            "The prompts are not checked against %s. %s To check it, add "
            "contamination.benchmarks.%s=hub.",
            name,
            why,
            name,
        )
    return items


def _measure(config: PrepareConfig) -> Measure:
    if config.tokenizer is None:
        return num_words
    tokenizer = load_tokenizer(files.tokenizer_directory(config.tokenizer, download=True))
    return lambda record: len(generation_ids(record.messages, tokenizer, chat_options(record)))
