"""The settings with which a run trains on a mixture: one branch for each part."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megadistill.pipelines.mixture.recipe import DOMAIN, GENERAL, Recipe
from megadistill.pipelines.mixture.records import TEACHER_CONTEXT


def mixture_settings(
    files: Mapping[str, Path], recipe: Recipe, contexts_per_step: int, *, base: str, specialist: str
) -> dict[str, Any]:
    """Return the dotted keys of a run that minimizes the forward KL on each part's answers."""
    shares = {part: contexts_per_step * recipe.rows[part] for part in files}
    branches = {
        part: {
            "pool": part,
            "teacher": DOMAIN if part == DOMAIN else GENERAL,
            "teacher_context": dict(TEACHER_CONTEXT),
            "scale": recipe.weights[part],
            "fixed": {"share": 1.0},
        }
        for part in files
    }
    return {
        # In order, all parts of a step have the same few contexts, and can share them.
        "data.pools": {
            part: {
                "sources": [{"kind": "file", "path": str(file)}],
                "turns": "last",
                "shuffle": False,
            }
            for part, file in files.items()
        },
        "batch.size": sum(shares.values()),
        "teachers": {GENERAL: {"path": base, "chat_template": "own"}, DOMAIN: {"path": specialist}},
        "algorithm": {
            "kind": "mopd",
            "branches": branches,
            "schedule": {"kind": "mixed", "shares": shares},
            "loss": {"kind": "forward_kl"},
        },
    }
