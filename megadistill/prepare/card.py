"""The dataset card, which records how a prepared file was made, in JSON and in Markdown."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megadistill.config import PrepareConfig
from megadistill.models.convert.model_card import render
from megadistill.prepare.cleaning import Cleaner
from megadistill.prepare.files import commit_of, files_of

Card = Mapping[str, Any]  # JSON-serializable values
TEMPLATE = Path(__file__).with_name("templates") / "card.md"


def make_card(config: PrepareConfig, cleaner: Cleaner, outputs: Mapping[str, Path]) -> Card:
    """Build the card, deterministically. `outputs` maps final file names to the staged files."""
    sources = {}
    for name, source in config.recipe.sources.items():
        added = cleaner.counts[name].added_files if name in cleaner.counts else []
        files = [*files_of(source), *added]
        sources[name] = {
            "from": commit_of(source) or "files",
            "licence": source.licence,
            "files": {file.name: hash_file(file) for file in files},
            "bytes": sum(file.stat().st_size for file in files),
        }
    parts = {
        name: {
            "read": count.read,
            "kept": count.kept,
            "train": count.kept - count.heldout,
            "heldout": count.heldout,
            "unusable": count.unusable.total(),
            "unusable_by_reason": dict(sorted(count.unusable.items())),
            "excluded": dict(sorted(count.excluded.items())),
            "near_duplicates": count.duplicates,
            "contaminated": dict(sorted(count.contaminated.items())),
            "prompt_length": count.quantiles(),
        }
        for name, count in cleaner.counts.items()
    }
    return {
        "name": config.name,
        "outputs": {name: hash_file(file) for name, file in outputs.items()},
        "length_unit": f"tokens of {config.tokenizer}" if config.tokenizer else "words",
        "sources": sources,
        "parts": parts,
        "benchmarks": cleaner.benchmarks.counts if cleaner.benchmarks else {},
        "unchecked_benchmarks": unchecked_benchmarks(config),
        "departures": config.departures,
        "settings": config.model_dump(mode="json"),
    }


def unchecked_benchmarks(config: PrepareConfig) -> dict[str, str]:
    """Return the benchmarks that the config names but does not check, each with the reason."""
    check = config.contamination
    if check is None:
        return {}
    reasons = dict.fromkeys(check.benchmarks, "The configuration turns it off.") | check.unchecked
    return {name: why for name, why in reasons.items() if check.benchmarks.get(name) is None}


def describe(card: Card) -> str:
    """Render the card as Markdown."""
    return render(TEMPLATE, card)


def hash_file(file: Path) -> str:
    """Return the SHA-256 digest of a file."""
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()
