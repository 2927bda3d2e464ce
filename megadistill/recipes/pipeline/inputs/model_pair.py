"""Makes a specialist and its base model comparable, and decides whether they can be merged."""

from dataclasses import replace

from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.embedding_rows import with_common_rows
from megadistill.models.resolve import resolve_model
from megadistill.recipes.pipeline.inputs.prompting import (
    PROMPTING,
    Prompting,
    as_trained,
    choose_prompting,
)
from megadistill.recipes.pipeline.workspace.directory import Workspace


def spec_of(path: str) -> ModelSpec:
    """Read a model's architecture."""
    return read_spec(resolve_model(path, files=["config.json"]))


def with_system_prompt(config: SpecializeConfig) -> SpecializeConfig:
    """Give `system_prompt` to the domain rows that have none."""
    domain = Prompting(system_prompt=config.system_prompt).domain(config.domain)
    return config.model_copy(update={"domain": domain})


def with_prepared_models(workspace: Workspace) -> Workspace:
    """Return the workspace with comparable models, whose specialist is prompted as in training."""
    config = workspace.config
    if isinstance(config, SpecializeConfig):
        return Workspace(with_system_prompt(config))
    assert isinstance(config, RecoverConfig)
    prompting = workspace.decided(PROMPTING, Prompting, lambda: choose_prompting(config))
    comparable = with_comparable_models(workspace).config
    assert isinstance(comparable, RecoverConfig)
    return replace(workspace, config=as_trained(comparable, prompting, workspace.models))


def with_comparable_models(workspace: Workspace) -> Workspace:
    """Return the workspace in which both models of a recovery have the same token IDs.

    Every stage has one model read the other's tokens, so a model whose embedding has another size
    is replaced by a resized copy in `models/`. That is almost always the base model.
    """
    config = workspace.config
    assert isinstance(config, RecoverConfig)
    specialist, base = with_common_rows([config.specialist, config.base], workspace.models)
    changes = {"specialist": specialist, "base": base}
    return replace(workspace, config=config.model_copy(update=changes))


def merge_problem(specialist: ModelSpec, base: ModelSpec) -> str | None:
    """Return a reason against a merge that shows in the models' configs, or None.

    The size of the vocabulary, and whether the LM head is tied, may differ.
    """
    alike = replace(
        base, vocab_size=specialist.vocab_size, tied_embeddings=specialist.tied_embeddings
    )
    if alike.num_parameters == specialist.num_parameters:
        return None
    return (
        f"The specialist has {specialist.num_parameters:,} parameters, and the base model has "
        f"{base.num_parameters:,}."
    )
