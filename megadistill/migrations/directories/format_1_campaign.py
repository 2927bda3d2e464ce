"""Recognizes the stages of a campaign that version 0.1 wrote (format 1).

Format 2 hashes a stage differently. A format 1 stage counts as unchanged if its stored hash equals
the one computed in the old way from its current arguments, inputs and dependencies.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.json_files import read_json
from megadistill.config import read_tree
from megadistill.config.core_yaml import read_yaml
from megadistill.launch.rundir import MAY_CHANGE, changed_settings
from megadistill.launch.workflow.campaign import Campaign, StagePlan
from megadistill.launch.workflow.commands import work_shards
from megadistill.launch.workflow.run_stage import PLACES
from megadistill.launch.workflow.shards import ShardFolder
from megadistill.launch.workflow.stages import BEGUN, StageRecord
from megadistill.migrations.directories import format_1_shards
from megadistill.migrations.settings.formats import FORMAT_FILE
from megadistill.migrations.settings.renamed_settings import respelled

_DEFAULT_CLUSTER: dict[str, Any] = {
    "nodes": 1,
    "gpus_per_node": 0,
    "gpu_type": None,
    "rollout_nodes": 0,
    "rollout_gpus_per_node": None,
    "partition": None,
    "account": None,
    "qos": None,
    "constraint": None,
    "time_minutes": 720,
    "cpus_per_node": None,
    "exclusive": True,
    "signal_seconds": 300,
    "max_attempts": 20,
    "modules": [],
    "environment": {},
    "setup": [],
    "scratch": None,
    "container": None,
}
"""The `cluster` section that 0.1 put in place of a run's own before hashing its config."""
_MARKER = "format-1.json"
"""Maps the current hash of each recognized stage to its old one. It outlives the upgrade, because
the stored config of a run is rewritten when the run resumes."""


def is_format_1(root: Path) -> bool:
    """Return whether 0.1 wrote this campaign, and no later version has submitted it."""
    later_files = (root / FORMAT_FILE, root / "stages.json")
    return (root / "campaign.yaml").exists() and not any(file.exists() for file in later_files)


def upgrade(campaign: Campaign) -> None:
    """Record the work that 0.1 began or finished under the stages' current hashes."""
    marker = campaign.root / _MARKER
    if not (is_format_1(campaign.root) or marker.exists()):
        return
    old_digests = _old_digests(campaign)
    recognized = {campaign.plans[name].digest: old for name, old in old_digests.items()}
    write_atomic(marker, json.dumps((read_json(marker) or {}) | recognized))
    for name, old_digest in old_digests.items():
        plan = campaign.plans[name]
        folder = campaign.root / "stages" / name
        if plan.is_gang:
            if read_json(folder / BEGUN) == {"digest": old_digest}:
                write_atomic(folder / BEGUN, json.dumps({"digest": plan.digest}))
            continue
        for shard, old_key in zip(plan.shards(), _old_keys(plan, old_digest), strict=True):
            _copy_done_file(folder / "shards" / old_key, folder / "shards" / shard.key, shard)


def stage_records(root: Path) -> tuple[StageRecord, ...]:
    """Describe the stages without changing anything, for `status` and `cancel`.

    As in 0.1, the paths of the stages' configs are relative to the working directory.
    """
    campaign = Campaign.load(root / "campaign.yaml")
    old_digests = _old_digests(campaign)
    records = []
    for name, plan in campaign.plans.items():
        record = replace(plan.runnable().record, root=root / "stages" / name)
        if name in old_digests:
            keys = () if plan.is_gang else tuple(_old_keys(plan, old_digests[name]))
            record = replace(record, digest=old_digests[name], keys=keys)
        records.append(record)
    return tuple(records)


def _copy_done_file(old: Path, new: Path, shard: Any) -> None:
    source, target = ShardFolder(old), ShardFolder(new)
    if source.done_file.exists() and not target.done_file.exists():
        target.create(shard)
        write_atomic(target.done_file, source.done_file.read_text())


def _old_digests(campaign: Campaign) -> dict[str, str]:
    """Return name -> format 1 hash of each stage that is unchanged since 0.1 stored it."""
    known = read_json(campaign.root / _MARKER) or {}
    digests: dict[str, str] = {}
    for name, plan in campaign.plans.items():
        if all(need.name in digests for need in plan.needs):
            needs = [digests[need.name] for need in plan.needs]
            if digest := known.get(plan.digest) or _old_digest(plan, needs):
                digests[name] = digest
    return digests


def _old_digest(plan: StagePlan, needs: list[str]) -> str | None:
    def digest_with(settings: Any) -> str:
        inputs = [format_1_shards.fingerprint(Path(path)) for path in plan.config.inputs]
        work = {"verb": plan.hashed.command, "args": plan.hashed.args, "array": plan.config.array}
        return content_hash(work | {"config": settings, "inputs": inputs, "needs": needs})

    # The stored files are read as YAML 1.1, which is how 0.1 wrote and hashed them.
    if plan.is_gang:
        config, run = plan.open_run()
        if not run.config_file.exists():
            return None
        changed = changed_settings(run.load_config(), run.as_begun(config))
        if not all(f"{key}.".startswith(MAY_CHANGE + PLACES) for key in changed):
            return None
        settings = read_yaml(run.config_file.read_text("utf-8"))
        return digest_with(settings | {"cluster": _DEFAULT_CLUSTER})
    if plan.settings is None:
        return digest_with(None)
    for file in sorted((plan.root / "configs").glob(f"{plan.name}-*.yaml")):
        digest = digest_with(read_yaml(file.read_text("utf-8")))
        if file.stem == f"{plan.name}-{digest}" and respelled(read_tree(file)) == plan.settings:
            return digest
    return None


def _old_keys(plan: StagePlan, digest: str) -> list[str]:
    config = plan.root / "configs" / f"{plan.name}-{digest}.yaml"
    shards = work_shards(plan.hashed, label=plan.name, config=config)
    calls = ({"words": list(shard.arguments.words), "depends": digest} for shard in shards)
    entry = "megadistill.launch.shards:run_command"
    return [content_hash({"entry": entry, "arguments": arguments}) for arguments in calls]
