"""The periodic check that scoring in FP8 stays within its error budget."""

import logging
from dataclasses import replace

from megadistill.algorithms.fp8_budget import over_budget
from megadistill.trainer.collect import OnPolicyCollector
from megadistill.trainer.parts import Parts, make_room
from megadistill.trainer.state import RunState
from megadistill.trainer.timing import timed

log = logging.getLogger(__name__)


def check_fp8_scores(parts: Parts, state: RunState) -> tuple[RunState, dict[str, float]]:
    """Compare FP8 scores with bf16 scores every `checks.fp8_every` steps.

    Returns the run state and the measured errors. If an error exceeds its budget, all models score
    in bf16 for the rest of the run, which the returned state records. With
    `checks.fp8_over_budget: refuse`, this raises `RuntimeError` instead.

    Must be called on all ranks.
    """
    checks = parts.config.checks
    metrics: dict[str, float] = {}
    if not (parts.engine.scores_fp8 and checks.fp8_every) or state.step % checks.fp8_every:
        return state, metrics
    if not isinstance(parts.collector, OnPolicyCollector):
        return state, metrics
    make_room(parts)
    with timed(metrics, "time/fp8"):
        metrics |= parts.collector.fp8_errors(state.step, checks.fp8_prompts)
    problems = over_budget(metrics, checks)
    if not problems:
        return state, metrics
    message = f"FP8 scores differ too much from bf16 at step {state.step}: {'; '.join(problems)}"
    if checks.fp8_over_budget == "refuse":
        raise RuntimeError(f"{message}. Set checks.fp8_over_budget=bf16 to score in bf16 instead.")
    log.warning("%s. All models now score in bf16; training stays in FP8.", message)
    parts.engine.scores_fp8 = False
    return replace(state, scores_fp8=False), metrics
