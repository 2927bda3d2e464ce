"""Decides whether a pipeline teaches mixed use, and whether it restores thinking."""

from megadistill.config.pipelines import RecoverConfig
from megadistill.pipelines.context import Context
from megadistill.pipelines.lengths import END_TOKENS


def teaches_tasks(context: Context) -> bool:
    """Return whether the pipeline trains on mixed prompts."""
    config = context.workspace.config
    only_fits = isinstance(config, RecoverConfig) and config.method == "fit"
    return config.mixed_use is not None and not only_fits


def restores_thinking(context: Context) -> bool:
    """Return whether the base model thinks, and the specialist has stopped on domain prompts."""
    config = context.workspace.config
    if not isinstance(config, RecoverConfig) or context.is_legacy:
        return False
    # Work whose training was given up later must still measure its models as it did.
    if config.method == "fit" and not context.workspace.has_decided("conversation-rows"):
        return False
    is_wanted = False not in (config.domain_thinking, config.enable_thinking)
    # A template that thinks only on request shows no thoughts in the sampled lengths.
    is_lost = any(file.name == "thinking" for file in context.abilities.files)
    base_thinks = context.lengths.domain.mean > END_TOKENS or is_lost
    return is_wanted and config.fits_first and base_thinks and not context.lengths.response_mean
