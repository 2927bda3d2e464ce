"""The settings with which a run trains and validates on a mixture: one branch for each part."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megadistill.recipes.pipeline.mixture.composition import DOMAIN, GENERAL, Composition, Loss
from megadistill.recipes.pipeline.mixture.records import TEACHER_CONTEXT


def mixture_settings(
    files: Mapping[str, Path],
    composition: Composition,
    contexts_per_step: int,
    *,
    base: str,
    specialist: str,
) -> dict[str, Any]:
    """Return the dotted keys of a run that minimizes each part's loss on its fixed answers."""
    shares = {part: contexts_per_step * composition.rows[part] for part in files}
    branches = {part: _branch(part, composition) for part in files}
    teachers = {GENERAL: {"path": base, "chat_template": "own"}, DOMAIN: {"path": specialist}}
    used = {branch.get("teacher") for branch in branches.values()}
    return {
        # Without shuffling, the rows of a step have the same few prefixes and can share them.
        "data.pools": {
            part: _pool(file, composition.losses[part]) | {"shuffle": False}
            for part, file in files.items()
        },
        "batch.size": sum(shares.values()),
        "teachers": {name: teacher for name, teacher in teachers.items() if name in used},
        "algorithm": {
            "kind": "mopd",
            "branches": branches,
            "schedule": {"kind": "mixed", "shares": shares},
        },
    }


def validation_settings(files: Mapping[str, Path], composition: Composition) -> dict[str, Any]:
    """Return the dotted keys with which a run ranks its steps by their losses on these rows."""
    settings: dict[str, Any] = {}
    losses = composition.losses
    for part, file in files.items():
        pool = f"{part}_heldout"
        settings[f"data.pools.{pool}"] = _pool(file, losses[part]) | {"heldout": True}
        answers = {"pool": pool, "prompts": None, **_teacher(part, losses[part])}
        settings[f"evaluate.answers.{part}"] = answers
    metrics = {f"{part}/{losses[part]}": composition.weights[part] for part in files}
    return settings | {"evaluate.best": {"metrics": metrics, "keep": 1}, "evaluate.every": 1}


def _branch(part: str, composition: Composition) -> dict[str, Any]:
    fixed: dict[str, Any] = {"share": 1.0}
    if teacher := _teacher(part, composition.losses[part]):
        fixed["loss"] = {"kind": composition.losses[part]}
    return {"pool": part, **teacher, "scale": composition.weights[part], "fixed": fixed}


def _teacher(part: str, loss: Loss) -> dict[str, Any]:
    if loss == "nll":
        return {}
    name = DOMAIN if part == DOMAIN else GENERAL
    return {"teacher": name, "teacher_context": dict(TEACHER_CONTEXT)}


def _pool(file: Path, loss: Loss) -> dict[str, Any]:
    source: dict[str, Any] = {"kind": "file", "path": str(file)}
    if loss == "nll":
        source["ignore"] = [TEACHER_CONTEXT["name"]]
    return {"sources": [source], "turns": "last"}
