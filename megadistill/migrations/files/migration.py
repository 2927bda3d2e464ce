"""Brings a directory of any earlier format to the current one.

Whoever takes a directory's lock calls `migrate` before writing to it. A command that only reads one
writes nothing, and gets the same settings from `stored_configs`, `kept_defaults` and
`stored_commands`.

Every step can be repeated, and the format number is written last. An interrupted migration is
therefore completed by the next command.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from ruamel.yaml import YAML

from megadistill.common.utils.atomic import atomic_file, write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.config.core_yaml import write_yaml
from megadistill.migrations.files.stored_commands import StoredCommands
from megadistill.migrations.files.stored_reading import is_lenient
from megadistill.migrations.settings.changed_defaults import has_trained
from megadistill.migrations.settings.formats import (
    CURRENT_FORMAT,
    FORMAT_FILE,
    STORED_CONFIGS,
    check_format,
    has_stored_config,
    is_before,
    read_format,
)
from megadistill.migrations.settings.kept_defaults import (
    KEPT_DEFAULTS,
    MARKERS,
    KeptDefaults,
    kept_defaults,
)
from megadistill.migrations.settings.renamed_settings import respell, respelled
from megadistill.migrations.settings.stored_configs import current_config
from megadistill.migrations.settings.stored_yaml import read_as_stored

MANIFEST = "state/data.json"
UNCHECKED_MANIFEST = "state/data.unchecked"
"""The file that marks a data manifest for `stored_manifest`."""


def migrate(root: Path, last_steps: Sequence[Callable[[Path], None]] = ()) -> None:
    """Give a new or an older directory the current format. The caller must hold its lock.

    Raises `FormatError` if it has a newer one.
    """
    check_format(root)
    if read_format(root) == CURRENT_FORMAT:
        return
    if is_lenient(root):  # New work may have been started by older work.
        keep_lenient(root)
    for step in (*STEPS, *last_steps) if has_stored_config(root) else ():
        step(root)
    write_format(root)


def write_format(root: Path) -> None:
    """Record that a directory has the current format."""
    write_atomic(root / FORMAT_FILE, f"{CURRENT_FORMAT}\n")


def keep_defaults(root: Path, defaults: KeptDefaults) -> None:
    """Record the defaults of a directory, unless they are today's."""
    if defaults != KeptDefaults():
        write_atomic(root / KEPT_DEFAULTS, json.dumps(asdict(defaults), indent=1))


def keep_lenient(root: Path) -> None:
    """Record that the work in a directory keeps the rules and defaults of format 8."""
    keep_defaults(root, replace(kept_defaults(root), is_lenient=True))


def record_defaults(root: Path) -> None:
    """Step 1: record the defaults that the format number and the marker files imply."""
    keep_defaults(root, kept_defaults(root))
    for name in MARKERS:
        (root / name).unlink(missing_ok=True)


def record_commands(root: Path) -> None:
    """Step 2: record the command lines by which a campaign's stages are hashed."""
    StoredCommands(root).record()


def rewrite_configs(root: Path) -> None:
    """Step 3: store each config as it is read today."""
    for file in (root / name for name in STORED_CONFIGS):
        stored = read_as_stored(file)
        if stored and (current := current_config(file, stored)) != stored:
            write_atomic(file, write_yaml(current))


def forget_unused_rows(root: Path) -> None:
    """Step 4: let a run that has taken no step read its rows anew, with today's defaults."""
    if not has_trained(root):
        (root / MANIFEST).unlink(missing_ok=True)


def respell_pipeline_configs(root: Path) -> None:
    """Step 5: respell the configs that a pipeline lets users edit, and their records."""
    if not (is_before(root, 8) and (root / "decisions").is_dir()):
        return
    editor = YAML()  # The round-trip mode keeps comments.
    editor.preserve_quotes = True
    for file in sorted(root.glob("configs/*.yaml")):
        if respelled(stored := read_as_stored(file)) != stored:
            respell(document := editor.load(file))
            with atomic_file(file) as temporary:
                editor.dump(document, temporary)
    for file in root.glob("decisions/*-config.json"):
        if (current := respelled(record := read_json(file))) != record:
            write_atomic(file, json.dumps(current, indent=1))


def mark_manifest(root: Path) -> None:
    """Step 6: let a run accept other prompts from the same files, once."""
    if (root / MANIFEST).exists():
        write_atomic(root / UNCHECKED_MANIFEST, "")


def convert_pending_rollouts(root: Path) -> None:
    """Step 7: give the pending rollouts in a run's checkpoints their steps and branches."""
    if is_before(root, 8) and any(root.glob("checkpoints/step-*")):
        from megadistill.migrations.files import format_3_pending  # noqa: PLC0415 - slow to import

        format_3_pending.convert_checkpoints(root)


STEPS = (
    record_defaults,
    record_commands,
    rewrite_configs,
    forget_unused_rows,
    respell_pipeline_configs,
    mark_manifest,
    convert_pending_rollouts,
)
