"""Configuration: immutable pydantic models, read from YAML files with includes and overrides."""

from pathlib import Path
from typing import Literal

from megadistill.config.campaign import CampaignConfig
from megadistill.config.diagnose import DiagnosisConfig
from megadistill.config.documents import QuestionsConfig
from megadistill.config.evaluate import EvaluateConfig
from megadistill.config.fields import cache_dir, resolve_path
from megadistill.config.fit import FitConfig
from megadistill.config.loading import (
    ConfigError,
    dump,
    first_day,
    json_schema,
    load,
    parse,
    read_tree,
)
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.config.prepare import PrepareConfig
from megadistill.config.prompts import PromptsConfig
from megadistill.config.recipe_stages import MixtureConfig, RecipeEvalConfig
from megadistill.config.refine import RefineConfig
from megadistill.config.schema import RunConfig
from megadistill.config.study import StudyConfig

__all__ = [
    "KINDS",
    "CampaignConfig",
    "ConfigError",
    "DiagnosisConfig",
    "EvaluateConfig",
    "FitConfig",
    "KindName",
    "MixtureConfig",
    "PrepareConfig",
    "PromptsConfig",
    "QuestionsConfig",
    "RecipeEvalConfig",
    "RecoverConfig",
    "RefineConfig",
    "RunConfig",
    "SpecializeConfig",
    "StudyConfig",
    "cache_dir",
    "dump",
    "first_day",
    "json_schema",
    "kind_of",
    "load",
    "parse",
    "read_tree",
    "resolve_path",
]

KindName = Literal[
    "run",
    "eval",
    "refine",
    "prepare",
    "campaign",
    "study",
    "prompts",
    "specialize",
    "recover",
    "fit",
    "diagnose",
    "questions",
    "mixture",
    "recipe_eval",
]

KINDS: dict[
    KindName,
    type[
        RunConfig
        | EvaluateConfig
        | RefineConfig
        | PrepareConfig
        | CampaignConfig
        | StudyConfig
        | PromptsConfig
        | SpecializeConfig
        | RecoverConfig
        | FitConfig
        | DiagnosisConfig
        | QuestionsConfig
        | MixtureConfig
        | RecipeEvalConfig
    ],
] = {
    "run": RunConfig,
    "eval": EvaluateConfig,
    "refine": RefineConfig,
    "prepare": PrepareConfig,
    "campaign": CampaignConfig,
    "study": StudyConfig,
    "prompts": PromptsConfig,
    "specialize": SpecializeConfig,  # It comes first to win a tie, as it has no key of its own.
    "recover": RecoverConfig,
    "fit": FitConfig,
    "diagnose": DiagnosisConfig,
    "questions": QuestionsConfig,
    "mixture": MixtureConfig,
    "recipe_eval": RecipeEvalConfig,
}
"""Name of a kind of configuration file -> its model."""


def kind_of(path: str | Path) -> KindName:
    """Guess a file's kind from its top-level keys. A tie goes to `run`."""
    settings = read_tree(path).keys()
    return max(KINDS, key=lambda kind: len(settings & KINDS[kind].model_fields.keys()))
