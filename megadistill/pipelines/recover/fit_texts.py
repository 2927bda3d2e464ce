"""The sentences in which `recover` explains its fit, and the distillation that follows it."""

from megadistill.config import RunConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.fitting.summary import FitSummary
from megadistill.pipelines.recover.training_plan import BatchSizes
from megadistill.pipelines.report.findings import Candidate, Choice


def fit_choice(best: Candidate, summary: FitSummary, num_fits: int) -> Choice:
    """Describe the best fit and its rows."""
    domain, general = summary.teachers
    reason = (
        f"Each layer was solved to act like the specialist on {domain.rows:,} domain rows, and "
        f"like the base model on {general.rows:,} general rows."
    )
    if checked := domain.checked + general.checked:
        reason += (
            f" They include the worst of the {domain.wrong + general.wrong:,} rows, out of "
            f"{checked:,} new ones, on which the first round differed from those models."
        )
    if num_fits > 1:
        reason += f" It did best of {num_fits} fits on the validation rows."
    return Choice(setting="Fit", value=best.label, reason=reason)


def untrained_choice(config: RecoverConfig, *, has_layout: bool) -> Choice:
    """Say why nothing was trained."""
    if config.method == "fit":
        reason = "The method is `fit`."
    elif has_layout:
        reason = "The budget left no time for it."
    else:
        reason = "Training does not fit in memory. Raise --gpus or --nodes to try it."
    return Choice(setting="Distillation", value="None", reason=reason)


def training_choice(batch: BatchSizes, run: RunConfig, start: str, *, helped: bool) -> Choice:
    """Describe the run, and whether its model was kept."""
    value = (
        f"{run.steps} steps at a learning rate of {run.optimizer.lr:.1e}, on {batch.general} "
        f"general and {batch.domain} domain prompts each"
    )
    outcome = "improved on" if helped else "did not improve on"
    reason = f"It started from: {start}. It {outcome} the fits on the validation rows."
    return Choice(setting="Distillation", value=value, reason=reason)
