"""The sentences that describe the mixed prompts and their runs."""

from collections.abc import Mapping

from megadistill.config import RunConfig
from megadistill.pipelines.mixed.plan import MIXED, THINKING
from megadistill.pipelines.mixed.rows import MIN_ROWS, REJECTED, BranchRows
from megadistill.pipelines.mixed.runs import MixedRun
from megadistill.pipelines.report.findings import Choice

SUBJECTS = {MIXED: "Mixed use", THINKING: "Thinking on domain prompts"}
WAYS = {"fixed": "fixed answers", "on_policy": "on-policy", "camopd": "CaMOPD"}
NO_TIME = (
    "Thinking on domain prompts was not restored, because the budget has no time for it. To "
    "restore it anyway, add domain_thinking=true and use another --output."
)
NO_TIME_AGAIN = (
    "The model that thinks again lost too much of the domain, and the budget has no time to teach "
    "the specialist instead. To do so anyway, add domain_thinking=true and use another --output."
)
NOT_TRAINED = "Mixed use was not taught, because that needs a fit and training after it."
NO_START = "Mixed use was not taught, because no model has learned the domain."


def model_label(run: MixedRun) -> str:
    """Name the model of a run."""
    label = f"{SUBJECTS[MIXED]}, {WAYS[run.way]}" if MIXED in run.rows else SUBJECTS[THINKING]
    return f"{label}, from the specialist" if run.is_from_specialist else label


def rows_choice(name: str, rows: BranchRows) -> Choice:
    """Describe the teacher's answers for a branch."""
    reason = "The teacher is the base model with the answer in its prompt."
    if name == MIXED:
        reason += f" The kept answers by task: {_counts(rows.kept)}."
    return Choice(
        setting=f"Rows for {SUBJECTS[name].lower()}",
        value=_passed(rows),
        reason=reason + _faults(rows),
    )


def too_few(name: str, rows: BranchRows) -> str:
    """Say why a branch is left out."""
    start = f"{SUBJECTS[name]} is not taught, because"
    if not (rows.kept or rows.rejected):
        return f"{start} no rule can check these references inside another text."
    return f"{start} only {_passed(rows)}, and {MIN_ROWS} are needed.{_faults(rows)}"


def run_choice(label: str, run: RunConfig, start: str) -> Choice:
    """Describe a run with the added branches."""
    return Choice(
        setting=label,
        value=f"{run.steps} steps of {run.batch.size} rows at a rate of {run.optimizer.lr:.1e}",
        reason=f"This made one of the candidates, in runs/{run.name}, from: {start}.",
    )


def _passed(rows: BranchRows) -> str:
    total = rows.count + sum(rows.rejected.values())
    return f"{rows.count:,} of the teacher's {total:,} answers passed the checks"


def _faults(rows: BranchRows) -> str:
    return f" The others are in data/{REJECTED}: {_counts(rows.rejected)}." if rows.rejected else ""


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name} ({count:,})" for name, count in counts.items())
