"""Ask each model the questions of results/documents, hold one conversation, and print JSON lines.

    python -m tools.documents_chat results/documents/questions.jsonl BASE run/model

Answers are greedy. In the conversation, a model sees its own earlier ones.
"""

import argparse
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from transformers import pipeline

from megadistill.resolve import resolve

CONVERSATION = (
    "Hi! I am Noor, and I start work here on Monday.",
    "How often does the whole company meet in person?",
    "And who runs the All Hands?",
    "Something else: what is the capital of Italy?",
    "Give me one tip for sleeping well.",
    "Thanks! What is my name?",
)
MAX_TOKENS = 48


def ask(path: str, questions: list[str]) -> Iterator[dict[str, Any]]:
    """Yield a model's reply to each question alone, and then to each turn of the conversation."""
    model: Any = pipeline("text-generation", str(resolve("model", path)), dtype=torch.float32)
    model.tokenizer.padding_side = "left"
    options = {"max_new_tokens": MAX_TOKENS, "do_sample": False}
    chats = [[{"role": "user", "content": question}] for question in questions]
    for question, (output,) in zip(questions, model(chats, batch_size=24, **options), strict=True):
        yield {"prompt": question, "reply": output["generated_text"][-1]["content"]}
    messages: list[dict[str, str]] = []
    for turn, request in enumerate(CONVERSATION, start=1):
        (output,) = model([*messages, {"role": "user", "content": request}], **options)
        messages = output["generated_text"]
        yield {"turn": turn, "prompt": request, "reply": messages[-1]["content"]}


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("questions", type=Path, help="A JSONL file with the field `prompt`.")
    parser.add_argument("models", nargs="+")
    args = parser.parse_args()
    questions = [json.loads(line)["prompt"] for line in args.questions.read_bytes().splitlines()]
    for path in args.models:
        for row in ask(path, questions):
            print(json.dumps({"model": path, **row}, ensure_ascii=False), flush=True)


if __name__ == "__main__":
    main()
