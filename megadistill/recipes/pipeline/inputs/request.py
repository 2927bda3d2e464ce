"""Turns the arguments of `recover` and `specialize` into a complete config."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from megadistill.common.locate import PACKAGE, PACKAGED, local, split_adapter_name, split_hub_name
from megadistill.common.utils.hashing import content_hash
from megadistill.config import parse, read_tree, resolve_path
from megadistill.config.campaign import SiteConfig, merge_clusters
from megadistill.config.data import FileSource
from megadistill.config.loading import FILES, Overrides, apply_overrides, read_layer
from megadistill.config.merging import merge
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.data.readers.paths import files_of, stem_of
from megadistill.data.rows.document_rows import names_prompt
from megadistill.launch.node_checks import count_gpus, with_default_gpus
from megadistill.launch.runtime.processes import say
from megadistill.recipes.pipeline.inputs.base_model import (
    absolute_model,
    named_base,
    with_adapter_base,
)
from megadistill.recipes.pipeline.inputs.domain_documents import KEY, find_documents
from megadistill.recipes.pipeline.inputs.prompting import format_setting
from megadistill.recipes.pipeline.inputs.record import CONFIG_FILE, read_record
from megadistill.recipes.pipeline.workspace.directory import command_of

Tree = dict[str, Any]
PathLike = str | os.PathLike[str]

MACHINE_KEYS = frozenset(("gpus_per_node", "gpu_memory_gb", "cpus_per_node"))
"""The `cluster` settings that also describe this machine. Any other one asks for Slurm."""
READ_FILES = ("data/domain_train.jsonl", "results.json")
"""Either file shows that the rows have been read."""
_GENERIC_NAME = re.compile(r"exports?|model|final|merged|adapter|(checkpoint|step)[-_]\d+")
"""Directory names that say nothing about the model in them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """The options that say where a pipeline runs."""

    nodes: int | None = None
    gpus: int | None = None
    profile: PathLike | None = None
    local: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineRequest:
    """The arguments of a command. Each takes precedence over those before it."""

    target: PathLike
    """A model, a YAML config, or the output directory of a pipeline."""
    settings: Mapping[str, object] = field(default_factory=dict)
    """The values of the options by config key. None stands for an option that was not given."""
    placement: ClusterOptions = ClusterOptions()
    overrides: Overrides = ()


def file_source(path: PathLike | None) -> Tree | None:
    """Return the settings of a source that reads `path`, or None without a path."""
    return None if path is None else {"kind": "file", "path": os.fspath(path)}


def metric_settings(kind: str | None, pattern: str | None) -> dict[str, str] | None:
    """Return the metric that the options name, or None if it is to be chosen."""
    if pattern is not None:
        return {"kind": kind or "regex", "pattern": pattern}
    return None if kind is None else {"kind": kind}


def pipeline_config[Kind: PipelineConfig](
    kind: type[Kind], request: PipelineRequest, *, download: bool = True
) -> Kind:
    """Build a config with absolute paths, and fill in its base model and output directory.

    `download` allows fetching a dataset to see whether it has documents. Raises `ValueError`.
    """
    target = os.fspath(request.target)
    tree = _first_tree(kind, target)
    for key, value in request.settings.items():
        if value is not None:
            set_key(tree, key, os.fspath(value) if isinstance(value, os.PathLike) else value)
    tree = placed(tree, request)
    require_domain(kind, tree)
    defaults = {"base", "output"} if issubclass(kind, RecoverConfig) else {"output"}
    defaults -= tree.keys()  # They follow from the other settings, which are validated first.
    heading = target if target.endswith(FILES) else f"cannot {command_of(kind)}"
    config = parse(kind, dict.fromkeys(defaults, "") | tree, heading)
    tree = config.model_dump(mode="json", exclude=defaults)
    _make_paths_absolute(tree)
    if "prompt_format" in tree:
        tree["prompt_format"] = format_setting(tree["prompt_format"])
    if issubclass(kind, RecoverConfig):
        if "base" not in tree:
            tree["base"], origin = named_base(tree["specialist"])
            say(f"Using {tree['base']} as the base model, from {origin}. Change it with --base.")
        tree["specialist"] = with_adapter_base(tree["specialist"], tree["base"])
    if "output" not in tree:
        tree["output"] = f"runs/{command_of(kind)}_{default_name(tree)}"
    tree["output"] = _absolute(tree["output"])
    if (documents := _detected_documents(parse(kind, tree), download=download)) is not None:
        tree["domain"]["documents"] = documents
    return parse(kind, tree)


