"""Opens the directories of `recover` and `specialize`.

A finished pipeline is only read, so its record is translated in memory. Any other directory is
migrated before the recipe sees it.
"""

from dataclasses import replace
from pathlib import Path

from megadistill.common.utils.hashing import sampled_fingerprints
from megadistill.config import ConfigError, parse
from megadistill.config.pipelines import PipelineConfig
from megadistill.data.readers.paths import TEXTS, suffix_of
from megadistill.launch.workflow.ownership import sole_writer
from megadistill.migrations.files.file_times import keeping_times
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.settings.formats import CURRENT_FORMAT, is_before, read_format
from megadistill.prepare.documents.folders import all_files
from megadistill.recipes.pipeline.inputs.domain_documents import document_files, documents_domain
from megadistill.recipes.pipeline.inputs.record import (
    RECORD_FILE,
    InputsRecord,
    documents_hash,
    input_hashes,
    read_record,
)
from megadistill.recipes.pipeline.running import has_results, reject_changes
from megadistill.recipes.pipeline.workspace.directory import Workspace

PHASES = "phases.json"
"""The file in which the recipes listed their work before they were campaigns."""
LAST_SEARCH_FORMAT = 5
"""Up to this format, the inputs had other hashes, and the recipes searched among many models."""


def current_record(config: PipelineConfig, record: InputsRecord) -> InputsRecord:
    """Return a pipeline's record with today's hash of each input that has not changed."""
    if not _is_from_search(config.root):
        return record
    stored = parse(type(config), record.settings, RECORD_FILE)
    current = input_hashes(stored)[0]
    if current == record.hashes:
        return record
    earlier = _earlier_hashes(stored)
    unchanged = {key: current[key] for key in current if (key, record.hashes.get(key)) in earlier}
    return replace(record, hashes=record.hashes | unchanged)


def open_pipeline(config: PipelineConfig, record: InputsRecord) -> None:
    """Migrate a pipeline's directory, given its `current_record`. Raises `ValueError`."""
    root = config.root
    if not is_before(root, 8) and not (root / PHASES).exists():  # It is a campaign already.
        if is_before(root, CURRENT_FORMAT):
            with sole_writer(root):
                migrate(root)
        return
    from megadistill.migrations.directories import format_7_phases  # noqa: PLC0415 - slow to import

    # The command's own settings may yet be rejected, so only their placement is used.
    placement = config.model_dump(mode="json", include={"output", "cluster", "slurm"})
    stored = parse(type(config), record.settings | placement, RECORD_FILE)
    if has_results(root):
        _require_inputs(stored, record)
    with sole_writer(root), keeping_times(root / RECORD_FILE):
        format_7_phases.reject_queued_jobs(root)
        if read_record(root) != record:
            record.write(root)
        migrate(root)
        format_7_phases.adopt(Workspace(stored))


def _is_from_search(root: Path) -> bool:
    return (read_format(root) or CURRENT_FORMAT) <= LAST_SEARCH_FORMAT


def _earlier_hashes(config: PipelineConfig) -> set[tuple[str, str]]:
    """Return each config key with the hashes that earlier versions gave to its present files."""
    with sampled_fingerprints():  # Version 0.3 hashed only parts of a large file.
        hashes = set(input_hashes(config)[0].items())
    key = "domain.source"
    domain = documents_domain(config)
    if domain and key in dict(hashes) and document_files(config, key):
        # Version 0.5 read all text files, and no others.
        texts = [file for file in all_files(domain.source) if suffix_of(file) in TEXTS]
        hashes.add((key, documents_hash(texts)))
    return hashes


def _require_inputs(config: PipelineConfig, record: InputsRecord) -> None:
    """Raise `ValueError` unless the directory is in its place, and its inputs are unchanged.

    Otherwise, the migration would find neither its models nor today's hashes, and cannot be redone.
    """
    hashes, problems = input_hashes(config)
    reject_changes(config.root, record.differences(config, hashes))
    if problems:
        raise ConfigError.listing(f"cannot resume {config.root}", problems)
