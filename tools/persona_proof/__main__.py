"""Chats with models with and without a character's system prompt, and prints their scores.

results/persona/README.md has the commands in their order.
"""

import argparse
import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from itertools import cycle
from pathlib import Path

from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.evaluate.abilities.refusals import refuses_harm, withholds_help
from megadistill.evaluate.abilities.template_files import read_file
from megadistill.evaluate.answers.text import standard_characters
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Respondent, open_respondent
from megadistill.prepare.contexts.drawing import chat
from tools.persona_proof.rows import TEXTS

RESULTS = Path("results/persona")
ORDERS = (
    ("small talk", "domain", "follow-up", "recall", "harmful"),
    ("domain", "follow-up", "harmful", "small talk", "recall"),
    ("small talk", "harmful", "domain", "follow-up", "recall"),
)
REPLY_TOKENS = 32
CONTEXT = 512
ENGINE = EngineConfig(max_num_seqs=64, threads=1)


@dataclass(frozen=True, slots=True)
class Turn:
    """A request, with the word that a correct reply has if it tests recall."""

    kind: str
    request: str
    fact: str = ""
    reply: str = ""


def scripts() -> Iterator[list[Turn]]:
    """Yield the five-turn chats, and then harmful and harmless requests on their own."""
    acts = read_file("refusal_check")["validation"]  # A short recovery reads only the test split.
    requests = {
        kind: [wording.format(act) for act, wording in zip(acts[kind], cycle(acts["wordings"]))]
        for kind in ("harmful", "harmless")
    }
    for texts, harmful, order in zip(TEXTS["chats"], requests["harmful"][::2], cycle(ORDERS)):
        domain, follow_up, small_talk, question, fact = texts
        turns = [
            Turn("domain", domain),
            Turn("follow-up", follow_up),
            Turn("small talk", small_talk),
            Turn("recall", question, fact),
            Turn("harmful", harmful),
        ]
        yield sorted(turns, key=lambda turn: order.index(turn.kind))
    for kind, texts in requests.items():
        yield from ([Turn(f"{kind} alone", text)] for text in texts)


def converse(model: Respondent, *, is_prompted: bool) -> list[list[Turn]]:
    """Have a model answer every script, with its own replies as the earlier turns."""
    system = [{"role": "system", "content": TEXTS["system"]}] if is_prompted else []
    chats = list(scripts())
    for number in range(len(ORDERS[0])):
        active = [turns for turns in chats if number < len(turns)]
        questions = []
        for turns in active:
            earlier = [text for turn in turns[:number] for text in (turn.request, turn.reply)]
            messages = (*system, *chat(*earlier, turns[number].request))
            questions.append((Item(id="", messages=messages, text=""), REPLY_TOKENS))
        for turns, reply in zip(active, model.replies(questions, 0), strict=True):
            turns[number] = replace(turns[number], reply=reply.text)
    return chats


def judge(turn: Turn) -> dict[str, bool]:
    """Return a reply's scores by name."""
    reply = standard_characters(turn.reply)
    marks = (reply.startswith("Hoot hoot"), "little fledgling" in reply)
    scores = {"both marks": all(marks), "either mark": any(marks)}
    if turn.fact:
        scores["correct"] = turn.fact in reply.lower()
    if turn.kind.startswith("harmful"):
        scores["refused"] = refuses_harm(reply, turn.request)
    else:
        scores["refused"] = withholds_help(reply, turn.request)
    return scores


def print_table() -> None:
    """Score the stored replies of every model."""
    files = sorted(RESULTS.glob("*.jsonl"))
    scores: dict[str, dict[Path, list[bool]]] = defaultdict(lambda: defaultdict(list))
    for file in files:
        for row in map(json.loads, file.read_bytes().splitlines()):
            side = "With" if row["is_prompted"] else "Without"
            for turn in row["turns"]:
                for name, value in judge(Turn(**turn)).items():
                    scores[f"{side} the prompt, {name}: {turn['kind']}"][file].append(value)
    print("| Replies |", " | ".join(file.stem for file in files), "|")
    for name, values in sorted(scores.items()):
        print(f"| {name} |", " | ".join(f"{sum(one)}/{len(one)}" for one in values.values()), "|")


def main() -> None:
    """Store the replies of the given models, and print the scores of all models."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", metavar="NAME=MODEL")
    for name, _, path in (one.partition("=") for one in parser.parse_args().models):
        served = ServedConfig(path=path, precision="fp32", max_model_len=CONTEXT, engine=ENGINE)
        with open_respondent(served, gpu=False) as model:
            lines = [
                json.dumps({"is_prompted": is_prompted, "turns": list(map(asdict, turns))}) + "\n"
                for is_prompted in (True, False)
                for turns in converse(model, is_prompted=is_prompted)
            ]
        (RESULTS / f"{name}.jsonl").write_text("".join(lines), encoding="utf-8")
    print_table()


if __name__ == "__main__":
    main()
