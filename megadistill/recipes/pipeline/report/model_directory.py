"""Writes and removes `OUT/model`, without changing its source or deleting the user's files."""

import json
import logging
import os
import shutil
from pathlib import Path

from megadistill.common.utils.atomic import (
    atomic_directory,
    link_or_copy,
    remove_incomplete,
    write_atomic,
)
from megadistill.common.utils.hashing import fingerprint, hash_of
from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.user_files import foreign_names
from megadistill.data.tokens.tokenizer_files import VOCABULARY_FILES
from megadistill.models.convert.model_card import CARD_FILE
from megadistill.models.convert.tokenizer_export import template_edits
from megadistill.recipes.pipeline.inputs.trainer_files import PATTERN_FILE, SYSTEM_FILE
from megadistill.recipes.pipeline.report.outcome import MANIFEST

log = logging.getLogger(__name__)

PATTERNS = (
    "*.safetensors",
    "*.json",
    "*.txt",
    *VOCABULARY_FILES,
    "*.jinja",
    "additional_chat_templates/*.jinja",
    "LICEN[CS]E*",
    "NOTICE*",
    "USE_POLICY*",
)
LEFT_OUT = (MANIFEST, "trainer_state.json")


def place_model(
    source: Path,
    target: Path,
    card: str,
    system_prompt: str | None = None,
    pattern: str | None = None,
) -> None:
    """Make `target` a copy of the model in `source` with this card, sharing weights if possible."""
    edits = template_edits(source)  # The returned model may be one of the user's own.
    files = {
        str(file.relative_to(source)): file.resolve()
        for glob in PATTERNS
        for file in sorted(source.glob(glob))
        if file.is_file() and file.name not in LEFT_OUT and file.name not in edits
    }
    manifest = {name: fingerprint(file) for name, file in files.items()}
    given = {SYSTEM_FILE: system_prompt, PATTERN_FILE: pattern, **edits}
    texts = {name: text.encode() for name, text in given.items() if text}
    manifest |= {name: hash_of([text]) for name, text in texts.items()}
    is_complete = all((target / name).is_file() for name in manifest)
    manifest[CARD_FILE] = hash_of([card.encode()])
    stored = (read_json(target / MANIFEST) or {}) if is_complete else {}
    if stored | {CARD_FILE: manifest[CARD_FILE]} == manifest:
        _refresh_card(target, card, stored, manifest)
        return
    _check_disposable(target)
    remove_incomplete(target.parent, target.name)
    with atomic_directory(target, replace=True) as staging:
        for name, file in files.items():
            (staging / name).parent.mkdir(exist_ok=True)
            # Small files are copied, because editing a hard link would edit the source too.
            if name.endswith(".safetensors") and _can_share(file, staging):
                link_or_copy(file, staging / name)
            else:
                shutil.copyfile(file, staging / name)
        for name, text in texts.items():
            (staging / name).parent.mkdir(exist_ok=True)
            (staging / name).write_bytes(text)
        (staging / CARD_FILE).write_text(card, encoding="utf-8")
        (staging / MANIFEST).write_text(json.dumps(manifest, indent=1), encoding="utf-8")


def remove_model(target: Path) -> None:
    """Remove the model that an earlier call of `place_model` wrote, if there is one."""
    _check_disposable(target)
    if target.exists():
        with atomic_directory(target, replace=True):
            pass  # Swapping in an empty directory never leaves half a model.
        target.rmdir()


def _refresh_card(
    target: Path, card: str, stored: dict[str, str], manifest: dict[str, str]
) -> None:
    """Replace the card of an unchanged model, unless the user has edited it or moved the model."""
    file = target / CARD_FILE
    known = (stored.get(CARD_FILE), manifest[CARD_FILE])
    is_edited = file.exists() and fingerprint(file) not in known
    if is_edited or target.is_symlink() or file.is_symlink():
        log.warning("%s: was not refreshed, because it was edited or is behind a link.", file)
        return
    write_atomic(file, card)
    write_atomic(target / MANIFEST, json.dumps(manifest, indent=1))


def _can_share(file: Path, directory: Path) -> bool:
    """Return whether `atomic_directory` would leave the permissions of a hard link unchanged."""
    readers = directory.stat().st_mode & 0o444
    status = file.stat()
    return status.st_uid == os.geteuid() and status.st_mode & readers == readers


def _check_disposable(target: Path) -> None:
    """Raise `ValueError` if `target` holds anything that `place_model` did not write."""
    advice = "Move it elsewhere and rerun the command; no finished work is repeated."
    if target.is_symlink() or target.is_file():
        raise ValueError(f"{target}: already exists, and megadistill did not write it. {advice}")
    manifest = read_json(target / MANIFEST) or {}

    def is_ours(name: str) -> bool:
        if name in manifest:
            return bool(manifest[name] == fingerprint(target / name))
        return bool(manifest) and name == MANIFEST

    if target.exists() and (name := next(foreign_names(target, is_ours), None)):
        raise ValueError(
            f"{target}: does not match the new result, but cannot be replaced, because {name} "
            f"was added or changed by someone else. {advice}"
        )
