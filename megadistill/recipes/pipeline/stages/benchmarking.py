"""The benchmarks of a pipeline's final test, which are an ordinary evaluation.

IF-Eval's prompts are in no order of instruction type, so its first N are a fair sample.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.user_files import move, unused_path
from megadistill.config import EvaluateConfig
from megadistill.config.inference import ServedConfig
from megadistill.evaluate.pipeline import Evaluation
from megadistill.inference.staging import uses_gpu
from megadistill.launch.workflow.records import write_plan
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.pipeline.stages.prompt_parts import stored_parts
from megadistill.recipes.pipeline.workspace.config_edits import generated, revise
from megadistill.recipes.pipeline.workspace.directory import Workspace

log = logging.getLogger(__name__)

NAME = "benchmarks"
COMMENT = """\
The benchmarks of the final test. To update the report, edit this file and rerun the pipeline.
For example, remove `limit` to use all 541 IF-Eval prompts, or add another benchmark.
Your edits are kept, except to a value that the pipeline later chooses differently."""


class _Evaluation(Evaluation):
    """An evaluation that only warns if truncated thoughts leave a model without a score."""

    def check_thoughts(self, directories: Mapping[str, Path]) -> None:
        try:
            super().check_thoughts(directories)
        except ValueError as error:
            log.warning("configs/%s.yaml: %s", NAME, error)


def ifeval_stages(  # noqa: PLR0913
    workspace: Workspace,
    systems: Mapping[str, ServedConfig],
    *,
    limit: int | None,
    max_tokens: int,
    concurrency: int,
    thinking_max_tokens: int | None = None,
    parts: int = 1,
) -> tuple[list[ShardedStage], Callable[[], Path]]:
    """Plan the evaluation in `configs/benchmarks.yaml`, which starts with `limit` IF-Eval prompts.

    Returns its stages, and a function that writes the results once they are done and returns the
    results directory. `concurrency` is the number of shards that may run at once, and `parts` is
    the number that is planned for each system.
    """
    settings = workspace.config
    tree: dict[str, Any] = {
        "name": NAME,
        "runs_dir": str(workspace.runs),
        "systems": {
            name: _system_tree(system, settings.enable_thinking) for name, system in systems.items()
        },
        "benchmarks": {"ifeval": {"limit": limit, "max_tokens": max_tokens}},
        "device": "cuda" if settings.on_gpu else "cpu",
        "shards": {"concurrency": concurrency},
    }
    generation = workspace.runs / NAME / "stages" / "generate"
    if (count := stored_parts(workspace, NAME, parts, generation)) > 1:
        tree["shards"]["count"] = count
    if thinking_max_tokens is not None:
        tree["thinking_max_tokens"] = thinking_max_tokens
    if settings.date is not None:
        tree["date"] = settings.date.isoformat()
    if settings.slurm:
        tree["cluster"] = settings.cluster.model_dump(mode="json", exclude_defaults=True)
    config = _current_config(workspace, tree)
    work, write_results = _Evaluation.of(config, gpu=uses_gpu(config)).plan()
    write_plan(work.root, work.stages)

    def finish() -> Path:
        results = config.root / "results"
        write_results()
        for directory in results.iterdir():
            if directory.is_dir() and directory.name not in config.systems:
                # The report shows every directory here, and this one may be the user's.
                move(directory, unused_path(config.root / "earlier-results" / directory.name))
        return results

    stages = [
        replace(stage, name=f"{NAME}-{stage.name}", needs=[f"{NAME}-{n}" for n in stage.needs])
        for stage in work.stages
    ]
    return stages, finish


def _system_tree(system: ServedConfig, enable_thinking: bool | None) -> dict[str, Any]:
    tree = {"kind": system.kind, **system.model_dump(mode="json", exclude_defaults=True)}
    if enable_thinking is not None and system.thinking is None:
        variables = tree.setdefault("extra_body", {}).setdefault("chat_template_kwargs", {})
        variables["enable_thinking"] = enable_thinking
    return tree


def _current_config(workspace: Workspace, tree: Mapping[str, Any]) -> EvaluateConfig:
    """Load the user's file, after applying what has changed in `tree` since the previous call."""
    workspace.editable(EvaluateConfig, NAME, tree, COMMENT)
    revise(workspace, NAME, generated(workspace, NAME) or tree, tree)
    return workspace.editable(EvaluateConfig, NAME, tree, COMMENT)
