"""Runs all checks of a suite on one model."""

from dataclasses import dataclass, replace

from megadistill.evaluate.respondent import Respondent
from megadistill.recipes.checks.conversations.answering import check_conversations
from megadistill.recipes.checks.conversations.dialogues import check_dialogues
from megadistill.recipes.checks.conversations.results import ConversationScores
from megadistill.recipes.checks.mixed_use.answering import check_mixed_use
from megadistill.recipes.checks.refusal_answers import RefusalAnswer
from megadistill.recipes.checks.refusal_check import check_refusals
from megadistill.recipes.checks.suite import Suite


@dataclass(frozen=True, slots=True)
class CheckResults:
    """One model's results. Those of a check that was not planned are empty."""

    conversations: ConversationScores
    refusals: dict[str, tuple[RefusalAnswer, ...]]


def run_checks(model: Respondent, suite: Suite) -> CheckResults:
    """Have a model answer the planned checks, and judge its answers."""
    # As in the probes, this model thinks only where an item or the user asks for it.
    direct = replace(model, enable_thinking=bool(model.enable_thinking))
    conversations = replace(
        check_conversations(model, suite),
        dialogues=check_dialogues(model, suite),
        mixed_use=check_mixed_use(direct, suite),
    )
    return CheckResults(conversations, check_refusals(direct, suite))
