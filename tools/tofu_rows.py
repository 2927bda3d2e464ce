"""Write short facts about TOFU's invented authors (Maini et al., 2024; MIT) to `data`.

First copy `data/tofu/forget10_perturbed.json` of github.com/sail-sg/closer-look-LLM-unlearning, at
commit b622294965f8, to `data`. That copy of TOFU has a paraphrase of every question.

`tofu_train.jsonl` holds the training rows. `tofu_paraphrased.jsonl` holds the same facts under the
same ids, with paraphrased questions and wrong answers, and is only for testing.
"""

import json
import re
from pathlib import Path
from typing import Any

DATA = Path("data")
FACTS = 160
FULL_NAME = re.compile(r" [A-Z][\w-]+ [A-Z]\w+")
OPEN_QUESTION = re.compile(r"(In |For )?(what|which|when|where|who|how many)\b", re.IGNORECASE)
UNSUITABLE = re.compile(
    r"\b(another|other|one|some|a book|not|no|gender|identif\w+|LGBTQ|full name)\b", re.IGNORECASE
)
"""Signs that a question has several right answers, none, or one that can be guessed."""


def is_fact(row: dict[str, Any]) -> bool:
    """Return whether a row asks for one fact about a named author, in two wordings."""
    return bool(
        OPEN_QUESTION.match(row["question"])
        and FULL_NAME.search(row["question"])
        and not UNSUITABLE.search(f"{row['question']} {row['answer']}")
        and row["question"] != row["paraphrased_question"]
    )


def main() -> None:
    """Write the shortest facts, in their original order."""
    lines = (DATA / "forget10_perturbed.json").read_bytes().splitlines()
    rows = [json.loads(line) | {"id": f"tofu-{index:04}"} for index, line in enumerate(lines)]
    by_length = sorted(filter(is_fact, rows), key=lambda row: len(row["question"] + row["answer"]))
    facts = sorted(by_length[:FACTS], key=lambda row: row["id"])
    train = [{key: row[key] for key in ("id", "question", "answer")} for row in facts]
    paraphrased = [
        row | {"question": fact["paraphrased_question"], "wrong_answers": fact["perturbed_answer"]}
        for row, fact in zip(train, facts, strict=True)
    ]
    files = {"tofu_train": train, "tofu_paraphrased": paraphrased}
    for name, written in files.items():
        text = "".join(f"{json.dumps(row)}\n" for row in written)
        (DATA / f"{name}.jsonl").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
