"""Write the rows and the starting model of a small thinking model whose template has a switch.

First copy `data/seed_tasks.jsonl` and `human_eval/user_oriented_instructions.jsonl` of
github.com/yizhongw/self-instruct (Wang et al., 2023; Apache 2.0), at commit 0b26ccaa4159, to `data`.

Word problems get the calculations of `tools/thinking_rows.py`. Self-Instruct's requests get a
thought from a model-written pattern, which names the topic and does no reasoning.
"""

import json
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from megadistill.resolve import resolve
from tools.recover_proof.arms import BASE, DATA
from tools.thinking_rows import template_problem

REQUESTS = 240
PROBLEMS = 80
DIRECT_SHARE = 0.25
"""The share of the rows that are trained with thinking off."""
MODEL = Path("runs/with_switch")


def requests() -> Iterator[tuple[str, str, str]]:
    """Yield the shortest requests whose answer is at least a sentence, each with a thought."""
    files = (DATA / "seed_tasks.jsonl", DATA / "user_oriented_instructions.jsonl")
    rows = [json.loads(line) for file in files for line in file.read_bytes().splitlines()]
    pairs = [
        (f"{row['instruction']}\n\n{one['input']}".strip(), one["output"].strip())
        for row in rows
        for one in row["instances"]
        if len(one["output"].split()) >= 4
    ]
    for request, answer in sorted(pairs, key=lambda pair: len("".join(pair)))[:REQUESTS]:
        words = list(dict.fromkeys(re.findall(r"\w+", request)))
        topic = " and ".join(sorted(sorted(words, key=len)[-2:], key=words.index))
        yield request, f"This is about {topic}. I should give a clear, direct reply.", answer


def main() -> None:
    """Write `thinker_train.jsonl`, and a copy of the base model with the new chat template."""
    rng = random.Random(0)
    problems = [template_problem(rng) for _ in range(PROBLEMS)]
    examples = [*requests(), *((text, ".\n".join(steps), end) for text, steps, end in problems)]
    with (DATA / "thinker_train.jsonl").open("w", encoding="utf-8") as stream:
        for question, thought, answer in examples:
            opening = "" if rng.random() < DIRECT_SHARE else f"<think>\n{thought}\n</think>\n\n"
            print(json.dumps({"question": question, "answer": opening + answer}), file=stream)
    shutil.copytree(resolve("model", BASE), MODEL, dirs_exist_ok=True)
    shutil.copyfile(Path(__file__).with_name("switch.jinja"), MODEL / "chat_template.jinja")


if __name__ == "__main__":
    main()
