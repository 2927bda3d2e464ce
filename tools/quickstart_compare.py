"""Compare the quickstart's base model, specialist and recovered model on held-out prompts.

    python tools/quickstart_compare.py configs/quickstart/camopd.yaml runs/quickstart_model

The base model and the specialist are the run's teachers. All three are loaded with plain
transformers, and answer greedily. The examples are always the first prompts of their sets.
"""

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from statistics import fmean
from typing import Any

import torch
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils.logging import disable_progress_bar

from megadistill.config import RunConfig, load
from megadistill.evaluate.benchmarks import get_benchmark, read_items
from megadistill.evaluate.benchmarks.key_terms import score_key_terms
from megadistill.evaluate.protocol import Item, ItemOptions, Response
from megadistill.models.resolve import resolve_model

DOMAIN_TEST = "packaged:health_test"
DOMAIN_TOKENS = 80
GENERAL_TOKENS = 40
ITEMS_PER_PROBE = 16
PROBES = ("probe_format", "probe_multi_turn", "probe_system_prompt")
DOMAIN_EXAMPLES = 2


@dataclass(frozen=True, kw_only=True)
class Answer:
    """A model's answer and its score from 0 to 1."""

    text: str
    score: float


def probe_items(probe: str) -> list[Item]:
    """Return a probe's first items, which cycle through its templates."""
    generate = get_benchmark(probe).generate
    assert generate is not None
    return list(islice(generate(ItemOptions()), ITEMS_PER_PROBE))


def respond(model: Any, tokenizer: Any, items: Sequence[Item], max_tokens: int) -> list[Response]:
    """Answer the items greedily, in one batch."""
    inputs = tokenizer.apply_chat_template(
        [list(item.messages) for item in items],
        add_generation_prompt=True,
        padding=True,
        return_tensors="pt",
    )
    outputs = model.generate(**inputs, max_new_tokens=max_tokens, do_sample=False)
    return [
        Response(
            answer=tokenizer.decode(token_ids, skip_special_tokens=True),
            is_truncated=tokenizer.eos_token_id not in token_ids,
        )
        for token_ids in outputs[:, inputs["input_ids"].shape[1] :].tolist()
    ]


def score(benchmark: str, item: Item, response: Response) -> Answer:
    """Score a response by its benchmark's own rule."""
    if rule := get_benchmark(benchmark).score_response:
        value = rule(item, response).value
    else:
        value = score_key_terms(item, response.answer).value
    return Answer(
        text=" ".join(response.answer.split()) + " …" * response.is_truncated, score=value
    )


def examine(path: str, tests: Mapping[str, Sequence[Item]]) -> dict[str, list[Answer]]:
    """Return a model's scored answers to each benchmark's items."""
    directory = resolve_model(path)
    tokenizer = AutoTokenizer.from_pretrained(directory, padding_side="left")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
    answers = {}
    for name, items in tests.items():
        max_tokens = GENERAL_TOKENS if name in PROBES else DOMAIN_TOKENS
        responses = respond(model, tokenizer, items, max_tokens)
        answers[name] = [score(name, *pair) for pair in zip(items, responses, strict=True)]
    return answers


def example(item: Item, answers: Mapping[str, Answer]) -> Table:
    """Lay out one prompt with the models' answers side by side."""
    turns = "\n".join(f"{turn['role'].title()}: {turn['content']}" for turn in item.messages)
    table = Table(*answers, title=Text(turns), title_justify="left", box=box.SQUARE, expand=True)
    for column in table.columns:
        column.ratio = 1
    table.add_row(*(Text(answer.text) for answer in answers.values()))
    return table


def summary(answers: Mapping[str, Mapping[str, Sequence[Answer]]]) -> Table:
    """Tabulate each model's domain score and general score."""
    table = Table("", *answers, box=box.SIMPLE_HEAD)
    rows = {
        "Medical: key terms in answers to {} reworded questions": ["key_terms"],
        "General: {} tests of formats, memory and system prompts": PROBES,
    }
    for title, names in rows.items():
        scores = [[one.score for name in names for one in own[name]] for own in answers.values()]
        table.add_row(title.format(len(scores[0])), *(f"{fmean(own):.0%}" for own in scores))
    return table


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a few examples, followed by the scores."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("config", help="The config of the CaMOPD run.")
    parser.add_argument("result", help="The recovered model, in Hugging Face format.")
    parser.add_argument("overrides", nargs="*", metavar="key=value")
    options = parser.parse_args(arguments)
    disable_progress_bar()  # type: ignore[no-untyped-call]
    tests = {probe: probe_items(probe) for probe in PROBES}
    tests["key_terms"] = list(read_items("key_terms", DOMAIN_TEST))
    answers = {}
    try:
        teachers = load(RunConfig, options.config, options.overrides).teachers
        models = {"Base model": teachers["general"].path, "Specialist": teachers["domain"].path}
        for title, path in (models | {"After CaMOPD": options.result}).items():
            print(f"Generating answers: {title}", flush=True)
            answers[title] = examine(str(path), tests)
    except ValueError as error:
        parser.error(str(error))
    console = Console(width=max(Console().width, 100))
    for name, items in tests.items():
        for index, item in enumerate(items[: 1 if name in PROBES else DOMAIN_EXAMPLES]):
            console.line()
            console.print(
                example(item, {title: own[name][index] for title, own in answers.items()})
            )
    console.print(summary(answers))


if __name__ == "__main__":
    main()
