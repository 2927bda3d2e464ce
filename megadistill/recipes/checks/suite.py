"""Which checks a model gets, and the held-out rows from which they are built."""

from collections.abc import Sequence
from dataclasses import dataclass

from megadistill.config.fields import added_setting
from megadistill.config.intent import DEFAULT_INTENT, Intent
from megadistill.config.matching import MatchConfig
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply
from megadistill.launch.workflow.shards import ShardArguments
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.rules import VERSION
from megadistill.recipes.checks.conversations.sizes import CheckSizes
from megadistill.recipes.checks.mixed_use.sizes import MixedSizes


class CheckPlan(ShardArguments):
    """The size of each kind of check. By default, only the conversation checks run."""

    split: Split
    sizes: CheckSizes
    dialogues: int = added_setting(0)
    """The number of whole conversations."""
    rules: int = VERSION
    mixed: MixedSizes | None = added_setting(None)
    refusals: int = added_setting(0)
    """The number of harmful requests in the refusal check."""
    intent: Intent = added_setting(DEFAULT_INTENT)


@dataclass(frozen=True, slots=True, kw_only=True)
class Suite:
    """The checks that one engine runs on one model."""

    plan: CheckPlan
    rows: Sequence[Item]
    """The held-out domain rows, with their references."""
    metric: MatchConfig
    first_turn: Sequence[Reply] = ()
    """The model's answers to `rows`, if they are already known."""
    is_base: bool = False
