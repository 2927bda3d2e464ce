"""Notices the changes to an evaluation's models that `model_hash` misses.

That hash samples large files, takes a Hub model's name for its content, and ignores the base model
that an adapter's config names. Stored answers are keyed by that hash. So the first files
that an evaluation sees under a hash keep it, and any others add their exact hash to it.
"""

import json
from collections.abc import Mapping
from pathlib import Path

from megadistill.common.locate import locate, split_adapter_name
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.common.utils.model_files import ADAPTER_CONFIG
from megadistill.common.utils.model_hashing import exact_hash
from megadistill.config.inference import ServedConfig
from megadistill.inference.model_argument import ModelArgument
from megadistill.models.resolve import base_of_adapter

VERSIONS_FILE = "model_versions.json"
Versions = dict[str, tuple[str, str]]
"""A `model_hash` -> the exact hashes of the first and the latest files that had it."""


def versioned(root: Path, models: Mapping[str, ModelArgument]) -> dict[str, ModelArgument]:
    """Record the models' files in an evaluation's directory, and give changed ones new keys."""
    stored = read_as(Versions, root / VERSIONS_FILE) or {}
    versions = dict(stored)
    result = dict(models)
    for name, model in models.items():
        if not isinstance(model.config, ServedConfig):
            continue
        key = model.identity["model"]
        first, latest = versions.get(key, (None, None))
        if current := _current_version(model.config.path) or latest:
            versions[key] = (first or current, current)
        if first not in (None, current):
            identity = model.identity | {"version": current}
            result[name] = model.model_copy(update={"identity": identity})
    if versions != stored:
        write_atomic(root / VERSIONS_FILE, json.dumps(versions, indent=1))
    return result


def _current_version(name: str) -> str | None:
    """Hash a model, or an adapter and its base. Return None if the weights are not here."""
    try:
        directories = [locate("model", name, download=False)]
        if (directories[0] / ADAPTER_CONFIG).is_file():
            _, base = split_adapter_name(name)
            directories.append(base_of_adapter(directories[0], download=False, base=base))
    except ValueError:  # A shard that needs the model downloads it, or reports the problem.
        return None
    has_weights = all(any(directory.glob("*.safetensors")) for directory in directories)
    return " ".join(map(exact_hash, directories)) if has_weights else None
