"""The settings that all training runs of a pipeline share, and the files that hold them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megadistill.config import RunConfig
from megadistill.config.core_yaml import write_yaml
from megadistill.config.loading import apply_overrides
from megadistill.launch.workflow.run_stage import Gang
from megadistill.pipelines.machine import CPU_SEQUENCES, Fit, Machine
from megadistill.pipelines.workspace import Workspace
from megadistill.rundir import drop_checkpoint
from megadistill.support.atomic import write_atomic

SITE = "_site.yaml"
SITE_COMMENT = "# Rewritten from the pipeline's `cluster` settings whenever the pipeline runs.\n"
CHECKPOINT_EVERY = 10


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
        "precision": machine.precision,
        "data": data,
        "batch": {"share_prefixes": not machine.on_gpu},
        "evaluate": {"every": 0},
        "checkpoint": {"every": CHECKPOINT_EVERY, "keep": 1},
        "log": {"wandb": "off"},
    }
    if response_tokens is not None:
        engine = {"dispatch": "queue"} if machine.on_gpu else {"max_num_seqs": CPU_SEQUENCES}
        tree["rollout"] = {"max_tokens": response_tokens, **engine}
        # In bf16, the engine's and the trainer's log-probs differ by about 0.03 on small models.
        tree["checks"] = {"max_mean_log_ratio": 0.08, "max_masked_fraction": 0.02}
    return tree


def training_stage(workspace: Workspace, tree: Mapping[str, Any], fit: Fit, comment: str) -> Gang:
    """Write a run's config unless it exists, and return the stage that runs the file."""
    cluster = workspace.config.cluster.model_dump(mode="json", exclude_defaults=True)
    site = workspace.root / "configs" / SITE
    site.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomic(site, SITE_COMMENT + write_yaml({"cluster": cluster}), sync=False)
    complete = {"include": SITE, **apply_overrides(tree, fit.overrides)}
    name = tree["name"]
    usage = f"To try other settings: megadistill train configs/{name}.yaml name=mine KEY=VALUE"
    return workspace.training(workspace.editable(RunConfig, name, complete, f"{comment}\n{usage}"))


def drop_checkpoints(stage: Gang) -> None:
    """Delete a finished run's checkpoints, which are up to seven times the size of its export."""
    for directory in stage.run.checkpoints():
        drop_checkpoint(directory)
