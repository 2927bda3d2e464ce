"""Write the rows of a small thinking specialist: word problems with a short thought and a number.

    python tools/thinking_rows.py data/gsm8k_train.jsonl data

`thinking_train.jsonl` teaches the thought, and `thinking_domain.jsonl` has other problems with only
their numbers, as a user's file would. The problems are GSM8K's shortest ones (Cobbe et al., 2021;
MIT license), whose thoughts are their own calculations, and easier ones from model-written
templates. A 135M model solves too few of GSM8K's alone for a score to show anything.
"""

import argparse
import json
import random
import re
from collections.abc import Iterator
from pathlib import Path

GSM8K_ROWS = 300
TEMPLATE_ROWS = 900
TRAINING_SHARE = 0.45
NAMES = ("Ada", "Bruno", "Chen", "Dana", "Emeka", "Farah", "Goran", "Hana", "Ivan", "Jun")
THINGS = ("apples", "stamps", "marbles", "pencils", "shells", "tickets", "coins", "books")
Problem = tuple[str, list[str], str]
"""A question, the steps of its thought, and its answer."""


def gsm8k_problems(file: Path) -> Iterator[Problem]:
    """Yield the shortest problems that have calculations."""
    rows = [json.loads(line) for line in file.read_bytes().splitlines()]
    rows = [row for row in rows if "<<" in row["answer"]]
    for row in sorted(rows, key=lambda row: len(row["question"]))[:GSM8K_ROWS]:
        steps = [
            re.sub(r"([-+*/=])", r" \1 ", one) for one in re.findall("<<(.*?)>>", row["answer"])
        ]
        yield row["question"], steps, row["answer"].rpartition("#### ")[2]


def template_problem(rng: random.Random) -> Problem:
    """Make a problem with one to three additions and subtractions."""
    name, things = rng.choice(NAMES), rng.choice(THINGS)
    total = rng.randint(3, 12)
    sentences = [f"{name} has {total} {things}."]
    steps = [f"{name} starts with {total}"]
    for _ in range(rng.randint(1, 3)):
        change = rng.randint(1, 6)
        if change < total and rng.random() < 0.5:
            sentences.append(f"{name} {rng.choice(('loses', 'sells', 'gives away'))} {change}.")
            steps.append(f"{total} - {change} = {total - change}")
            total -= change
        else:
            sentences.append(f"{name} {rng.choice(('buys', 'finds', 'wins'))} {change} more.")
            steps.append(f"{total} + {change} = {total + change}")
            total += change
    return " ".join([*sentences, f"How many {things} does {name} have now?"]), steps, str(total)


def main() -> None:
    """Write both files."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("gsm8k", type=Path, help="GSM8K's train.jsonl.")
    parser.add_argument("directory", type=Path, help="Where to write the files.")
    options = parser.parse_args()
    rng = random.Random(0)
    problems = [
        *gsm8k_problems(options.gsm8k),
        *(template_problem(rng) for _ in range(TEMPLATE_ROWS)),
    ]
    rng.shuffle(problems)
    count = round(TRAINING_SHARE * len(problems))
    files = {
        "train": [
            (question, "<think>\n{}.\n</think>\n\n{}".format(".\n".join(steps), answer))
            for question, steps, answer in problems[:count]
        ],
        "domain": [(question, answer) for question, _, answer in problems[count:]],
    }
    for name, pairs in files.items():
        rows = ({"question": question, "answer": answer} for question, answer in pairs)
        text = "".join(f"{json.dumps(row)}\n" for row in rows)
        (options.directory / f"thinking_{name}.jsonl").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
