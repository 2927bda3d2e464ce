"""The sentences that `recover` and `specialize` share."""

from collections.abc import Iterator, Mapping

from megadistill.config import RunConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.tokens.thoughts import split_thought
from megadistill.launch.run_result import REASONS, RunResult
from megadistill.launch.rundir import RunDir
from megadistill.recipes.fit.summary import FitSummary
from megadistill.recipes.pipeline.inputs.record import (
    lacks_runs,
    planned_runs,
    takes_more_minutes,
)
from megadistill.recipes.pipeline.scores.findings import Choice, Tested
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.workspace.directory import Workspace

NOT_MERGED = "The two models cannot be merged, so they are only distilled."
NO_MEMORY = (
    "A training run was left out for lack of memory, so what it teaches may be missing, such as "
    "refusals, thinking or mixed use. To add it, run the command again on larger hardware."
)
CUT_SHARE = 0.1
"""The share of unfinished thoughts above which the report mentions them."""


def training_advice(workspace: Workspace) -> str:
    """Say how this work could get more training."""
    config = workspace.config
    if isinstance(config, RecoverConfig) and config.method == "fit":
        return "The method `fit` does not train. For that, use --method auto and another --output."
    if lacks_runs(config):
        return ""  # The verdict ends with `NO_MEMORY`.
    if not (runs := planned_runs(config)):
        return "This work has no run to continue. To train new models, choose another --output."
    if not RunDir(workspace.runs / next(iter(runs))).read_progress().done:
        return "The training did not finish. Run the same command again to retry it."
    if takes_more_minutes(config):
        return "To continue the training, run the command again with more --minutes."
    if config.mixed_use and config.mixed_use.steps:
        return "To train for longer, raise `mixed_use.steps` and choose another --output."
    return "To train for longer, raise `steps` and choose another --output."


def thought_caveats(tested: Mapping[str, Tested], context: Context) -> Iterator[str]:
    """Name the tested models that lose much of their domain score to the limit on thoughts."""
    for model in tested.values():
        answers = model.measurement.domain
        count = sum(not one.ended and split_thought(one.text).is_unfinished for one in answers)
        if count > CUT_SHARE * len(answers):
            yield (
                f"{model.label}: {count:,} of its {len(answers):,} domain answers score 0, "
                f"because it was still thinking after {context.sizes.answer_tokens:,} tokens. "
                "The setting thought_tokens gives more room."
            )


def run_choices(run: RunConfig, result: RunResult, start: str) -> list[Choice]:
    """Describe a finished run from its config, which the user may have edited."""
    ending = result.ending
    steps = ending.step if ending else run.steps
    reason = f"It started from: {start}."
    if ending is not None:
        reason += f" It ended because {REASONS[ending.reason]}."
    if run.precision.startswith("fp8"):
        reason += f" It ran in {run.precision}."
    sizes = {key: getattr(run.parallel, key) for key in ("tp", "pp", "cp", "dp")}
    layout = ", ".join(f"{key} {size}" for key, size in sizes.items() if size is not None)
    return [
        Choice(
            setting=f"Training ({run.name})",
            value=f"{steps:,} steps of {run.batch.size} rows at a rate of {run.optimizer.lr:.1e}",
            reason=f"{reason} Its settings are in configs/{run.name}.yaml.",
        ),
        Choice(
            setting=f"Layout ({run.name})",
            value=f"Trainers: {layout}"
            + (f". Engines: {run.rollout.engines}" if run.rollout else ""),
            reason="It has the shortest modeled step among the layouts that fit in memory."
            + (" It trains LoRA adapters, since no other fits." if run.student.lora else ""),
        ),
    ]


def fit_choice(summary: FitSummary, teacher: str) -> Choice:
    """Describe a fit and its rows."""
    domain, general = summary.teachers
    return Choice(
        setting="Fit",
        value=f"{domain.rows:,} domain rows and {general.rows:,} general ones",
        reason=f'Each layer was solved to act like "{teacher}" on the first, and like the base '
        "model on the second.",
    )


def fit_caveats(summary: FitSummary) -> list[str]:
    """Return the warnings of a fit."""
    return [f"In the fit, {warning}" for warning in summary.warnings]
