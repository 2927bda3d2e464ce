"""`megadistill data show`: a run's examples as the model sees them, and each pool's statistics."""

from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import TYPE_CHECKING

import numpy as np
from rich.console import Console
from rich.table import Table
from rich.text import Text

from megadistill.commands.cli.show_trajectories import played, previews
from megadistill.common.utils.terminal import plain_console, plain_text
from megadistill.config import RunConfig
from megadistill.config.algorithm import DistillationConfig
from megadistill.data.pools import PromptPool
from megadistill.data.prompt_table import PromptTable
from megadistill.data.tokens.targets import with_target
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.inference.call_format import verbatim
from megadistill.launch.rundir import RunDir
from megadistill.trainer.pools import (
    pools_overlap,
    read_pools,
    student_tokenizer,
    with_local_configs,
)
from megadistill.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

OPEN, CLOSE = "⟦", "⟧"
"""The marks around trained tokens, which survive in output without colors."""
TRAINED = "bold green"
MAX_CHARS = 1200
"""The length at which the middle of a passage is left out."""
PERCENTILES = {"min": 0, "median": 50, "90%": 90, "99%": 99, "max": 100}


def show_data(
    config: RunConfig, pool: str | None, count: int, *, full: bool, run: RunDir | None = None
) -> None:
    """Print the first `count` training examples and the statistics of one pool, or of all.

    A branch with an environment shows its latest trajectories in `run`, or else previews.
    """
    names = config.used_pools
    if pool is not None and pool not in names:
        raise ValueError(f"--pool: found {pool!r}, expected one of {', '.join(names)}")
    tokenizer = student_tokenizer(config.student.path)
    if not tokenizer.chat_template:
        raise ValueError(f"student.path: {config.student.path} has no chat template")
    config = with_local_configs(config)
    console = plain_console(highlight=False, soft_wrap=True)
    console.print(
        Text.assemble("Trained tokens are shown ", (f"{OPEN}like this{CLOSE}", TRAINED), ".")
    )
    overlap = pools_overlap(config)
    for name in names if pool is None else [pool]:
        built = read_pools(config, tokenizer, [name], overlap)[name]
        is_answered = _trains_on_answers(config, name)
        branches = [b for b, one in config.algorithm.all_branches().items() if one.pool == name]
        playing = [branch for branch in branches if branch in config.algorithm.environments]
        for branch in playing:
            real = played(run, branch, count) if run else []
            kind = "from its latest step" if real else "with placeholder turns"
            for prompt in real or previews(config, branch, built.train[:count], tokenizer):
                title = f"\n--- branch {branch}, record {prompt.id}, {kind} ---"
                console.print(plain_text(title, "bold"))
                console.print(_answered_text(prompt, tokenizer, full=full))
        for prompt in [] if playing and playing == branches else built.train[:count]:
            console.print(plain_text(f"\n--- pool {name}, record {prompt.id} ---", "bold"))
            if is_answered:
                console.print(_answered_text(with_target(prompt, tokenizer), tokenizer, full=full))
            else:
                text = _passage(verbatim(prompt.token_ids, tokenizer), full=full)
                console.print(text.append(f"{OPEN}the sampled response{CLOSE}", TRAINED))
            for branch, token_ids in _teacher_prompts(config, prompt, tokenizer):
                console.print(plain_text(f"The teacher of branch {branch} sees:", "bold"))
                console.print(_passage(verbatim(token_ids, tokenizer), full=full))
        _print_statistics(console, built)
        if playing:
            console.print("These lengths exclude the environment's tools and opening text.")


def _trains_on_answers(config: RunConfig, pool: str) -> bool:
    algorithm = config.algorithm
    if isinstance(algorithm, DistillationConfig):
        branches = algorithm.all_branches().values()
        return any(b.fixed and not b.generate for b in branches if b.pool == pool)
    return pool in algorithm.answered_pools


def _teacher_prompts(
    config: RunConfig, prompt: Prompt, tokenizer: PreTrainedTokenizerBase
) -> Iterator[tuple[str, Sequence[int]]]:
    """Yield each branch whose context changes a prompt, with that in the student's template."""
    views = TeacherViews(student=tokenizer)
    for name, branch in config.algorithm.all_branches().items():
        if branch.teacher is not None and branch.pool == prompt.pool:
            context = branch.teacher_context or getattr(config.algorithm, "teacher_context", None)
            shown = views.prompt(branch.teacher, prompt, context, is_fixed=not branch.samples)
            if shown is not prompt:
                yield name, shown.token_ids


def _answered_text(prompt: Prompt, tokenizer: PreTrainedTokenizerBase, *, full: bool) -> Text:
    text = Text()
    for passage, weight in _passages(prompt, tokenizer):
        if weight == 0:
            text.append(_passage(passage, full=full))
            continue
        text.append(_passage(f"{OPEN}{passage}{CLOSE}", TRAINED, full=full))
        if weight != 1:
            text.append(f"(weight {weight:g})", "dim")
    return text


def _passages(prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> Iterator[tuple[str, float]]:
    """Yield the text and weight of each run of tokens with the same weight."""
    assert prompt.target is not None
    ids = prompt.token_ids + prompt.target.token_ids
    runs = [(weight, len(list(run))) for weight, run in groupby(prompt.target.weights)]
    weights = [0.0, *(weight for weight, _ in runs)]
    ends = np.cumsum([len(prompt.token_ids), *(length for _, length in runs)])
    # Decoding a run on its own would lose a leading space with SentencePiece.
    prefixes = ["", *(verbatim(ids[:end], tokenizer) for end in ends)]
    for (before, after), weight in zip(pairwise(prefixes), weights, strict=True):
        yield after[len(before) :], weight


def _passage(text: str, style: str = "", *, full: bool) -> Text:
    if full or len(text) <= MAX_CHARS + 100:
        return plain_text(text, style)
    half = MAX_CHARS // 2
    gap = f" [... {len(text) - MAX_CHARS:,} characters; see --full ...] "
    return Text.assemble(
        plain_text(text[:half], style), (gap, "dim"), plain_text(text[-half:], style)
    )


def _print_statistics(console: Console, pool: PromptPool) -> None:
    train = pool.train or pool.heldout
    assert isinstance(train, PromptTable)
    summary = (
        f"\nPool {pool.name}: {pool.num_records:,} records give {len(pool.train):,} training "
        f"examples and {len(pool.heldout):,} held-out turns."
    )
    console.print(plain_text(summary, "bold"))
    table = Table("Tokens per example", box=None, pad_edge=False)
    for title in PERCENTILES:
        table.add_column(title, justify="right")
    rows = {"prompt" if train[0].target is None else "whole sequence": train.num_tokens}
    if (image_tokens := train.num_image_tokens).any():
        rows["images"] = image_tokens
    if train.num_trained.any():
        rows["trained"] = train.num_trained
    for title, lengths in rows.items():
        values = np.percentile(lengths, list(PERCENTILES.values()), method="inverted_cdf")
        table.add_row(title, *(f"{int(value):,}" for value in values))
    console.print(table)
    if pool.num_shortened:
        console.print(f"Shortened: {pool.num_shortened:,} records lost their oldest turns.")
    for reason, count in pool.dropped.items():
        console.print(f"Dropped: {count:,} because {reason}.")
    if not pool.dropped:
        console.print("Dropped: none.")
