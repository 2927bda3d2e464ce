"""The conversation checks of a pipeline's tested models, and the warnings that follow."""

from collections.abc import Iterator

from megadistill.recipes.diagnose.conversation_table import (
    ConversationTable,
    compare_conversations,
    style_warning,
)
from megadistill.recipes.pipeline.scores.findings import Findings


def conversation_table(findings: Findings) -> ConversationTable | None:
    """Compare the tested models, or return None if none of them was checked."""
    models = {
        key: scores
        for key, tested in findings.tested.items()
        if (scores := tested.measurement.conversations) is not None
    }
    if not models:
        return None
    examined = findings.returned
    # Of the models that `specialize` makes, only the fit has a specialist as a parent.
    parent = "sft" if examined == "fit" else "specialist"
    return compare_conversations(models, examined, parent if parent in models else None)


def conversation_warnings(table: ConversationTable | None, model: str) -> Iterator[str]:
    """Yield a warning for each check that a model clearly fails, even if the base model does."""
    if table is None:
        return
    for name, result in table.checks.items():
        score = result.scores.get(model, 0.0)
        items = result.items.get(model, 0)
        if warning := result.warning or style_warning(name, score, items):
            yield warning
