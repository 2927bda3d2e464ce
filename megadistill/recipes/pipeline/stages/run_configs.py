"""The settings that all training runs of a pipeline share, and the files that hold them."""

import math
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from itertools import count, takewhile
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.user_files import move, unused_path
from megadistill.config import RunConfig
from megadistill.config.core_yaml import write_yaml
from megadistill.config.loading import apply_overrides
from megadistill.launch.run_result import RunResult
from megadistill.launch.rundir import RunDir, drop_checkpoint
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.run_stage import Gang
from megadistill.recipes.pipeline.hardware.machine import CPU_SEQUENCES, Machine, TrainingLayout
from megadistill.recipes.pipeline.hardware.sites import has_moved_since, note_site
from megadistill.recipes.pipeline.workspace.config_edits import generated, revise
from megadistill.recipes.pipeline.workspace.directory import Workspace

SITE = "_site.yaml"
SITE_COMMENT = "# Rewritten from the pipeline's `cluster` settings whenever the pipeline runs.\n"
LAYOUT_KEYS = (
    "batch.micro_batch_tokens",
    "cluster",
    "parallel",
    "rollout.engines",
    "rollout.memory_fraction",
    "rollout.placement",
    "rollout.weight_sync",
    "rollout.tp",
    "student.offload",
)
"""The settings of a layout, which may change while a run is in progress."""
SIZE_KEYS = ("batch.size", "device", "precision", "rollout.max_tokens", "student.lora")
"""The settings that a layout was chosen for, which may not."""
MIN_TIME_SHARE = 0.1
"""The share of its minutes that a run gets on new hardware, even if it had used nearly all."""


def run_tree(
    machine: Machine, pools: Mapping[str, Path], *, prompt_tokens: int, response_tokens: int | None
) -> dict[str, Any]:
    """Return a run config without its models, algorithm, batch size, optimizer and layout.

    `pools` are files of training rows, of which the run holds none out.
    """
    config = machine.config
    data: dict[str, Any] = {
        "max_prompt_tokens": prompt_tokens,
        "heldout_fraction": 0.0,
        "pools": {
            name: {"sources": [{"kind": "file", "path": str(file)}], "turns": "all"}
            for name, file in pools.items()
        },
    }
    if config.date is not None:
        data["date"] = config.date.isoformat()
    if config.enable_thinking is not None:
        data["enable_thinking"] = config.enable_thinking
    tree: dict[str, Any] = {
        "name": "run",
        "runs_dir": str(config.root / "runs"),
        "seed": config.seed,
        "steps": 1,
        "device": "cuda" if machine.on_gpu else "cpu",
        "precision": machine.run_precision,
        "data": data,
        "batch": {"share_prefixes": not machine.on_gpu},
        "evaluate": {"every": 0},
        "checkpoint": {"keep": 1},
        "log": {"wandb": config.wandb},
    }
    if config.wandb_project is not None:
        tree["log"]["project"] = config.wandb_project
    if response_tokens is not None:
        engine = {"dispatch": "queue"} if machine.on_gpu else {"max_num_seqs": CPU_SEQUENCES}
        tree["rollout"] = {"max_tokens": response_tokens, **engine}
    return tree


def training_stage(
    workspace: Workspace, tree: Mapping[str, Any], layout: TrainingLayout, comment: str
) -> Gang:
    """Write a run's config or bring it up to date, and return the stage that runs the file."""
    cluster = workspace.config.cluster.model_dump(mode="json", exclude_defaults=True)
    site = workspace.root / "configs" / SITE
    site.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomic(site, SITE_COMMENT + write_yaml({"cluster": cluster}), sync=False)
    settings = dict(layout.overrides)
    if workspace.config.on_gpu and not layout.has_adapters:
        # At a large model's learning rate, bf16 would round most updates away.
        settings["optimizer.rounding"] = "stochastic"
    complete = {"include": SITE, **apply_overrides(tree, settings)}
    name = tree["name"]
    usage = f"To try other settings: megadistill train configs/{name}.yaml name=mine KEY=VALUE"
    header = f"{comment}\n{usage}"
    current = _continuing(workspace, complete)
    is_new = not workspace.config_file(name).exists()
    if not is_new:
        _extend(workspace, name, current)
    stage = workspace.training(workspace.editable(RunConfig, name, current, header))
    if (
        stage.config.minutes
        and stage.run.read_progress().done
        and not stage.run.has_done(stage.config)
    ):
        stage.begin()  # This reopens the run.
    if is_new:
        revise(workspace, name, current, current)
    elif stage.is_done or workspace.has_finished(name) or stage.may_be_queued():
        return stage
    else:
        _update(workspace, stage, complete)
        stage = workspace.training(workspace.editable(RunConfig, name, current, header))
    note_site(workspace, name)
    return stage


