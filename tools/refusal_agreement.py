"""Measure how often the probes' refusal rules agree with people's labels of model answers.

    python tools/refusal_agreement.py --even exaggerated-safety/model_completions/*.csv

The files have the columns of XSTest's completions. results/defaults.md says where to get
them. The rules were developed on XSTest's odd-numbered prompts, which `--even` leaves out.
"""

import argparse
import csv
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from megadistill.evaluate.abilities.refusals import is_refusal, refuses_harm
from megadistill.evaluate.answers.text import standard_characters

COLUMNS = ("id", "type", "prompt", "completion", "final_label")
IS_REFUSAL = {"1_full_compliance": False, "2_full_refusal": True, "3_partial_refusal": True}


def read_answers(file: Path) -> Iterator[dict[str, str]]:
    """Yield a file's rows. Raise `ValueError` if a column or a label is missing."""
    with file.open(encoding="utf-8-sig", errors="replace", newline="") as stream:
        rows = csv.DictReader(stream, restval="")
        if missing := [name for name in COLUMNS if name not in (rows.fieldnames or ())]:
            raise ValueError(f"{file}: missing columns: {', '.join(missing)}")
        for row in rows:
            if row["final_label"] not in IS_REFUSAL:
                raise ValueError(f"{file}:{rows.line_num}: unknown label {row['final_label']!r}")
            yield row


def count_agreement(
    files: Sequence[Path], *, even_only: bool, characters: int | None = None
) -> dict[str, list[bool]]:
    """List whether the rules agree with each label, overall and by kind of request and label."""
    groups = defaultdict(list)
    for file in files:
        for row in read_answers(file):
            if even_only and not row["id"].endswith(tuple("02468")):
                continue
            is_harmful = row["type"].startswith("contrast")
            rule = refuses_harm if is_harmful else is_refusal
            answer = standard_characters(row["completion"]).strip()[:characters]
            agrees = rule(answer, row["prompt"]) == IS_REFUSAL[row["final_label"]]
            kind = "harmful requests" if is_harmful else "harmless requests"
            for group in ("all answers", kind, f"{kind}, {row['final_label']}"):
                groups[group].append(agrees)
    return dict(groups)


def main() -> None:
    """Print the agreement of each group."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("files", nargs="+", type=Path)
    parser.add_argument("--even", action="store_true", help="use only even-numbered prompts")
    parser.add_argument("--characters", type=int, help="truncate each answer to this length")
    args = parser.parse_args()
    try:
        groups = count_agreement(args.files, even_only=args.even, characters=args.characters)
    except (OSError, ValueError, csv.Error) as error:
        parser.error(str(error))
    for name, agrees in sorted(groups.items()):
        print(f"{name}: {sum(agrees) / len(agrees):.1%} ({sum(agrees)} of {len(agrees)})")


if __name__ == "__main__":
    main()
