"""Reads what a recipe's earlier stages have done, for its report."""

from collections.abc import Iterator
from pathlib import Path

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.json_files import read_as, read_json
from megadistill.config import RecipeEvalConfig
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.records import PLAN, read_plan
from megadistill.prepare.documents.assembly import QuestionSummary
from megadistill.prepare.documents.entailment import WITHOUT_CHECKER
from megadistill.prepare.documents.pipeline import lacked_checker
from megadistill.recipes.pipeline.scores.findings import LABELS, Choice
from megadistill.recipes.pipeline.workspace.directory import EVALUATE, QUESTIONS, REFINE, Workspace


def choices(workspace: Workspace, config: RecipeEvalConfig) -> Iterator[Choice]:
    """Describe the refinement, each run from its own config, which may be edited, and the scope."""
    if refined := _refined(workspace):
        value = "{:,} of {:,} answers rewritten".format(*refined)
        reason = "An answer stays as it is unless its rewrite passes the checks."
        yield Choice(setting="Refinement", value=value, reason=reason)
    labels = {model.path: LABELS.get(key, key) for key, model in config.models.items()}
    for path in map(Path, labels):
        run = RunDir(path.parent)
        if not (path.is_relative_to(workspace.runs) and run.config_file.exists()):
            continue
        used = run.load_config()
        rows = f"{run.read_progress().step:,} steps of {used.batch.size} rows"
        weights = "LoRA adapters" if used.student.lora else "all weights"
        rate = used.optimizer.lr
        yield Choice(
            setting=f"Training ({used.name})",
            value=f"{rows} at a " + ("measured rate" if rate == "auto" else f"rate of {rate:.1e}"),
            reason=f"It trained {weights} in {used.precision}, and started from: "
            f"{labels.get(used.student.path, used.student.path)}. Its settings are in "
            f"configs/{used.name}.yaml.",
        )
    intent = workspace.config
    yield Choice(setting="Scope", value=intent.scope or "requests", reason=intent.intent_sentence)


def caveats(workspace: Workspace) -> Iterator[str]:
    """Say how model-written rows limit the scores."""
    questions = workspace.runs / QUESTIONS
    if summary := read_as(QuestionSummary, questions / "summary.json"):
        yield (
            "The domain rows were written from documents by a model and are unreviewed, so some "
            f"references are wrong. {summary.describe()} A fact without a question is not trained "
            "on." + f" {WITHOUT_CHECKER}" * lacked_checker(questions)
        )
    if (refined := _refined(workspace)) and refined[0]:
        yield (
            "The domain score compares with the original answers, but RAFT trained on rewritten "
            "ones. That favors models that were trained on the original wording."
        )


def earlier_seconds(workspace: Workspace) -> float:
    """Return the working time of the stages before the evaluation, without the runs' startup."""
    stages = read_plan(workspace.campaign).stages if (workspace.campaign / PLAN).exists() else ()
    runs = (read_metrics(RunDir(stage.run).metrics_file) for stage in stages if stage.run)
    shards = (shard for stage in stages if stage.name != EVALUATE for shard in stage.shards())
    steps_s: float = sum(row.get("time/step", 0.0) for rows in runs for row in rows)
    return steps_s + sum(shard.seconds for shard in shards)


def _refined(workspace: Workspace) -> tuple[int, int] | None:
    """Count the rewritten answers and all answers, if there was a refinement."""
    if (summary := read_json(workspace.runs / REFINE / "summary.json")) is None:
        return None
    return summary["records"] - summary["decisions"].get("original", 0), summary["records"]
