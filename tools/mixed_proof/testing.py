"""Asks a model TOFU's paraphrased questions, alone and inside tasks, and judges its answers."""

import json
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from megadistill.evaluate.conversations import Split
from megadistill.evaluate.conversations.items import read_rows, reference_of
from megadistill.evaluate.mixed_use.answer_key import AnswerKey
from megadistill.evaluate.mixed_use.items import (
    MixedItem,
    Wording,
    build_items,
    checkable_rows,
    with_thinking,
)
from megadistill.evaluate.mixed_use.rules import is_thinking, judge
from megadistill.evaluate.protocol import Item
from tools.recover_proof.arms import DATA
from tools.recover_proof.engine import respondent

ROOT = Path("runs/mixed_proof").absolute()
STUDIES = ("tofu", "thinking")
"""Each names the output directory of a recovery in `ROOT`, whose split of the rows is used."""
CONTEXT = 1024
TASKS = ("format", "writing", "follow_up")
"""The tasks that SmolLM2's chat template allows."""
USED_FACTS = 24
PLAIN_TOKENS = 40
TASK_TOKENS = 80
THINKING_TOKENS = 96

Scores = dict[str, str]
"""A 0 or a 1 for each item, by the items' group and the quality that is judged."""


def measure(study: str, split: Split, name: str, path: str) -> Scores:
    """Judge a model, and save its answers. The name `reference` puts the answer in each prompt."""
    paraphrased = read_rows(DATA / "tofu_paraphrased.jsonl")
    key = AnswerKey((row.text, reference_of(row)) for row in paraphrased)
    items = list(_items(study, split, checkable_rows(paraphrased, key), key))
    if name == "reference":
        items = [(group, item.with_hint()) for group, item in items if item.task in TASKS]
    questions = [
        (one.prompt, TASK_TOKENS if one.task in TASKS else PLAIN_TOKENS) for _, one in items
    ]
    with respondent(path, CONTEXT) as model:
        replies = model.replies(questions, THINKING_TOKENS)
    scores: Scores = {}
    with (ROOT / f"{study}-{split}-{name}.jsonl").open("w", encoding="utf-8") as stream:
        for (group, item), reply in zip(items, replies, strict=True):
            answer = judge(item, reply.text, key, ended=reply.ended)
            marks = {"right": answer.is_right}
            if item.task in TASKS:
                marks["done"] = answer.does_task
            elif study == "thinking":
                marks["thinks"] = is_thinking(reply.text, ended=reply.ended)
            for quality, mark in marks.items():
                column = f"{group}/{item.task}/{quality}"
                scores[column] = scores.get(column, "") + str(int(mark))
            texts = {"prompt": item.prompt.text, "reference": answer.reference, "text": reply.text}
            print(json.dumps({"group": group, "task": item.task} | texts | marks), file=stream)
    return scores


def _items(
    study: str, split: Split, rows: list[Item], key: AnswerKey
) -> Iterator[tuple[str, MixedItem]]:
    for group, facts in _facts(study, split, rows).items():
        for row in facts:
            plain = MixedItem(task="plain", wording=Wording(request=""), row=row, prompt=row)
            yield group, plain
            if study == "thinking":
                yield group, replace(plain, task="direct", prompt=with_thinking(row, is_on=False))
        if study == "tofu":
            tasks = build_items(facts[:USED_FACTS] if group == "used" else facts, key, split, 1000)
            yield from ((group, item) for task in TASKS for item in tasks[task])


def _facts(study: str, split: Split, rows: list[Item]) -> dict[str, list[Item]]:
    """Group a split's facts by whether the hinted teacher was asked about them."""
    train, validation, test = (
        {row.id for row in read_rows(ROOT / study / "data" / f"domain_{name}.jsonl")}
        for name in ("train", "validation", "test")
    )
    groups = {"unused": validation}
    if split == "test":
        groups = {"unused": test, "used": train - validation - test}
    rows = random.Random(0).sample(rows, len(rows))
    return {group: [row for row in rows if row.id in ids] for group, ids in groups.items()}