def _detected_documents(config: PipelineConfig, *, download: bool) -> Tree | None:
    """Return the settings of a domain that turns out to consist of documents."""
    domain = config.domain if isinstance(config, RecoverConfig | SpecializeConfig) else None
    if domain is None or domain.documents is not None or names_prompt(domain.source):
        return None
    record = read_record(config.root)
    is_read = any((config.root / one).exists() for one in READ_FILES)
    if record is not None and is_read:
        stored: Tree = record.settings.get("domain") or {"source": {}}
        if stored["source"].get("path") == getattr(domain.source, "path", None):
            return stored.get("documents")  # The rows have been read, and their files may be gone.
    if not download and domain.source.kind != "file":
        try:
            files_of(domain.source.location, download=False)
        except ValueError:
            return None
    prompt_format = config.prompt_format if isinstance(config, RecoverConfig) else None
    settings = find_documents(domain.source, prompt_format, may_be_prompts=False)
    if not settings:
        return settings
    column = settings["column"]
    if isinstance(config, RecoverConfig) and (
        find_documents(domain.source, prompt_format) is None
        # A test file always has prompts.
        or (
            isinstance(domain.test, FileSource)
            and find_documents(domain.test, prompt_format) == settings
        )
    ):
        say(f"Reading {column!r} as prompts. If it holds documents, add {KEY}column={column}.")
        return None
    say(f"Reading {column!r} as documents. If it holds prompts, add domain.source.prompt={column}.")
    return settings


def _first_tree(kind: type[PipelineConfig], target: str) -> Tree:
    """Return the settings that the command's first argument stands for."""
    path = Path(resolve_path(target))
    is_model = any(path.glob("*config.json")) if path.is_dir() else not target.endswith(FILES)
    file = path / CONFIG_FILE if path.is_dir() else path
    if is_model or (path.is_dir() and not file.exists()):
        return {"specialist" if issubclass(kind, RecoverConfig) else "base": target}
    record = read_record(file.parent) if file.name == CONFIG_FILE else None
    if record is not None and record.command != command_of(kind):
        raise ValueError(f"{target}: resume it with `megadistill {record.command}`.")
    if record is None and path.is_dir():
        advice = f" To use the run's model, pass {path / 'export'}." * (path / "export").is_dir()
        raise ValueError(
            f"{target}: is neither a model nor the output of `{command_of(kind)}`.{advice}"
        )
    tree = {key: value for key, value in read_tree(file).items() if value is not None}
    return tree if record is None else tree | {"output": str(file.parent)}


def set_key(tree: Tree, key: str, value: object) -> None:
    """Set a dotted key. A section keeps its other settings, unless its `kind` changes."""
    *sections, name = key.split(".")
    for section in sections:
        if not isinstance(tree.get(section), dict):
            tree[section] = {}
        tree = tree[section]
    tree[name] = merge(tree.get(name), value, key)


