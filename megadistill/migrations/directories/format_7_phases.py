"""Continues a recipe of formats 3 to 7, which scheduled its own phases, as a campaign.

The split is kept, and nothing is deleted. A model that the recipe has returned or named as the
closest is only tested again. Otherwise, the campaign starts from the latest of these:

- a run that has begun, which continues from its checkpoint with its own config;
- a finished fit, or the one step that was kept of a run. Today's training follows these, as it
  follows SFT and RAFT.

Questions, prompts and rewrites continue from their own configs. Every step can be repeated, and
`phases.json` is renamed last.
"""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import atomic_directory, link_or_copy, write_atomic
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.hashing import fingerprint
from megadistill.common.utils.json_files import read_json
from megadistill.common.utils.user_files import move, unused_path
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.launch.rundir import RunDir
from megadistill.launch.slurm import PERSON_PATIENCE_S, live_jobs
from megadistill.launch.workflow.stages import read_jobs
from megadistill.models.convert.model_card import CARD_FILE
from megadistill.recipes.pipeline.campaign.method import METHOD, Method, choose_method
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.prompting import PROMPTING, Prompting
from megadistill.recipes.pipeline.mixture.split import StoredSplit
from megadistill.recipes.pipeline.report.outcome import MANIFEST, MODEL_DIR, RESULTS_FILE, Outcome
from megadistill.recipes.pipeline.workspace.config_edits import generated
from megadistill.recipes.pipeline.workspace.directory import BENCHMARKS, Workspace

NOTICE = "An earlier version of megadistill began this work, and its split and models are kept."


def reject_queued_jobs(root: Path) -> None:
    """Raise `ValueError` if a job may still write to the directory."""
    folders = [*root.glob("stages/*"), *root.glob("runs/*"), *root.glob("runs/*/stages/*")]
    jobs = {job for folder in folders if folder.is_dir() for job in read_jobs(folder)}
    if jobs and shutil.which("squeue") and jobs & live_jobs(PERSON_PATIENCE_S).keys():
        raise ValueError(
            f"{root}: an earlier version's jobs are still queued. Stop them with `megadistill "
            f"cancel {shell_word(root)}`, and run the command again, which keeps their work."
        )


def adopt(workspace: Workspace) -> None:
    """Store the split and the method from which the campaign is written."""
    phases = workspace.root / "phases.json"
    listed = (read_json(phases) or {}).get("phases", ())
    stages = [stage for phase in listed for stage in phase["stages"]]
    if (split := workspace.decision("domain", Domain)) is not None:
        _keep_split(workspace, split)
        method = workspace.decided(METHOD, Method, lambda: _method(workspace, split, stages))
        for name in filter(None, (method.plain, *method.runs)):
            if _can_continue(workspace, name):
                _keep_minutes(workspace, name)
            else:
                _set_aside(workspace, name, workspace.runs / name)
    if not workspace.decision_file(f"{BENCHMARKS}-config").exists():  # Edits cannot be told apart.
        _set_aside(workspace, BENCHMARKS)
    _add_card_to_manifest(workspace.root / MODEL_DIR)
    if phases.exists():
        move(phases, unused_path(workspace.decision_file("phases")))


def _keep_split(workspace: Workspace, split: Domain) -> None:
    config = workspace.config
    assert isinstance(config, RecoverConfig | SpecializeConfig)
    has_test = config.domain is not None and config.domain.test is not None
    is_apart = has_test and not split.is_validated_on_test and split.knowledge is None
    StoredSplit(inputs=None, domain=replace(split, has_own_test=is_apart)).write(workspace.data)
    if isinstance(config, RecoverConfig):  # Versions 0.3 and 0.4 used plain prompts.
        workspace.decided(PROMPTING, Prompting, Prompting)


