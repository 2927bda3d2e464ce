"""Deletes the weights of a pipeline's models that can no longer win.

Only weight files that are as the pipeline wrote them are deleted. A model's hash is kept, because
its stored measurements are found by it.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from megadistill.config.inference import ServedConfig
from megadistill.inference.model_argument import ModelArgument, model_hash
from megadistill.launch.runtime.processes import say
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.workspace import Workspace
from megadistill.support.user_files import is_real_directory, stamps

RECORD = "models"
_WEIGHT_FILE = re.compile(r"model(-\d+-of-\d+)?\.safetensors")


@dataclass(frozen=True, slots=True)
class _Model:
    weights: dict[str, str]
    """The name of each weight file -> its stamp when the model was first measured."""
    files: dict[str, str] = field(default_factory=dict)
    """The same for all of its files, each of which is part of its hash."""
    deleted_hash: str | None = None
    """The model's hash before its weights were deleted."""


@dataclass(frozen=True, slots=True)
class _Record:
    models: dict[str, _Model] = field(default_factory=dict)


def note_models(workspace: Workspace, paths: Iterable[str]) -> None:
    """Record the weight files of those new models that the pipeline has written."""
    if not workspace.has_decided("lengths"):  # The work of version 0.3 stays whole.
        return
    known = _record(workspace).models
    for path in filter(partial(is_deleted, workspace), known):  # A kill may have left some files.
        for name, _ in _weights(path).items() & known[path].weights.items():
            Path(path, name).unlink()
    folders = (workspace.models, workspace.runs)
    new = {
        path: _Model(weights, stamps(Path(path)))
        for path in paths
        if path not in known and any(map(Path(path).is_relative_to, folders))
        if (weights := _weights(path))
    }
    if new:
        workspace.store(RECORD, _Record(known | new))


def delete_weights(workspace: Workspace, candidate: Candidate) -> None:
    """Delete a candidate's weights, unless any file was added or changed since `note_models`."""
    known = _record(workspace).models
    model = known.get(candidate.path)
    if model is None or _weights(candidate.path) != model.weights:
        return
    if stamps(Path(candidate.path)) != model.files:  # The user is working with it.
        return
    model = replace(model, deleted_hash=model_hash(candidate.path))
    workspace.store(RECORD, _Record(known | {candidate.path: model}))
    for name in model.weights:
        Path(candidate.path, name).unlink()
    say(f"  Deleted the weights of a model that can no longer win: {candidate.label}.")


def is_deleted(workspace: Workspace, path: str) -> bool:
    """Return whether `delete_weights` has deleted a model, and it has not been made again."""
    return _deleted_hash(workspace, path) is not None


def model_argument(workspace: Workspace, name: str, served: ServedConfig) -> ModelArgument:
    """Identify a model for a shard, as it was before its weights were deleted."""
    model = ModelArgument.of(name, served)
    if (deleted_hash := _deleted_hash(workspace, served.path)) is None:
        return model
    return model.model_copy(update={"identity": model.identity | {"model": deleted_hash}})


def _deleted_hash(workspace: Workspace, path: str) -> str | None:
    model = _record(workspace).models.get(path)
    if model is None or all(Path(path, name).exists() for name in model.weights):
        return None
    # A model that is made again in another precision may have other files.
    return model.deleted_hash if _weights(path).keys() <= model.weights.keys() else None


def _record(workspace: Workspace) -> _Record:
    return workspace.decision(RECORD, _Record) or _Record()


def _weights(path: str) -> dict[str, str]:
    directory = Path(path)
    if not is_real_directory(directory):
        return {}
    return {
        name: stamp
        for name, stamp in stamps(directory).items()
        if _WEIGHT_FILE.fullmatch(name) and not (directory / name).is_symlink()
    }
