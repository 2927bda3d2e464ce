"""Model-written prompts that exercise one ability each, for the base model to answer.

They share no template with the probes in `evaluate/abilities`, which test the result.
"""

from megadistill.recipes.prompts.abilities.rows import ability_prompts

__all__ = ["ability_prompts"]
