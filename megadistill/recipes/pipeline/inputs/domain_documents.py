"""Detects whether a domain consists of documents instead of prompts."""

from contextlib import suppress
from itertools import islice
from pathlib import Path

from megadistill.config.data import CustomSource, DatasetSource, FileSource, RowsSource, Source
from megadistill.config.domain import DomainConfig
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.data.readers.paths import DOCUMENTS_ADVICE, suffix_of
from megadistill.data.rows.document_rows import (
    SAMPLE_ROWS,
    are_messages,
    document_column,
    names_prompt,
)
from megadistill.data.sources import source_rows
from megadistill.prepare.documents.folders import first_lines, list_files
from megadistill.recipes.pipeline.inputs.domain_sources import name_of, with_fields

KEY = "domain.documents."
MIN_ROWS = 4
"""A data file with fewer rows may hold the settings of a documentation site."""


def documents_domain(config: PipelineConfig) -> DomainConfig | None:
    """Return a pipeline's domain if it consists of documents."""
    domain = config.domain if isinstance(config, RecoverConfig | SpecializeConfig) else None
    return domain if domain and domain.documents else None


def document_files(config: PipelineConfig, key: str) -> list[Path]:
    """List the documents that the source under a config key is read from."""
    domain = documents_domain(config) if key == "domain.source" else None
    reads_files = domain and domain.documents and not domain.documents.column
    return list_files(domain.source).documents if domain and reads_files else []


def find_documents(
    source: Source, prompt_format: str | None = None, *, may_be_prompts: bool = True
) -> dict[str, str] | None:
    """Return the settings that read a source as documents, or None if it seems to have prompts."""
    if not isinstance(source, RowsSource) or names_prompt(source):
        return None
    if not _has_examples(source) and (files := list_files(source).documents):
        is_list = len(files) == 1 and suffix_of(files[0]) == ".txt"
        return None if is_list and are_messages(first_lines(files[0]), share=0.7) else {}
    try:
        rows = list(islice(source_rows(source), SAMPLE_ROWS))
        column = document_column(source, rows, prompt_format, may_be_prompts=may_be_prompts)
    except ValueError:
        return None  # The checks of the inputs report it.
    with suppress(ValueError):
        named = with_fields(source, "domain.source") if column else None
        if isinstance(named, FileSource) and named.answer:  # Such as a text's `category`.
            return None
    return {"column": column} if column else None


def _has_examples(source: FileSource | DatasetSource | CustomSource) -> bool:
    """Return whether a path reads as a dataset, in which case any text files are its notes."""
    with suppress(ValueError):
        if list_files(source).is_converted:
            return False
    with suppress(ValueError):
        if len(list(islice(source_rows(source), MIN_ROWS))) == MIN_ROWS:
            with_fields(source, "domain.source")
            return True
    return False


def reject_documents(source: Source, key: str, prompt_format: str | None = None) -> None:
    """Raise `ValueError` if a source that must have prompts seems to have documents."""
    if (settings := find_documents(source, prompt_format)) is not None:
        column = settings.get("column")
        override = f" If they are prompts, add {key}.prompt={column} to the command." * bool(column)
        raise ValueError(
            f"{name_of(source)}: holds documents instead of prompts. {DOCUMENTS_ADVICE}{override}"
        )
