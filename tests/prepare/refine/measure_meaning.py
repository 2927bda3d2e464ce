"""Counts the wrong acceptances and wrong rejections of the checks that run without judges.

Usage: python -m tests.prepare.refine.measure_meaning {development,test,real}...
"""

# ruff: noqa: T201

import json
import re
import sys
from collections import Counter
from pathlib import Path

import yaml

from megadistill.common.locate import locate
from megadistill.config.documents import DEFAULT_CHECKER
from megadistill.config.refine import FilterConfig
from megadistill.prepare.documents.entailment import EntailmentModel
from megadistill.prepare.refine.checking import changed_content
from megadistill.prepare.refine.meaning import weakest

VERSIONS = re.compile(r"\[(?P<faithful>[^|\]]*)\|(?P<wrong>[^\]]*)\]")
REAL = Path(__file__).parents[3] / "results/studies/miniature_raft/refined.jsonl"
THRESHOLD = FilterConfig().min_entailment


class EarlyStoppingModel(EntailmentModel):
    """Stops at the first claim that fails, which decides the rewrite."""

    def probabilities(self, claims):
        scores = [1.0] * len(claims)
        for index, claim in enumerate(claims):
            (scores[index],) = super().probabilities([claim])
            if scores[index] < THRESHOLD:
                break
        return scores


def cases(split):
    """Yield each rewrite's label, and its text, answer and question."""
    rows = yaml.safe_load(Path(__file__).with_name("rewrites.yaml").read_text("utf-8"))[split]
    if split == "real":
        labels = {f"health-{n:04d}": label for label, numbers in rows.items() for n in numbers}
        for row in map(json.loads, REAL.read_text("utf-8").splitlines()):
            if row["id"] in labels:
                yield labels[row["id"]], (row["rewrite"], row["original"], row["question"])
        return
    for _, question, answer, rewrite in rows:
        for label in VERSIONS.groupindex:
            yield label, (VERSIONS.sub(rf"\g<{label}>", rewrite), answer, question)


def measure(model, split):
    total, accepted, by_words = Counter(), Counter(), Counter()
    for label, texts in cases(split):
        reason = changed_content(*texts, is_judged=False)
        if reason is None and weakest(model, *texts)[0] < THRESHOLD:
            reason = "other_meaning"
        total[label] += 1
        accepted[label] += reason is None
        by_words[label] += changed_content(*texts, is_judged=False, is_lenient=True) is None
        if (reason is None) != (label == "faithful"):
            print(f"{label}, but {reason or 'accepted'}: {texts[0][:120]!r}", flush=True)
    for label, count in total.items():
        print(f"{split}, {label}: {accepted[label]} of {count} accepted", end=" ")
        print(f"({by_words[label]} by comparing words alone)", flush=True)


if __name__ == "__main__":
    checker = EarlyStoppingModel(locate("model", DEFAULT_CHECKER), gpu=False)
    for name in sys.argv[1:]:
        measure(checker, name)
