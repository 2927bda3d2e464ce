"""The choices and caveats in the report of `specialize`."""

import os
from collections.abc import Iterator, Mapping
from operator import attrgetter
from pathlib import Path

from megadistill.config import RunConfig
from megadistill.config.pipelines import SpecializeConfig
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.findings import Candidate, Choice
from megadistill.pipelines.outcome import best_model_setting
from megadistill.pipelines.specialize_plan import Method, Plan, row_limit
from megadistill.pipelines.specialize_refining import Refined, Rewriter

SHARED_SETTINGS = ("steps", "batch.size", "optimizer.lr")


def refinement_choice(rewriter: Rewriter, refined: Refined | None) -> Choice:
    """Describe the refinement, or why there was none."""
    if refined is None:
        value = "Skipped; RAFT trains on the original answers"
        return Choice(setting="Refinement", value=value, reason=rewriter.reason)
    reason = f"{rewriter.reason} An answer stays as it is unless its rewrite passes the filter."
    if not refined.is_fused:
        reason += " The paper's fusion step, which needs a strong model and judges, is left out."
    value = f"{refined.num_changed:,} of {refined.num_rows:,} answers rewritten"
    return Choice(setting="Refinement", value=value, reason=reason)


def training_choices(
    config: SpecializeConfig, plan: Plan, raft: RunConfig, rows: int
) -> Iterator[Choice]:
    """Describe the settings of the RAFT run as they are in its file, which may have been edited."""
    assert raft.rollout is not None

    def reason(key: str, default: str, *, is_edited: bool) -> str:
        if is_edited:
            return "It was edited in configs/raft.yaml."
        return default if getattr(config, key) is None else f"It was set with `{key}`."

    examples = raft.steps * raft.batch.size
    amount = "One epoch up to a cap, or up to three epochs of a small file."
    if config.minutes is not None:
        amount = "As many as the time budget allows, up to one epoch, or three of a small file."
    yield Choice(
        setting="Training",
        value=f"{raft.steps:,} steps of {raft.batch.size} examples, from {rows:,} rows",
        reason=f"{reason('steps', amount, is_edited=raft.steps != plan.steps)} The runs see "
        f"{examples:,} examples each.",
    )
    yield Choice(
        setting="Learning rate",
        value=f"{raft.optimizer.lr:.1e}",
        reason=reason(
            "learning_rate",
            "It follows from the model's size: 1e-4 up to 135M, and the paper's 5e-6 from 3B on.",
            is_edited=raft.optimizer.lr != plan.learning_rate,
        ),
    )
    yield Choice(
        setting="Response length",
        value=f"Up to {raft.rollout.max_tokens} tokens",
        reason=reason(
            "max_tokens",
            "It follows from the length of the answers, with a cap that is lower on CPUs.",
            is_edited=raft.rollout.max_tokens != plan.response_tokens,
        ),
    )
    sizes = {key: getattr(raft.parallel, key) for key in ("tp", "pp", "cp", "dp")}
    parallel = ", ".join(f"{key} {size}" for key, size in sizes.items() if size is not None)
    yield Choice(
        setting="Layout of RAFT",
        value=f"Trainers: {parallel}. Engines: {raft.rollout.engines}",
        reason="It has the shortest modeled step among the layouts that fit in memory.",
    )


def checkpoint_choice(method: Method, candidate: Candidate, root: Path) -> Choice:
    """Say which of a run's exports was tested, and where it is."""
    among = "those that qualify" if candidate.rejection is None else "the run's exports"
    return Choice(
        setting=best_model_setting(method),
        value=os.path.relpath(candidate.path, root),
        reason=f"It has the highest validation score among {among}. The path is relative to the "
        "output directory.",
    )


def length_caveats(comparison: Comparison, plan: Plan) -> Iterator[str]:
    """Yield what the length limits leave out."""
    prompts = comparison.domain.prompt_tokens
    answers = comparison.domain.answer_tokens
    limit = row_limit(comparison.machine, plan.response_tokens)
    if prompts.longest > plan.sizes.prompt_tokens or prompts.longest + answers.longest > limit:
        yield (
            "Some rows may be too long to train on. A prompt may have "
            f"{plan.sizes.prompt_tokens:,} tokens, and {limit:,} with its answer. The runs' logs "
            "count the rows that they drop."
        )
    if not measures_whole_answers(comparison):
        yield (
            f"Only the first {plan.sizes.answer_tokens:,} tokens of each answer are scored, and "
            "many references are longer. Whether a model ends its answers was not checked."
        )


def measures_whole_answers(comparison: Comparison) -> bool:
    """Return whether nearly all references fit in the length limit of a measured answer."""
    return comparison.sizes.answer_tokens >= comparison.domain.answer_tokens.p95


def run_caveats(runs: Mapping[Method, RunConfig], refined: Refined | None) -> Iterator[str]:
    """Yield the ways in which the two runs differ, apart from their loss."""
    for key in SHARED_SETTINGS:
        raft, sft = (attrgetter(key)(runs[method]) for method in ("raft", "sft"))
        if raft != sft:
            yield f"The runs are not comparable: `{key}` is {raft} for RAFT and {sft} for SFT."
    if refined is None:
        return
    if refined.num_changed:
        yield (
            "The domain score compares with the original answers. That favors SFT, which is "
            "trained on their wording."
        )
    else:
        yield (
            "No rewrite passed the checks, so RAFT trained on the original answers. The reasons "
            "are in runs/refine/summary.json."
        )
