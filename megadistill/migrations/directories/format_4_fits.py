"""Finds the unfinished work of version 0.4's `fit`, which named its files' fields differently.

The work's directory is keyed by the settings, and its files hold their own paths. So the settings
are translated in memory, until the fit finishes and deletes the directory.
"""

from contextlib import suppress
from pathlib import Path

from megadistill.config import FitConfig
from megadistill.config.data import FileSource, Source
from megadistill.config.rows import field_names
from megadistill.data.rows.layouts import REWRITES
from megadistill.recipes.pipeline.inputs.domain_sources import with_absolute_path, with_fields


def as_begun(config: FitConfig) -> FitConfig | None:
    """Return the inputs as version 0.4 named them, if there is unfinished work on those."""
    target = Path(config.target).absolute()
    if not (target.parent / f".{target.name}.fit").is_dir():
        return None
    from megadistill.recipes.fit.program import has_begun  # noqa: PLC0415 - it imports torch

    with suppress(ValueError):  # Version 0.4 could not read these inputs.
        specialists = [
            one.model_copy(update={"domain": with_absolute_path(_with_fields_of_0_4(one.domain))})
            for one in config.specialists
        ]
        general = config.general and with_absolute_path(
            _with_fields_of_0_4(config.general, answers=False)
        )
        begun = config.model_copy(update={"specialists": specialists, "general": general})
        if has_begun(begun):
            return begun
    return None


def _with_fields_of_0_4(source: Source, *, answers: bool = True) -> Source:
    """Name a file's fields without detecting formatted text, tool calls or `REWRITES`."""
    if not isinstance(source, FileSource):
        return source
    named = field_names(source.prompt, source.answer, source.context)
    hidden = tuple(name for name in (*REWRITES, source.tools) if name not in named)
    older = source.model_copy(update={"text_format": "plain", "ignore": source.ignore + hidden})
    chosen = with_fields(older, "domain", answers=answers)
    assert isinstance(chosen, FileSource)
    restored = {"text_format": source.text_format, "ignore": chosen.ignore[: -len(hidden)]}
    return chosen.model_copy(update=restored)