def placed(tree: Tree, request: PipelineRequest) -> Tree:
    """Apply the placement and the overrides, and decide on Slurm and the number of GPUs."""
    placement = request.placement
    if placement.local and (placement.nodes or 1) > 1:
        raise ValueError(f"--nodes: found {placement.nodes}, expected 1 with --local")
    before = _cluster_of(tree)
    was_on_slurm = tree.pop("slurm", None)
    if placement.profile is not None:
        profile = os.fspath(placement.profile)
        site = read_layer(profile)
        if "cluster" not in site:
            raise ValueError(f"--cluster: {profile} has no `cluster` section")
        tree["cluster"] = merge_clusters(before, site["cluster"] or {})
    for key, value in (("nodes", placement.nodes), ("gpus_per_node", placement.gpus)):
        if value is not None:
            set_key(tree, f"cluster.{key}", value)
    tree = apply_overrides(tree, request.overrides)
    site = {"cluster": tree.get("cluster") or {}}
    cluster = parse(SiteConfig, site, "the cluster settings").cluster
    known = before if was_on_slurm is not None else {}
    changed = {key for key, value in _cluster_of(tree).items() if known.get(key) != value}
    asks_for_slurm = bool(placement.nodes or placement.profile or changed - MACHINE_KEYS)
    on_slurm = tree.setdefault("slurm", asks_for_slurm or bool(was_on_slurm))
    if placement.local and on_slurm:
        tree["slurm"] = False
        set_key(tree, "cluster.nodes", 1)
        set_key(
            tree,
            "cluster.gpus_per_node",
            count_gpus() if placement.gpus is None else placement.gpus,
        )
    elif "gpus_per_node" not in cluster.model_fields_set:
        gpus = with_default_gpus(cluster).gpus_per_node if on_slurm else count_gpus()
        set_key(tree, "cluster.gpus_per_node", gpus)
    return tree


def _cluster_of(tree: Tree) -> Tree:
    cluster = tree.get("cluster")
    return dict(cluster) if isinstance(cluster, dict) else {}


def require_domain(kind: type[PipelineConfig], tree: Tree) -> None:
    """Raise `ValueError` if the command or its other settings need rows that are not given."""
    domain = tree.get("domain")
    if isinstance(domain, dict) and "source" in domain:
        return
    if not issubclass(kind, RecoverConfig):
        raise ValueError("--data: missing, expected a file of questions and answers, or documents")
    if isinstance(domain, dict):
        raise ValueError(
            "--domain: missing, but --domain-test, --metric and the `domain` settings need it"
        )


def _make_paths_absolute(tree: Tree) -> None:
    for key in tree.keys() & {"base", "specialist"}:
        tree[key] = absolute_model(tree[key])
    if isinstance(tree.get("fuser"), str):
        tree["fuser"] = absolute_model(tree["fuser"])
    if judges := tree.get("judges"):
        tree["judges"] = [absolute_model(one) if isinstance(one, str) else one for one in judges]
    for section in (tree, tree.get("mixed_use") or {}):
        if section.get("rewriter"):
            section["rewriter"] = absolute_model(section["rewriter"])
    documents = (tree.get("domain") or {}).get("documents") or {}
    for key in ("writer", "checker"):
        if documents.get(key):
            documents[key] = absolute_model(documents[key])
    make_sources_absolute(tree)


def make_sources_absolute(tree: Tree) -> None:
    """Make the local paths of the domain's and the general rows absolute."""
    domain = tree.get("domain") or {}
    for source in filter(None, (domain.get("source"), domain.get("test"), tree.get("general"))):
        name = source.get("path")
        if name and not name.startswith((PACKAGED, PACKAGE)):
            is_local = source["kind"] == "file" or local("dataset", name) is not None
            source["path"] = _absolute(name) if is_local else name


def _absolute(path: str) -> str:
    return os.path.abspath(resolve_path(path))  # noqa: PTH100 - keeps symbolic links


def default_name(tree: Tree) -> str:
    """Name the output after the specialist, or else after the data."""
    if "specialist" in tree:
        model = split_adapter_name(tree["specialist"])[0]
        parts = Path(split_hub_name(model)[0] if local("model", model) is None else model).parts
        name = next((part for part in parts[::-1] if not _GENERIC_NAME.fullmatch(part)), "")
    else:
        source = tree["domain"]["source"]
        name = stem_of(Path(source.get("path") or source.get("name") or source["kind"]))
    safe = re.sub(r"(?a)[^\w.-]+", "_", name).strip("_")[:100]
    return safe or content_hash(name)
