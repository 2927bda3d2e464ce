"""`status`, `report` and `cancel` for the directories that hold stages."""

import json
import sys
from contextlib import chdir, suppress
from pathlib import Path

from megadistill.commands.cli.application import echo
from megadistill.common.utils.escaping import shell_word
from megadistill.config import CampaignConfig, RecipeEvalConfig, kind_of, load, parse


def show(root: Path, *, watch: bool) -> None:
    """Show the progress of a workflow, once or until it ends."""
    from megadistill.common.utils.terminal import plain_console
    from megadistill.launch.workflow import status
    from megadistill.migrations.directories.upgrade import read_plan

    root = _with_stages(root)
    if watch:
        status.watch(root, plain_console(), read_plan)
    else:
        status.WorkflowState.of(root, read=read_plan).show(plain_console())


def results(root: Path) -> str:
    """Return a workflow's results as text. Raises `ValueError` if it has none."""
    from megadistill.evaluate.study import work as study
    from megadistill.launch.workflow.status import WorkflowState
    from megadistill.migrations.directories.upgrade import read_plan
    from megadistill.prepare.refine.summary import describe
    from megadistill.recipes.pipeline.report.outcome import Outcome

    if (root / study.FILE).exists():  # A study also reports on some of its runs.
        return study.write_report(root)
    status = f"`megadistill status {shell_word(root)}`"
    state = WorkflowState.of(_with_stages(root), read=read_plan)
    # The plan has absolute paths, so a copy of a directory can only go by its result files.
    is_copy = not all(stage.root.resolve().is_relative_to(root.resolve()) for stage in state.stages)
    has_result = any((root / name).exists() for name in ("summary.json", "report/table.md"))
    # A recipe's user may delete the files of the stages before the last.
    has_ended = _with_stages(root) == root or [one.status for one in state.states()[-1:]] == [
        "done"
    ]
    is_over = (root / "results.json").exists() and (is_copy or has_ended)
    if not (state.is_finished or (is_copy and has_result) or is_over):
        raise ValueError(f"{root}: its work has not finished. Check it with {status}.")
    if (root / "campaign.yaml").exists() and (text := campaign_results(root)):
        return text
    config = root / "config.yaml"
    match kind_of(config) if config.exists() else None:
        case "refine":
            return describe(json.loads((root / "summary.json").read_bytes()), root)
        case "eval":
            return (root / "report" / "table.md").read_text(encoding="utf-8")
        case "recover" | "specialize":
            return Outcome.read(root).summary
        case "mixture":
            from megadistill.recipes.pipeline.mixture.summary import MixtureSummary

            return MixtureSummary.read(root).describe(root)
        case "recipe_eval":
            return Outcome.read(load(RecipeEvalConfig, config).recipe).summary
        case "diagnose":
            summary = json.loads((root / "results.json").read_bytes())["summary"]
            return f"{summary}\nThe scores and answers are in {root / 'report.html'}"
    raise ValueError(
        f"{root}: has no report of its own. For a campaign, pass the directories of its runs. "
        f"{status} lists its stages."
    )


def campaign_results(root: Path) -> str:
    """Return the results of a campaign's refinements and evaluations, which may be none."""
    from megadistill.commands.api.checks import work_overrides
    from megadistill.config.campaign import in_order
    from megadistill.config.staged import StagedConfig
    from megadistill.migrations.directories.upgrade import read_plan

    stages = load(CampaignConfig, root / "campaign.yaml").stages
    texts = []
    for name in in_order(stages):
        stage = stages[name]
        if stage.command in ("refine", "eval") and stage.config is not None and not stage.array:
            # The stage's config, its directory or its result may have been removed since.
            with suppress(ValueError, OSError), chdir(read_plan(root).directory):
                settings = stage.read_config(work_overrides(stage))
                directory = parse(StagedConfig, settings, unknown="ignore").root
                texts.append(f"{name} ({directory})\n\n{results(directory).rstrip()}")
    return "\n\n".join(texts)


def _with_stages(root: Path) -> Path:
    """Return the directory of a recipe's campaign, or else `root` itself."""
    from megadistill.recipes.pipeline.inputs.record import read_record

    record = read_record(root)
    return root / record.command if record and (root / record.command).is_dir() else root


def cancel(directory: str) -> int:
    """Cancel a workflow's jobs, or stop its process. Return 1 if a stage is out of reach."""
    from megadistill.launch.workflow import status
    from megadistill.migrations.directories.upgrade import read_plan

    root = _with_stages(Path(directory).absolute())
    jobs, was_running = status.cancel(root, read_plan)
    if jobs:
        echo(f"{directory}: cancelled Slurm job{'s' if jobs[1:] else ''} {', '.join(jobs)}")
    elif was_running:
        echo(f"{directory}: its process will save the work in progress and stop")
    elif running := [s.name for s in status.read_states(root, read_plan) if s.status == "running"]:
        echo(
            f"megadistill: {directory}: stage {', '.join(running)} is running outside Slurm. "
            "Press Ctrl-C in the terminal that started it.",
            file=sys.stderr,
        )
        return 1
    else:
        echo(f"{directory}: nothing to cancel, the work is neither queued nor running")
    return 0
