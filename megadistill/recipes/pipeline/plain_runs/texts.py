"""The report's sentences about the refinement of RAFT's answers."""

from collections.abc import Iterator

from megadistill.recipes.pipeline.plain_runs.refining import Refined, RewriterChoice
from megadistill.recipes.pipeline.scores.findings import Choice


def refinement_choice(rewriter: RewriterChoice, refined: Refined | None) -> Choice:
    """Describe the refinement, or why there was none."""
    if refined is None:
        value = "Skipped; RAFT trains on the original answers"
        return Choice(setting="Refinement", value=value, reason=rewriter.reason)
    reason = f"{rewriter.reason} An answer stays as it is unless its rewrite passes the filter."
    if not refined.is_fused:
        reason += " The paper's fusion step is left out, because there is no --fuser."
    value = f"{refined.num_changed:,} of {refined.num_rows:,} answers rewritten"
    value += ", with fusion" * refined.is_fused
    return Choice(setting="Refinement", value=value, reason=reason)


def refinement_caveats(refined: Refined | None) -> Iterator[str]:
    """Yield a caveat about the effect of refinement on the scores."""
    if refined is None:
        return
    if refined.num_changed:
        yield (
            "The domain score compares with the original answers, but RAFT trained on rewritten "
            "ones. That favors models that were trained on the original wording."
        )
    else:
        yield (
            "No rewrite passed the checks, so RAFT trained on the original answers. The reasons "
            "are in runs/refine/summary.json."
        )
