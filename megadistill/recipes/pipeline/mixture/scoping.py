"""Applies the settings `scope` and `changed_abilities` to a pipeline's rows."""

import logging
from pathlib import Path

from megadistill.config.data import FileSource
from megadistill.config.intent import DEFAULT_INTENT, Intent
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.sources import source_records
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.items import read_rows
from megadistill.recipes.checks.conversations.scope_hints import scope_hint
from megadistill.recipes.checks.conversations.voice import VOICE_ROWS
from megadistill.recipes.fit.calibration import sample_records
from megadistill.recipes.pipeline.mixture.ability_files import load_templates
from megadistill.recipes.pipeline.mixture.records import write_rows
from megadistill.recipes.pipeline.scores.findings import Choice
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.prompts.contexts import PairedRow
from megadistill.recipes.prompts.contexts.scopes import DEFAULT_SCOPE, SAMPLE, Scope

log = logging.getLogger(__name__)

MARKER_TOKENS = 8
"""The room for the markers around a turn."""


def scope_of(context: Context) -> Scope:
    """Return the scope, which is chosen once. Raises `ValueError` if the rows do not allow it."""
    config = context.workspace.config
    if config.intent == DEFAULT_INTENT:
        return DEFAULT_SCOPE

    def choose() -> Scope:
        source = FileSource(path=str(context.domain.train.path), ignore=(PASSAGE,))
        return Scope.of(
            config.intent,
            sample_records(source, "domain", config.seed, SAMPLE),
            load_templates(context.machine),
            has_specialist=isinstance(config, RecoverConfig),
        )

    return context.workspace.decided("scope", Scope, choose)


def scope_warnings(context: Context) -> list[str]:
    """List the doubts about the settings. Raises `ValueError` as `scope_of` does."""
    rows = read_rows(context.domain.validation.path, VOICE_ROWS)
    hint = scope_hint(rows, context.workspace.config)
    return [*([hint] if hint else []), *scope_of(context).warnings]


def check_scope(context: Context) -> None:
    """Warn before any work, while the settings can still be changed at no cost."""
    for warning in scope_warnings(context):
        log.warning("%s", warning)


def scope_choice(intent: Intent) -> Choice:
    """Describe the settings for the report."""
    return Choice(setting="Scope", value=intent.scope or "requests", reason=intent.intent_sentence)


def persona_tokens(context: Context) -> int:
    """Return the most tokens that a persona adds to a prompt, or 0 until the scope is chosen."""
    scope = context.workspace.decision("scope", Scope) or DEFAULT_SCOPE

    def count(*texts: str) -> int:
        tokenizer = load_templates(context.machine)[1].tokenizer
        return sum(len(tokenizer.encode(text)) + MARKER_TOKENS for text in texts)

    counts = (count(one.system, one.instruction, *one.examples) for one in scope.personas)
    return max(counts, default=0)


def general_file(context: Context, split: Split, *, is_base: bool) -> Path:
    """Return the held-out general prompts, written as the mixture's are.

    Otherwise, the general KL would reward a model for undoing an intended change.
    """
    original: Path = getattr(context.general, split).path
    scope = scope_of(context)
    has_persona = is_base and scope.intent.scope == "everywhere"
    if not (has_persona or scope.stops_thinking):
        return original
    file = original.with_stem(f"{original.stem}_{'persona' if has_persona else 'direct'}")
    if not file.exists():
        records = source_records(FileSource(path=str(original)))
        rows = map(scope.for_base if has_persona else scope.in_mode, records)
        write_rows(file, (PairedRow(row, row) for row in rows))
    return file
