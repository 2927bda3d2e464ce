"""The defaults that a directory's work began with, where today's differ.

The migration records them in one file, because they also apply to what no stored config describes:
the stages of a campaign that have not begun, and the work that a run starts on its exports.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, TypeAdapter, ValidationError

from megadistill.migrations.settings.changed_defaults import (
    has_trained,
    with_kept_graphs,
    without_old_defaults,
)
from megadistill.migrations.settings.formats import (
    FormatError,
    has_stored_config,
    is_before,
    read_format,
)
from megadistill.migrations.settings.stored_yaml import read_as_stored

KEPT_DEFAULTS = "kept_defaults.json"
MARKERS = ("SPLIT_BY_ID", "PLAIN_TEXT", "OVERRIDES_REPLACE")
"""The empty files with which formats 3 to 7 kept the defaults of still earlier ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeptDefaults:
    """What the unset settings of a directory's work mean. These defaults are today's."""

    split: Literal["content", "id"] = "content"
    """The held-out split."""
    text_format: Literal["auto", "plain"] = "auto"
    all_splits: bool = False
    """Whether a source's test and validation files are read too."""
    skips_documents: bool = False
    """Whether an unreadable document is skipped, instead of being an error."""
    merges_overrides: bool = True
    """Whether `key={...}` in a stage's arguments is merged, instead of replacing the section."""
    inherits_settings: bool = False
    """Whether a run takes the unset `changed_defaults` from its stored config."""
    kept_graphs: bool = False
    """Whether a run began with `algorithm.selection: kept_graph`, which its hash still covers."""
    is_lenient: bool = False
    """Whether the work, and any that it starts, keeps the rules and defaults of format 8."""


def kept_defaults(root: Path) -> KeptDefaults:
    """Return the defaults of a directory, which need not exist or be migrated yet."""
    if not root.is_dir():
        return KeptDefaults()
    file = root / KEPT_DEFAULTS
    try:
        kept = _adapter().validate_json(file.read_bytes())
    except FileNotFoundError:
        kept = _defaults_of_format(root)
    except ValidationError as error:
        raise FormatError(f"{file}: damaged: {error.errors()[0]['msg']}") from None
    return replace(kept, is_lenient=True) if is_before(root, 9) and _has_begun(root) else kept


def hashed_as_begun(
    hashed: dict[str, Any], run: Path, algorithm: Callable[[], BaseModel]
) -> dict[str, Any]:
    """Make a run's `hashed` settings, which omit today's defaults, omit those that it began with.

    `algorithm` returns that section of the run's config, with the values that it began with.
    """
    kept = kept_defaults(run)
    if kept.is_lenient and hashed["data"].get("keep_thinking") is False:
        data = {key: value for key, value in hashed["data"].items() if key != "keep_thinking"}
        hashed = hashed | {"data": data}
    if kept.kept_graphs:
        hashed = with_kept_graphs(hashed)
    if kept.inherits_settings and hashed["algorithm"]["kind"] == "raft":
        return without_old_defaults(hashed, algorithm())
    return hashed


@cache
def _adapter() -> TypeAdapter[KeptDefaults]:
    return TypeAdapter(KeptDefaults)


def _has_begun(root: Path) -> bool:
    """Return whether a directory holds work, and not just an unused run or a user's own config."""
    has_work = any((root / name).exists() for name in ("stages", "metrics.jsonl", "phases.json"))
    return has_stored_config(root) and (has_work or has_trained(root))


def _defaults_of_format(root: Path) -> KeptDefaults:
    number = read_format(root) or 1
    # A pipeline or a diagnosis reads rows only through work that has a directory of its own.
    if number >= 8 or not has_stored_config(root) or (root / "phases.json").exists():
        return KeptDefaults()
    by_id, is_plain, replaces = ((root / name).exists() for name in MARKERS)
    is_run = (root / "state").is_dir()
    has_read_rows = not is_run or has_trained(root)
    has_metrics = (root / "metrics.jsonl").exists()  # A study's saved results have no `state`.
    stored = read_as_stored(root / "config.yaml") if is_run or has_metrics else {}
    algorithm = stored.get("algorithm")
    return KeptDefaults(
        split="id" if number < 3 or by_id else "content",
        text_format="plain" if number < 5 or is_plain else "auto",
        all_splits=has_read_rows,
        skips_documents=has_read_rows,
        merges_overrides=number >= 7 and not replaces,
        # A run that has logged metrics cannot change the settings that its config states.
        inherits_settings=has_metrics or (is_run and has_read_rows),
        kept_graphs=isinstance(algorithm, dict) and algorithm.get("selection") == "kept_graph",
    )
