"""The sentences that describe the hinted teacher's answers."""

from collections import Counter
from collections.abc import Iterable, Sequence

from megadistill.recipes.pipeline.mixture.composition import MIXED, THINKING
from megadistill.recipes.pipeline.mixture.hinted.asking import HintedAnswer
from megadistill.recipes.pipeline.mixture.hinted.rows import MIN_ROWS, REJECTED
from megadistill.recipes.pipeline.scores.findings import Choice

SUBJECTS = {MIXED: "Mixed use", THINKING: "Thinking on domain prompts"}
ALL_ASKED = (
    "The test rows ask about nearly every fact, so the mixed prompts use those facts too. The "
    "results do not show whether the skill transfers to other facts."
)


def rows_choice(part: str, answers: Sequence[HintedAnswer]) -> Choice:
    """Describe the teacher's answers for a part."""
    reason = "The teacher is the base model with the answer in its prompt."
    if part == MIXED:
        kinds = _counts(one.prompt.kind for one in answers if not one.fault)
        reason += f" The kept answers by task: {kinds}."
    return Choice(
        setting=f"Rows for {SUBJECTS[part].lower()}",
        value=_passed(answers),
        reason=reason + _faults(answers),
    )


def too_few(part: str, answers: Sequence[HintedAnswer]) -> str:
    """Say why a part is left out."""
    start = f"{SUBJECTS[part]} is not taught, because"
    if not answers:
        return f"{start} no rule can check these references inside another text."
    return f"{start} only {_passed(answers)}, and {MIN_ROWS} are needed.{_faults(answers)}"


def _passed(answers: Sequence[HintedAnswer]) -> str:
    kept = sum(not one.fault for one in answers)
    return f"{kept:,} of the teacher's {len(answers):,} answers passed the checks"


def _faults(answers: Sequence[HintedAnswer]) -> str:
    faults = _counts(one.fault for one in answers if one.fault)
    return f" The others are in data/{REJECTED}: {faults}." if faults else ""


def _counts(names: Iterable[str]) -> str:
    return ", ".join(f"{name} ({count:,})" for name, count in Counter(names).most_common())
