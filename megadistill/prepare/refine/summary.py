"""Says in plain words what a refinement did to its rows, from its `summary.json`."""

from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from megadistill.inference.chat import UNUSABLE_REPLIES

_CONTENT_CHECK = "rewrite.check_final_answer=false turns this check off."
REASONS = {
    "cut": "The rewrite reached its length limit.",
    "prompt_too_long": "The question and its answer are too long to rewrite.",
    "too_long": "The row is longer than input.max_characters.",
    "mentions_task": "The rewrite talks about the task of rewriting. Try a larger rewrite.model.",
    "copied": "The rewrite repeats the original answer word for word.",
    "below_tau": "The rewrite's similarity to the original is below filter.tau ({tau}).",
    "encoder_cannot_read": "The script is one that filter.encoder cannot read.",
    "other_final_answer": f"The new text has another final answer. {_CONTENT_CHECK}",
    "other_numbers": f"The new text changes a number or a unit. {_CONTENT_CHECK}",
    "other_negation": f"The new text adds or drops a negation. {_CONTENT_CHECK}",
    "other_code": f"The new text changes code, a formula or an identifier. {_CONTENT_CHECK}",
    "other_link": f"The new text changes a link, an address or a path. {_CONTENT_CHECK}",
    "other_name": f"The new text replaces, drops or adds a name. {_CONTENT_CHECK}",
    "other_meaning": (
        "One text has a sentence that the other does not support, by filter.min_entailment. See "
        "weakest_sentence in provenance.parquet."
    ),
    "other_script": f"The new text is in another script. {_CONTENT_CHECK}",
    "all_faulty": "Every fusion was truncated or failed a check. Try a stronger fusion.model.",
    "low_score": (
        "Every fusion got a judge's score below fusion.min_score. Read some, because a small judge "
        "may reject good ones too."
    ),
    "has_thought": "The saved text has a thought. Use a new `name` to write it again.",
    "reasoning": "The answer has reasoning. Set input.reasoning to refine it too.",
    "tool_call": "The answer is a tool call, which is never rewritten.",
    "prefill": "The answer continues a prefill, which a rewrite would not.",
    "control_characters": "The row has control characters.",
    "special_tokens": "The row has one of the model's special tokens.",
    "unreadable": "The model's tokenizer or chat template rejects the row.",
}
"""The reasons for keeping an original answer. Any other means that work is missing."""
_MISSING = "A request failed, or its reply was unusable."


def describe(summary: Mapping[str, Any], root: Path) -> str:
    """Format the summary of the refinement in `root` for the terminal."""
    lines = [*_outcome(summary), *_advice(summary)]
    for name, usage in summary["models"].items():
        lines.append(
            f"{name}: {usage['requests']} requests ({usage['retries']} retries, {usage['failed']} "
            f"failed, {usage['unparsable']} without a score), {usage['prompt_tokens']} prompt + "
            f"{usage['completion_tokens']} completion tokens, cost {usage['cost']:g}"
        )
    lines.append(f"Rows to train on: {root / 'refined.jsonl'}")
    if summary["rejected"] or summary["kept_original"]:
        lines.append(f"Rejected rows and unused texts: {root / 'rejected.jsonl'}")
    if "diagnose" in summary["stages"] and (page := root / "report" / "refinement.html").exists():
        lines.append(f"Statistics and examples: {page}")
    return "\n".join(lines)


def _outcome(summary: Mapping[str, Any]) -> Iterator[str]:
    """Count the rows by what happened to them."""
    if rejected := summary["rejected"]:
        counts = ", ".join(f"{count} {reason}" for reason, count in sorted(rejected.items()))
        total = sum(rejected.values())
        yield f"{total} of {summary['rows_read']} rows are unusable and were left out ({counts})."
    decisions = Counter(summary["decisions"])
    changed = f"{decisions['rewrite']} rewritten"
    if "fusion" in summary["stages"]:
        changed = f"{decisions['fused']} fused with their rewrite"
    kept = f"{decisions['original']} kept as they were"
    ending = ", for these reasons:" if decisions["original"] else "."
    yield f"{summary['records']} answers: {changed}, {kept}{ending}"
    for reason, count in Counter(summary["kept_original"]).most_common():
        text = REASONS.get(reason, _MISSING).format(tau=summary["similarity"]["tau"])
        yield f"{count:>7} {reason}: {text}"


def _advice(summary: Mapping[str, Any]) -> Iterator[str]:
    """Say what to do about the answers that were not refined."""
    if missing := summary.get("missing"):
        yield (
            f"{sum(missing.values())} answers could not be rewritten, fused or judged. Rerun the "
            "same command to retry them."
        )
        yield from (f"{one}: {UNUSABLE_REPLIES[one]}" for one in missing if one in UNUSABLE_REPLIES)
    for key, count in summary.get("truncated", {}).items():
        yield f"{count} answers were not refined because of a length limit. Raise {key}."
    if "rewrite" in summary["decisions"] and "check" not in summary["stages"]:
        yield (
            "No model checked the rewrites' meaning, so one may reverse its answer. To check them, "
            "refine under a new `name` with the default filter.checker."
        )
    if 2 * summary["decisions"].get("original", 0) > summary["records"]:
        yield "Most answers are unchanged, so refinement will make little difference to training."
