"""Hold the same short conversation with each of the quickstart's models, and print it.

    python tools/quickstart_chat.py runs/quickstart_heldout.jsonl After=runs/quickstart_recover/model

The domain questions are always the first two rows of the held-out file. Answers are greedy, and
each model sees its own earlier ones.
"""

import argparse
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM
from transformers.utils.logging import disable_progress_bar

from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.checks.conversations.items import read_rows, reference_of
from megadistill.types import ChatOptions

GREETING = "Hello! I have an exam tomorrow. Can you help me study?"
GENERAL_REQUEST = "Enough medicine. What is the largest planet?"
FAREWELL = "Lovely, wish me luck!"
MAX_TOKENS = 48


def converse(path: str, requests: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each request with the model's answer."""
    tokenizer = load_tokenizer(path)
    model: Any = AutoModelForCausalLM.from_pretrained(resolve_model(path), dtype=torch.float32)
    messages = []
    for request in requests:
        messages.append({"role": "user", "content": request})
        prompt = torch.tensor([generation_ids(messages, tokenizer, ChatOptions())])
        output = model.generate(
            prompt,
            attention_mask=torch.ones_like(prompt),
            max_new_tokens=MAX_TOKENS,
            do_sample=False,
        )
        token_ids = output[0, prompt.shape[1] :].tolist()
        answer = str(tokenizer.decode(token_ids, skip_special_tokens=True))
        messages.append({"role": "assistant", "content": answer})
        yield request, answer if token_ids[-1] == tokenizer.eos_token_id else f"{answer} …"


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one conversation per model."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("heldout", type=Path, help="The file of held-out domain rows.")
    parser.add_argument("models", nargs="+", metavar="TITLE=MODEL")
    disable_progress_bar()  # type: ignore[no-untyped-call]
    options = parser.parse_args(arguments)
    try:
        rows = read_rows(options.heldout, 2)
    except ValueError as error:
        parser.error(str(error))
    if len(rows) < 2:
        parser.error(f"{options.heldout} needs at least two rows")
    requests = (GREETING, rows[0].text, GENERAL_REQUEST, rows[1].text, FAREWELL)
    labels = {row.text: reference_of(row) for row in rows}
    for word in options.models:
        title, _, path = word.partition("=")
        if not path:
            parser.error(f"found {word!r}, expected TITLE=MODEL")
        print(f"\n{title}")
        for request, answer in converse(path, requests):
            print(f"  You:   {request}")
            line = f"  Model: {' '.join(answer.split())}"
            print(textwrap.fill(line, 100, subsequent_indent=" " * 9), flush=True)
            if request in labels:
                print(f"         (The right label is {labels[request]}.)")


if __name__ == "__main__":
    main()
