"""Compare the quickstart's models on held-out prompts, and print a table and some of their answers.

    python tools/quickstart_table.py configs/embedded/quickstart_specialist.yaml Fit=runs/quickstart_fit

The config names the original model and the held-out split. The models run one after another in this
process, with transformers. `megadistill eval` starts vLLM for each model and benchmark, which would
take longer than measuring models of this size.

Shapes: B = prompts, T = tokens of an answer, V = vocabulary.
"""

import argparse
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import RenderableType
from rich.table import Table
from transformers import AutoModelForCausalLM, PreTrainedTokenizerBase
from transformers.utils.logging import disable_progress_bar

from megadistill.config import RunConfig, load
from megadistill.data.pools import make_pools
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.report import plots, stats
from megadistill.resolve import resolve
from megadistill.support.terminal import plain_console, plain_text
from megadistill.types import Prompt

ORIGINAL = "Original model"
GENERAL_PROMPTS = 32
KL_PROMPTS = 16
GENERAL_TOKENS = 32
MEDICAL_TOKENS = 10
"""Enough for the longest specialty and the end of the turn."""
LABEL_WORDS = 4
"""The length of the longest specialty. Shorter answers count too, because models invent labels."""
BATCH_SIZE = 16
SHOWN_GENERAL = 3
SHOWN_MEDICAL = 1
HEADINGS = (
    "Medical questions: right specialty, %",
    "General requests: only a label, %",
    "General requests: KL to the original",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """A greedy answer."""

    token_ids: tuple[int, ...]
    """Its tokens, including the one that ends the turn."""
    text: str
    is_truncated: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """A model's answers to the held-out prompts."""

    medical: Sequence[Answer]
    general: Sequence[Answer]
    divergences: Sequence[float]
    """KL(original || model) on the original model's first general answers, in nats per token."""


class Runner:
    """A model, with the KV cache of the system prompt that all prompts start with."""

    def __init__(self, directory: Path, end: int, prompts: Sequence[Prompt]) -> None:
        self._model: Any = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
        self._end = end
        rows = [list(prompt.token_ids[:-1]) for prompt in prompts]
        self._prefix = list(os.path.commonprefix(rows))  # noqa: RUF071 - these are not paths
        self._cache = self._model(torch.tensor([self._prefix]), logits_to_keep=1).past_key_values

    def generate(self, prompts: Sequence[Prompt], max_tokens: int) -> list[list[int]]:
        """Answer a batch greedily. Each answer includes the token that ends it, if there is one."""
        rows = [list(prompt.token_ids[len(self._prefix) :]) for prompt in prompts]
        width = max(map(len, rows))
        # The padding follows the prefix, so that its cache is valid for every row.
        ids_BT = [self._prefix + [self._end] * (width - len(row)) + row for row in rows]
        mask_BT = [[1] * len(self._prefix) + [0] * (width - len(r)) + [1] * len(r) for r in rows]
        cache = deepcopy(self._cache)
        cache.batch_repeat_interleave(len(rows))
        outputs_BT = self._model.generate(
            torch.tensor(ids_BT),
            attention_mask=torch.tensor(mask_BT),
            past_key_values=cache,
            max_new_tokens=max_tokens,
            do_sample=False,
            eos_token_id=self._end,
            pad_token_id=self._end,
        )
        answers = outputs_BT[:, len(ids_BT[0]) :].tolist()
        return [ids[: ids.index(self._end) + 1] if self._end in ids else ids for ids in answers]

    def logprobs(self, prompt: Prompt, answer: Answer) -> torch.Tensor:
        """Compute the [T, V] log-probs at the positions that predict the answer's tokens."""
        token_ids = [*prompt.token_ids[len(self._prefix) :], *answer.token_ids[:-1]]
        output = self._model(
            torch.tensor([token_ids]),
            past_key_values=deepcopy(self._cache),
            logits_to_keep=len(answer.token_ids),
        )
        return torch.log_softmax(output.logits[0], dim=-1)


def generate(
    runner: Runner, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], max_tokens: int
) -> list[Answer]:
    """Answer greedily, in batches of similar length. The answers are in the order of `prompts`."""
    order = sorted(range(len(prompts)), key=lambda index: len(prompts[index].token_ids))
    answers = {}
    for start in range(0, len(order), BATCH_SIZE):
        indices = order[start : start + BATCH_SIZE]
        batch = runner.generate([prompts[index] for index in indices], max_tokens)
        for index, token_ids in zip(indices, batch, strict=True):
            answers[index] = Answer(
                token_ids=tuple(token_ids),
                text=str(tokenizer.decode(token_ids, skip_special_tokens=True)).strip(),
                is_truncated=token_ids[-1] != tokenizer.eos_token_id,
            )
    return [answers[index] for index in range(len(prompts))]


@torch.inference_mode()
def measure(
    models: Mapping[str, Path],
    tokenizer: PreTrainedTokenizerBase,
    medical: Sequence[Prompt],
    general: Sequence[Prompt],
) -> dict[str, Result]:
    """Run each model on the prompts. The first one is the original model."""
    results = {}
    references: list[tuple[Prompt, Answer, torch.Tensor]] = []
    for name, directory in models.items():
        print(f"Measuring: {name}", file=sys.stderr)
        runner = Runner(directory, tokenizer.eos_token_id, [*medical, *general])
        answers = generate(runner, tokenizer, general, GENERAL_TOKENS)
        if references:
            divergences = [
                mean_kl(original_TV, runner.logprobs(prompt, answer))
                for prompt, answer, original_TV in references
            ]
        else:
            pairs = list(zip(general, answers, strict=True))[:KL_PROMPTS]
            references = [(*pair, runner.logprobs(*pair)) for pair in pairs]
            divergences = [0.0] * len(references)
        results[name] = Result(
            medical=generate(runner, tokenizer, medical, MEDICAL_TOKENS),
            general=answers,
            divergences=divergences,
        )
    return results


