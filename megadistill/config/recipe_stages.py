"""The settings of `data mixture` and `eval recipe`, the first and the last stage of a recipe."""

from collections.abc import Iterator
from typing import Annotated

from pydantic import Field

from megadistill.config.data import Source
from megadistill.config.domain import DomainConfig
from megadistill.config.fields import Folder, Name, NaturalInt, PositiveInt
from megadistill.config.inference import ServedConfig
from megadistill.config.intent import AbilityName, Intent
from megadistill.config.staged import StagedConfig


class MixtureConfig(StagedConfig, Intent):
    """The configuration of `megadistill data mixture`."""

    base: ServedConfig
    """The model that answers the general requests."""
    specialist: ServedConfig | None = None
    """The model that answers the domain's prompts, if they lack answers or if it reasons."""
    domain: DomainConfig
    """The domain's rows, of which some are held out."""
    general: Source | None = None
    """Your own general prompts, which are used beside the packaged ones."""
    contexts: NaturalInt = 200
    """Number of contexts. Each is a system prompt, tools and earlier turns, and has 10 general
    requests, 2 for refusals and 2 for abilities. With 0, the domain's rows are only split.
    """
    domain_contexts: PositiveInt | None = None
    """Number of contexts in `domain.jsonl`, each with 16 rows. The default is `contexts`."""
    abilities: list[AbilityName] = Field(default_factory=list)
    """The abilities that get prompts."""
    refusals: bool = True
    """Whether harmful requests and their harmless lookalikes are included."""
    max_prompt_tokens: PositiveInt = 2048
    """Maximum length of a prompt without its context. A longer chat loses its oldest turns."""
    general_tokens: PositiveInt = 32
    """Tokens that are sampled of a general answer, whose start decides what kind it is."""
    answer_tokens: PositiveInt = 256
    """Maximum length of an answer about the domain, without its thought."""
    thought_tokens: NaturalInt = 1024
    """Maximum length of the thought before such an answer."""
    mixed_prompts: NaturalInt = 0
    """Number of tasks that use a domain answer. The base model sees that answer as a hint."""
    mixed_apart: bool = False
    """Write the accepted tasks to `mixed.jsonl`, instead of among the rows of `domain.jsonl`."""
    rewriter: ServedConfig | None = None
    """The model that rewrites questions as such tasks. The default is the base model."""
    thinking_prompts: NaturalInt = 0
    """Number of domain prompts about which the base model thinks, unless the specialist does."""

    @property
    def models(self) -> dict[str, ServedConfig]:
        """The models that are set, by config key."""
        models = {"base": self.base, "specialist": self.specialist, "rewriter": self.rewriter}
        return {key: model for key, model in models.items() if model is not None}

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        yield from self.ability_conflicts(self.abilities)


class RecipeEvalConfig(StagedConfig):
    """The configuration of `megadistill eval recipe`."""

    recipe: Folder
    """The directory of `recover` or `specialize`, which has the test rows and gets the results."""
    models: dict[Name, ServedConfig]
    """The models to compare, in the order of the table. One must be named `base`."""
    returned: Name
    """The one that is judged, and written to `model` in the recipe's directory."""
    max_domain_drop: Annotated[float, Field(ge=0, le=1)] = 0.03
    """The largest acceptable loss of domain score, if a model is named `specialist`."""
    domain_rows: PositiveInt = 512
    """Maximum number of test rows."""
    answer_tokens: PositiveInt | None = None
    """Maximum length of a domain answer without its thought. By default, it follows the rows."""
    thought_tokens: NaturalInt = 1024
    """Maximum length of the thought before an answer."""
    general_rows: PositiveInt = 32
    """Number of general prompts. The conversation checks have half as many items."""
    general_tokens: PositiveInt = 96
    """Maximum length of an answer to one."""
    probes: Annotated[int, Field(ge=0, le=240)] = 24
    """Number of items in each ability probe, if a model is named `specialist`."""
    benchmarks: str | None = None
    """The config of an [evaluation](../evaluation.md) of the same models, which is run too."""
    caveats: list[str] = Field(default_factory=list)
    """Sentences to add to the report's caveats."""

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        for key, name in (("models", "base"), ("returned", self.returned)):
            if name not in self.models:
                yield f"{key}: found no model {name!r} among {sorted(self.models)}"
