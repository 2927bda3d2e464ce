"""Scores true and damaged XQuAD answers, and prints one JSON line for each question.

python -m tools.answer_check XQUAD_FOLDER en de --count 50 >scores.jsonl
"""

import argparse
import json
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from megadistill.config.documents import DEFAULT_CHECKER, DocumentSettings
from megadistill.prepare.documents import grounding
from megadistill.prepare.documents.checking import Written, claims_of, premises_of, supports
from megadistill.prepare.documents.entailment import Claim, EntailmentModel
from megadistill.resolve import locate
from tools.answer_check.log_probs import Reader
from tools.answer_check.pairs import Pair, pairs_of


def score(
    pairs: Sequence[Pair], checker: EntailmentModel, reader: Reader | None
) -> Iterator[dict[str, Any]]:
    """Yield each pair's results as lists, with the true answer's first."""
    groups = [_claims(pair, answer) for pair in pairs for answer in (pair.true, pair.damaged)]
    scores = (support for support, _ in supports(checker, groups))
    for pair in pairs:
        question = pair.question
        answers = (pair.true, pair.damaged)
        problem = grounding.question_problem(question)
        row: dict[str, Any] = {
            "id": pair.id,
            "damage": pair.damage,
            "form": [problem or grounding.answer_problem(question, one) for one in answers],
            "support": list(islice(scores, 2)),
        }
        if reader is not None:
            for key, text in (
                ("with", premises_of(pair.passage, pair.sentence)[-1]),
                ("without", ""),
            ):
                row[key] = [reader.log_prob(text, question, one) for one in answers]
        yield row


def _claims(pair: Pair, answer: str) -> dict[Claim, int]:
    evidence = grounding.evidence_for(pair.question, pair.passage, pair.sentence)
    row = Written(pair.question, answer, pair.passage, pair.sentence, evidence)
    return claims_of(row, DocumentSettings().min_overlap)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="A clone of google-deepmind/xquad.")
    parser.add_argument("languages", nargs="+")
    parser.add_argument("--split", choices=["dev", "test"], default="test")
    parser.add_argument("--count", type=int, help="Questions per language.")
    parser.add_argument("--skip", type=int, default=0, help="Questions to skip in each language.")
    parser.add_argument("--checker", default=DEFAULT_CHECKER)
    parser.add_argument("--writer", help="Also report this model's log-probs.")
    args = parser.parse_args()
    checker = EntailmentModel(locate("model", args.checker), gpu=False)
    reader = Reader(locate("model", args.writer)) if args.writer else None
    for language in args.languages:
        pairs = list(pairs_of(args.folder, language, args.split))[args.skip :][: args.count]
        for row in score(pairs, checker, reader):
            print(json.dumps({"language": language, **row}), flush=True)


if __name__ == "__main__":
    main()