def inherited_models(workspace: Workspace, name: str) -> list[Path]:
    """Return the best step of each part of a run that a change of hardware has ended, in order."""
    return [path for path, _ in _earlier_parts(workspace, name)]


def _earlier_parts(workspace: Workspace, name: str) -> Iterator[tuple[Path, RunResult]]:
    paths = (workspace.runs / f"{name}.earlier-{number}" for number in count(1))
    for path in takewhile(Path.exists, paths):
        result = RunDir(path).read_result() or RunResult()
        if (
            result.kept
            and has_improved(result)
            and (best := path / str(result.kept[0].path)).exists()
        ):
            yield best, result


def _continuing(workspace: Workspace, tree: Mapping[str, Any]) -> Mapping[str, Any]:
    """Start a run from the best step of its earlier parts, with the minutes that they have left."""
    if not (parts := list(_earlier_parts(workspace, tree["name"]))):
        return tree
    settings: dict[str, Any] = {"student.path": str(parts[-1][0])}
    if minutes := tree.get("minutes"):
        left = minutes - sum(result.seconds for _, result in parts) / 60
        settings["minutes"] = round(max(left, MIN_TIME_SHARE * minutes), 2)
    return apply_overrides(tree, settings)


def has_improved(result: RunResult) -> bool:
    """Return False if validation shows that no step is better than the untrained student."""
    first = result.validations[0].loss if result.validations else None
    return first is None or any(one.loss is not None and one.loss < first for one in result.kept)


def _extend(workspace: Workspace, name: str, new: Mapping[str, Any]) -> None:
    """Raise the limits in a run's config if the pipeline has more minutes for it."""
    old = generated(workspace, name) or {}
    if 0 < old.get("minutes", 0) < new.get("minutes", 0):
        steps = new["steps"]
        if steps <= old["steps"]:  # They were planned for the larger batches of other hardware.
            steps = math.ceil(old["steps"] * new["minutes"] / old["minutes"])
        revise(workspace, name, old, old | {"minutes": new["minutes"], "steps": steps})


def _update(workspace: Workspace, stage: Gang, new: Mapping[str, Any]) -> None:
    """Change the config of an unfinished run to what the pipeline would now write."""
    name = stage.name
    has_moved = has_moved_since(workspace, name)
    has_begun = stage.run.metrics_file.exists()
    old = generated(workspace, name)
    if old is None:
        return
    if has_begun and (not has_moved or _select(old, SIZE_KEYS) == _select(new, SIZE_KEYS)):
        keys = ("log", *LAYOUT_KEYS) if has_moved else ("log",)
        revise(workspace, name, old, apply_overrides(_without(old, keys), _select(new, keys)))
        return
    if has_begun:
        earlier = unused_path(stage.run.path.with_name(f"{name}.earlier"))
        move(stage.run.path, earlier)
        say(
            f"{name}: this hardware needs other settings than the run began with, so it is moved "
            f"to {earlier}. A new run continues from its best step, if it has one."
        )
    revise(workspace, name, old, _continuing(workspace, new))


def _select(tree: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    """Return the values of those dotted keys that `tree` has."""
    values = {}
    for key in keys:
        section, _, name = key.rpartition(".")
        if name in (node := tree.get(section) or {} if section else tree):
            values[key] = node[name]
    return values


def _without(tree: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    copy = deepcopy(dict(tree))
    for key in _select(tree, keys):
        section, _, name = key.rpartition(".")
        del (copy[section] if section else copy)[name]
    return copy


def drop_checkpoints(stage: Gang) -> None:
    """Delete a finished run's checkpoints, which are up to seven times the size of its export."""
    for directory in stage.run.checkpoints():
        drop_checkpoint(directory)