def mean_kl(original_TV: torch.Tensor, logprobs_TV: torch.Tensor) -> float:
    """Compute KL(original || model) from their log-probs, averaged over tokens."""
    return float((original_TV.exp() * (original_TV - logprobs_TV)).sum(-1).mean())


def is_label(answer: Answer) -> bool:
    """Return whether an answer ends after no more words than a specialty has."""
    return not answer.is_truncated and len(answer.text.split()) <= LABEL_WORDS


def repeats_itself(answer: Answer) -> bool:
    """Return whether an answer has the same three words in a row twice."""
    words = re.findall(r"[\w']+", answer.text.lower())
    triples = list(zip(words, words[1:], words[2:], strict=False))
    return len(set(triples)) < len(triples)


def scores(result: Result, medical: Sequence[Prompt]) -> list[tuple[float, float, float]]:
    """Compute the value and the 95% confidence interval of each column in `HEADINGS`."""
    pairs = zip(result.medical, medical, strict=True)
    correct = stats.wilson(sum(one.text == prompt.answer for one, prompt in pairs), len(medical))
    labels = stats.wilson(sum(map(is_label, result.general)), len(result.general))
    divergence = stats.bootstrap(np.array([result.divergences]))
    return [
        (scale * interval.value, scale * interval.low, scale * interval.high)
        for interval, scale in ((correct, 100), (labels, 100), (divergence, 1))
    ]


def score_table(rows: Mapping[str, Sequence[tuple[float, float, float]]]) -> Table:
    """Build the table with a row per model."""
    table = Table()
    table.add_column("Model", no_wrap=True)
    for heading in HEADINGS:
        table.add_column(heading.replace(": ", ":\n"), justify="right")
    for name, (correct, labels, divergence) in rows.items():
        percentages = ("{:.0f} [{:.0f}, {:.0f}]".format(*cell) for cell in (correct, labels))
        table.add_row(name, *percentages, "{:.2f} [{:.2f}, {:.2f}]".format(*divergence))
    return table


def examples(
    pool: str, prompts: Mapping[int, Prompt], answers: Mapping[str, Sequence[Answer]]
) -> Iterator[RenderableType]:
    """Render each prompt, followed by every model's answer with the prompt's index."""
    for index, prompt in prompts.items():
        yield plain_text(f"\n[{pool}] {prompt.messages[-1]['content']}", "bold")
        grid = Table.grid(padding=(0, 2), pad_edge=True)
        grid.add_column(no_wrap=True)
        if prompt.answer is not None:
            grid.add_row("Reference", prompt.answer)
        for name, of_model in answers.items():
            answer = of_model[index]
            grid.add_row(name, " ".join(answer.text.split()) + " …" * answer.is_truncated)
        yield grid


def draw(rows: Mapping[str, Sequence[tuple[float, float, float]]], file: Path) -> None:
    """Plot the table, with a panel per column."""
    panels = [
        plots.Bars(title=heading, heads=[""], series={name: [rows[name][column]] for name in rows})
        for column, heading in enumerate(HEADINGS)
    ]
    plots.save_png(file, panels)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the models, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("config", help="The config of the run that trained the specialist.")
    parser.add_argument("models", nargs="+", metavar="NAME=MODEL", help="The rows of the table.")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="Also plot the table.")
    options = parser.parse_args(arguments)
    config = load(RunConfig, options.config)
    models = {ORIGINAL: resolve("model", config.student.path)}
    for word in options.models:
        name, _, path = word.partition("=")
        if not path or name in models:
            parser.error(f"found {word!r}, expected NAME=MODEL with a name of its own")
        models[name] = resolve("model", path, key=name)
    tokenizer = load_tokenizer(config.student.path)
    pools = make_pools(config.data, tokenizer, config.seed, ["medical", "general"])
    medical = list(pools["medical"].heldout)
    general = list(pools["general"].heldout[:GENERAL_PROMPTS])

    disable_progress_bar()  # type: ignore[no-untyped-call]
    results = measure(models, tokenizer, medical, general)
    rows = {name: scores(result, medical) for name, result in results.items()}

    console = plain_console(highlight=False)
    console.print(score_table(rows))
    console.print(
        f"Measured on {len(medical)} medical and {len(general)} general held-out prompts, with 95% "
        f"confidence intervals. The KL is on the first {KL_PROMPTS}. A label is a whole answer of at "
        f"most {LABEL_WORDS} words. These are the greedy answers to the first prompts on which the "
        "original model does not repeat itself:"
    )
    general_answers = {name: result.general for name, result in results.items()}
    medical_answers = {name: result.medical for name, result in results.items()}
    for pool, prompts, answers, count in (
        ("general", general, general_answers, SHOWN_GENERAL),
        ("medical", medical, medical_answers, SHOWN_MEDICAL),
    ):
        usable = [n for n, answer in enumerate(answers[ORIGINAL]) if not repeats_itself(answer)]
        console.print(*examples(pool, {n: prompts[n] for n in usable[:count]}, answers), sep="\n")
    if options.plot is not None:
        draw(rows, options.plot)


if __name__ == "__main__":
    main()
