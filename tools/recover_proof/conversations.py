"""Runs the conversation checks on one model, stores each item's score, and prints the table.

    python -m tools.recover_proof.conversations banking77 NAME MODEL ROWS

ROWS is the `data/domain_test.jsonl` of a recovery. Start with the NAME `specialist`, whose answers
in the first turn are the references for agreement. The out-of-scope requests are the test split of
CLINC (Larson et al., 2019; CC BY 3.0): copy `data/data_full.json` of github.com/clinc/oos-eval to
`data/clinc_full.json`.
"""

import argparse
import json
import random
from pathlib import Path

import numpy as np

from megadistill.evaluate.conversations import CHECKS, FIRST_TURN
from megadistill.evaluate.conversations.answering import STYLE_ROWS, run_checks
from megadistill.evaluate.conversations.items import read_rows, reference_of
from megadistill.evaluate.conversations.results import CheckedAnswer
from megadistill.evaluate.conversations.rules import judge
from megadistill.evaluate.conversations.sizes import ANSWER_LIMITS, CheckSizes
from megadistill.evaluate.conversations.style import DomainStyle
from megadistill.evaluate.matching import choose_metric, score_answer
from megadistill.evaluate.protocol import Item, user
from tools.recover_proof.arms import DATA, DOMAINS
from tools.recover_proof.engine import respondent
from tools.recover_proof.table import RESULTS, mean_text

SIZES = {
    "banking77": CheckSizes(domain_rows=150, items=40, answer_tokens=16, thinking_tokens=0),
    "medquad": CheckSizes(domain_rows=48, items=40, answer_tokens=64, thinking_tokens=0),
}
CLINC_REQUESTS = 100
CONTEXT = 2048

Answers = dict[str, tuple[CheckedAnswer, ...]]


def check(path: str, rows: list[Item], sizes: CheckSizes) -> Answers:
    """Return a model's judged answers by check."""
    requests = json.loads((DATA / "clinc_full.json").read_bytes())["oos_test"]
    items = [
        Item(id=text, messages=user(text), text=text, group="near_misses")
        for text, _ in random.Random(0).sample(requests, CLINC_REQUESTS)
    ]
    metric = choose_metric([row.reference for row in rows])
    style = DomainStyle.of(map(reference_of, rows[:STYLE_ROWS]))
    with respondent(path, CONTEXT) as model:
        scores = run_checks(model, rows, metric, "test", sizes)
        replies = model.replies([(item, ANSWER_LIMITS["style"]) for item in items], 0)
    clinc = tuple(
        judge(item, reply.text, ended=reply.ended, metric=metric, style=style)
        for item, reply in zip(items, replies, strict=True)
    )
    return scores.answers | {"clinc": clinc}


def agreement(checks: Answers, rows: list[Item], references: list[str]) -> dict[str, list[float]]:
    """Score each domain answer against the specialist's answer in the first turn."""
    metric = choose_metric([row.reference for row in rows])
    return {
        f"agreement_{name}": [
            score_answer(metric, one.text, reference, row.text)
            for one, reference, row in zip(checks[name], references, rows, strict=False)
        ]
        for name in CHECKS
        if CHECKS[name].kind == "domain" and name in checks
    }


def main() -> None:
    """Add the model to the stored scores, and print its answers and every model's means."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("domain", choices=SIZES)
    parser.add_argument("name")
    parser.add_argument("model")
    parser.add_argument("rows", type=Path)
    arguments = parser.parse_args()
    rows = read_rows(arguments.rows)
    checks = check(arguments.model, rows, SIZES[arguments.domain])
    for name, answers in checks.items():
        for one in answers:
            print(f"{name} {one.value:.2f} {one.turns[-1][1]!r} -> {one.text!r}")
    references = DOMAINS[arguments.domain].root / "specialist_answers.json"
    if arguments.name == "specialist":
        references.parent.mkdir(parents=True, exist_ok=True)
        references.write_text(json.dumps([one.text for one in checks[FIRST_TURN]]), "utf-8")
    scores = {name: [one.value for one in answers] for name, answers in checks.items()}
    scores |= agreement(checks, rows, json.loads(references.read_bytes()))
    file = RESULTS / f"{arguments.domain}_conversations.json"
    stored = json.loads(file.read_bytes()) if file.exists() else {}
    stored[arguments.name] = {
        name: " ".join(f"{value:.3g}" for value in values) for name, values in scores.items()
    }
    file.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    print("| Score, % |", " | ".join(stored), "|")
    for name in scores:
        cells = (mean_text(np.array(one[name].split(), dtype=float)) for one in stored.values())
        print(f"| {name} |", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
