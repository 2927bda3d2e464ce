"""`inputs.json`: the settings, data and models with which a pipeline's work was started.

The file also marks a directory as a pipeline's. It is separate from `config.yaml` so that an edit
to that file is noticed like any other change.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from megadistill.common.locate import locate, split_adapter_name
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import (
    content_hash,
    file_bytes,
    fingerprint,
    hash_of,
)
from megadistill.common.utils.json_files import read_as
from megadistill.config import parse
from megadistill.config.data import PoolConfig, Source
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.data.sources import pool_fingerprints
from megadistill.migrations.settings.renamed_settings import respelled
from megadistill.recipes.pipeline.inputs.domain_documents import (
    KEY,
    document_files,
    documents_domain,
)
from megadistill.recipes.pipeline.workspace.directory import Command, Workspace, command_of

CONFIG_FILE = "config.yaml"
RECORD_FILE = "inputs.json"
REVISABLE = frozenset(("adapter_rank", "ifeval", "max_domain_drop", "minutes", "probes"))
"""The settings whose change makes finished work train for longer, or test its models again."""
CHANGEABLE = REVISABLE | {"cluster", "slurm", "fp8", "wandb", "wandb_project"}
"""The settings that may differ when the work is resumed. `minutes` may only grow."""
MODEL_FILES = ("*.safetensors", "*config.json", "tokenizer.json", "*.jinja")
"""The files that decide what a model answers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InputsRecord:
    """The contents of `inputs.json`."""

    command: Command
    settings: dict[str, Any]
    hashes: dict[str, str]
    """The hash of each model's and source's files, by config key."""

    @classmethod
    def of(cls, config: PipelineConfig, hashes: Mapping[str, str]) -> InputsRecord:
        settings = config.model_dump(mode="json", exclude={"cluster", "slurm"})
        return cls(command=command_of(type(config)), settings=settings, hashes=dict(hashes))

    def write(self, root: Path) -> None:
        write_atomic(root / RECORD_FILE, json.dumps(asdict(self), indent=1))

    def differences(self, config: PipelineConfig, hashes: Mapping[str, str]) -> list[str]:
        """Describe each change that the stored work does not allow. Absent `hashes` pass."""
        stored = parse(type(config), self.settings, RECORD_FILE)
        old, new = (
            one.model_dump(mode="json", exclude=set(CHANGEABLE)) for one in (stored, config)
        )
        for settings in (old, new):  # Naming the default only turns a warning off.
            settings.setdefault("scope", "requests")
        budget = _budget_problem(stored, config)
        lines = [*_changed_settings(old, new), *([budget] if budget else [])]
        names = models_of(config) | {
            key: s.location.name for key, s in sources_of(config).items() if s.location
        }
        changed = [key for key, value in hashes.items() if value != self.hashes.get(key)]
        return lines or [
            f"{key}: the contents of {names.get(key, 'the source')} have changed" for key in changed
        ]


def read_record(root: Path) -> InputsRecord | None:
    """Read a directory's record, or return None if it is not a pipeline's."""
    record = read_as(InputsRecord, root / RECORD_FILE) if root.is_dir() else None
    return record and replace(record, settings=respelled(record.settings))


def stored_workspace(root: Path) -> Workspace:
    """Open a recipe's directory with its stored settings. Raises `ValueError` if it is none."""
    if (record := read_record(root)) is None:
        raise ValueError(f"{root}: is not the directory of `recover` or `specialize`")
    kind = RecoverConfig if record.command == "recover" else SpecializeConfig
    return Workspace(parse(kind, record.settings | {"output": str(root)}, RECORD_FILE))


def models_of(config: PipelineConfig) -> dict[str, str]:
    """Return the models that a pipeline loads, by config key."""
    models = {"base": config.base}
    if isinstance(config, RecoverConfig):
        models["specialist"] = config.specialist
    if isinstance(config, SpecializeConfig) and config.rewriter is not None:
        models["rewriter"] = config.rewriter
    if isinstance(config, SpecializeConfig):
        models |= {key: one for key, one in config.fusion_models.items() if isinstance(one, str)}
    if config.mixed_use is not None and config.mixed_use.rewriter is not None:
        models["mixed_use.rewriter"] = config.mixed_use.rewriter
    if (domain := documents_domain(config)) and domain.documents and domain.documents.writer:
        models[f"{KEY}writer"] = domain.documents.writer
    return models


def sources_of(config: PipelineConfig) -> dict[str, Source]:
    """Return the sources that a pipeline reads, by config key."""
    domain = config.domain if isinstance(config, RecoverConfig | SpecializeConfig) else None
    sources = {"domain.source": domain.source, "domain.test": domain.test} if domain else {}
    sources["general"] = config.general
    return {key: source for key, source in sources.items() if source is not None}


def input_hashes(config: PipelineConfig) -> tuple[dict[str, str], list[str]]:
    """Hash the models and sources. Return the hashes, and the problems of the unreadable ones."""
    hashes: dict[str, str] = {}
    problems: list[str] = []
    for key, item in (models_of(config) | sources_of(config)).items():
        try:
            if isinstance(item, str):
                hashes[key] = _model_hash(item)
            elif files := document_files(config, key):
                hashes[key] = documents_hash(files)
            else:
                hashes[key] = content_hash(pool_fingerprints(PoolConfig(sources=[item]), key))
        except ValueError as error:
            problems.append(f"{key}: {str(error).removeprefix('model: ').removeprefix('path: ')}")
    return hashes, problems


def documents_hash(files: list[Path]) -> str:
    """Hash the names and contents of documents."""
    return content_hash([[file.name, fingerprint(file)] for file in files])


def _budget_problem(stored: PipelineConfig, config: PipelineConfig) -> str | None:
    """Describe a change of the time limit that a run which has begun does not allow."""
    old, new = stored.minutes, config.minutes
    if old == new or not any(config.root.glob("runs/*/metrics.jsonl")):
        return None
    found = f"minutes: found {_brief(new)}, but the training"
    if old is None:
        return f"{found} was started without a limit, and one cannot be added"
    if new is None or new < old:
        return f"{found} has a limit of {old}, which cannot be lowered or removed"
    return None


def _model_hash(name: str) -> str:
    folders = [locate("model", part, download=False) for part in split_adapter_name(name) if part]
    files = [
        f for folder in folders for pattern in MODEL_FILES for f in sorted(folder.glob(pattern))
    ]
    return hash_of(part for file in files for part in file_bytes(file))


def _changed_settings(old: Any, new: Any, key: str = "") -> Iterator[str]:
    if isinstance(old, dict) and isinstance(new, dict) and old.get("kind") == new.get("kind"):
        for name in old | new:
            yield from _changed_settings(old.get(name), new.get(name), f"{key}.{name}".lstrip("."))
    elif old != new:
        yield f"{key}: found {_brief(new)}, but the work was started with {_brief(old)}"


def _brief(value: Any) -> str:
    """Show a value, or the part of a section that identifies it."""
    while isinstance(value, dict) and (names := value.keys() & {"source", "path", "kind"}):
        value = value[max(names)]
    return json.dumps(value, ensure_ascii=False)
