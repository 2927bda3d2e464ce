"""Decides whether a pipeline teaches mixed use, and whether it restores thinking."""

from megadistill.config.pipelines import RecoverConfig
from megadistill.pipelines.stages.lengths import END_TOKENS
from megadistill.pipelines.workspace.context import Context


def wants_tasks(context: Context) -> bool:
    """Return whether mixed use was asked for, or is the default for this work.

    It is the default only where it has been shown to win: on facts, and without thoughts.
    """
    config = context.workspace.config
    if config.mixed_use is not None:
        return config.mixed_use.enabled
    if config.keeps_voice:  # The hinted teacher writes in its own voice.
        return False
    is_proven = context.domain.knowledge is not None and not context.lengths.reasoning_room
    return is_proven and config.minutes is None and _may_teach_by_default(context)


def restores_thinking(context: Context) -> bool:
    """Return whether the base model thinks, and the specialist has stopped on domain prompts."""
    config = context.workspace.config
    if not (isinstance(config, RecoverConfig) and _may_teach_by_default(context)):
        return False
    if "thinking" in config.changed_abilities:
        return False
    is_wanted = False not in (config.domain_thinking, config.enable_thinking)
    # A template that thinks only on request shows no thoughts in the sampled lengths.
    is_lost = any(file.name == "thinking" for file in context.abilities.files)
    base_thinks = context.lengths.domain.mean > END_TOKENS or is_lost
    return is_wanted and base_thinks and not context.lengths.response_mean


def _may_teach_by_default(context: Context) -> bool:
    """Return whether this is a recovery with the default method."""
    config = context.workspace.config
    return isinstance(config, RecoverConfig) and config.method == "auto" and config.start is None