def _method(workspace: Workspace, split: Domain, stages: list[dict[str, Any]]) -> Method:
    if (result := _result(workspace, stages)) is not None:
        return Method(first=str(result), caveats=(NOTICE,))
    today = choose_method(workspace.config, split)
    runs = {_unused_name(workspace, name): way for name, way in today.runs.items()}
    today = replace(today, runs=runs, caveats=(NOTICE, *today.caveats))
    for stage in reversed(stages):
        name = stage["name"]
        if stage["run"] is None or not _can_continue(workspace, name):
            if model := _left_model(workspace, stage):
                merge = today.merge if name == today.plain else None
                return Method(first=model, merge=merge, runs=runs, caveats=(NOTICE,))
        else:
            if name == today.plain:  # Refining again could change the run's answers.
                return replace(today, rewriter=None)
            if name in ("sft", "raft"):
                return Method(plain=name, runs=runs, caveats=(NOTICE,))
            return Method(runs={name: "fixed"}, has_rows=True, caveats=(NOTICE,))
    return today


def _unused_name(workspace: Workspace, name: str) -> str:
    """Return the name of a new run, which must not be taken for an earlier one."""
    run = RunDir(workspace.runs / name)
    return unused_path(run.path).name if run.metrics_file.exists() else name


def _keep_minutes(workspace: Workspace, name: str) -> None:
    """Record a run's share of the old budget as an edit, so that only a larger limit raises it."""
    record = generated(workspace, name) or {}
    if record.get("minutes") and (minutes := workspace.config.minutes):
        workspace.store(f"{name}-config", record | {"minutes": minutes})


def _result(workspace: Workspace, stages: list[dict[str, Any]]) -> Path | None:
    """Return a finished recipe's model, in a place where it is not replaced."""
    root = workspace.root
    if not (root / RESULTS_FILE).exists():
        return None
    outcome = Outcome.read(root)
    runs = (RunDir(workspace.runs / stage["name"]) for stage in stages if stage["run"])
    if outcome.failures and not all(run.read_progress().done for run in runs):
        return None  # The model only stood in for that of a failed run.
    model = outcome.model_dir
    if model is None or not _has_weights(model):
        return None
    if model != root / MODEL_DIR:
        return model
    if not (copy := workspace.models / "returned").exists():
        with atomic_directory(copy) as staging:
            shutil.copytree(model, staging, copy_function=_share, dirs_exist_ok=True)
    return copy


def _share(source: str, target: str) -> None:
    copy = link_or_copy if source.endswith(".safetensors") else shutil.copyfile
    copy(Path(source), Path(target))


def _can_continue(workspace: Workspace, name: str) -> bool:
    """Return whether a run has begun, and is more than a search's trial or deleted model."""
    run = RunDir(workspace.runs / name)
    has_begun = run.metrics_file.exists() and workspace.config_file(name).exists()
    is_deleted = run.read_progress().done and not _has_weights(run.export)
    return has_begun and not (is_deleted or name.startswith("trial"))


def _left_model(workspace: Workspace, stage: dict[str, Any]) -> str | None:
    """Return the model of a finished fit, or the step that a search has kept of a run."""
    name = stage["name"]
    if stage["run"] is not None and not name.startswith("trial"):
        exports = filter(_has_weights, reversed(RunDir(workspace.runs / name).step_exports()))
        return next(map(str, exports), None)
    for key in stage["keys"] if name.startswith("fit") else ():
        folder = Path(stage["root"]) / "shards" / key
        target = (read_json(folder / "shard.json") or {}).get("arguments", {}).get("target")
        if target and (folder / "done.json").exists() and _has_weights(Path(target)):
            return str(target)
    return None


def _has_weights(model: Path) -> bool:
    return any(model.glob("*.safetensors"))


def _set_aside(workspace: Workspace, name: str, *others: Path) -> None:
    """Rename a stage's files, so that they are not mistaken for those of today's."""
    for path in (workspace.config_file(name), workspace.decision_file(f"{name}-config"), *others):
        if path.exists():
            move(path, unused_path(path.with_name(f"{path.name}.earlier")))


def _add_card_to_manifest(model: Path) -> None:
    """List the card among the returned model's own files, which version 0.3 did not."""
    card = model / CARD_FILE
    manifest = read_json(model / MANIFEST) if card.is_file() and not model.is_symlink() else None
    if manifest and CARD_FILE not in manifest:
        manifest[CARD_FILE] = fingerprint(card)
        write_atomic(model / MANIFEST, json.dumps(manifest, indent=1))
