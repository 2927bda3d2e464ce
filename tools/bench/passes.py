"""Measure how the number of student forward passes affects scoring and training time.

`python -m tools.bench passes` uses one thread, the specialist of configs/embedded/sft_medical.yaml
and 24 synthetic responses of 48 tokens. With the argument `prefixes`, it measures
`batch.share_prefixes` instead.
"""

import argparse
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
from transformers import PreTrainedTokenizerBase

from megadistill.algorithms import Mopd, make_algorithm
from megadistill.config import RunConfig, load
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.scoring import RolloutScorer
from megadistill.types import Prompt, Rollout

CONFIGS = Path(__file__).parents[2] / "configs"
SMALL = (str(CONFIGS / "embedded" / "_medical.yaml"), "parallel.dp=1", "device=cpu")
STEPS = 2
PROMPT, RESPONSE = 40, 48
TEXTS = (
    "The doctor asked how long the pain had lasted and wrote it down before the examination began. ",
    "A lighthouse keeper finds a letter in a bottle after the storm and decides to answer with care. ",
)
MODES: Mapping[str, tuple[str, str, bool]] = {
    "MOPD, a scoring pass and a step": ("mopd/medical", "scored", True),
    "MOPD, one pass": ("mopd/medical", "scored", False),
    "CaMOPD, selection: scored": ("camopd/medical", "scored", True),
    "CaMOPD, selection: rollout": ("camopd/medical", "rollout", False),
}
"""Name -> configuration, selection, and whether the student is scored before the step."""
SHARING = {"a system prompt of 24 tokens": (24, 24), "4 responses a prompt": (4, PROMPT)}
"""Name -> the number of sequences that share a prefix, and the prefix's length in tokens."""
LONG_PREFIX = 512
"""The length of a long system prompt, which is put before the first eight prompts."""


def responses(
    trainer: MegatronTrainer, tokenizer: PreTrainedTokenizerBase, count: int
) -> list[Rollout]:
    """Make rollouts from excerpts of the sample texts."""
    made = []
    for index in range(count):
        ids = np.asarray(tokenizer.encode(TEXTS[index % 2] * 8)[index:], dtype=np.int32)
        prompt_ids = tuple(ids[:PROMPT].tolist())
        made.append(
            Rollout(
                prompt=Prompt(id=str(index), pool="p", messages=(), token_ids=prompt_ids),
                response_ids_R=ids[PROMPT : PROMPT + RESPONSE],
                logprobs_R=np.zeros(RESPONSE, dtype=np.float32),
                policy_version=0,
                finish_reason="length",
            )
        )
    return as_sampled(trainer, made)


def as_sampled(trainer: MegatronTrainer, made: Sequence[Rollout]) -> list[Rollout]:
    """Give the rollouts the log-probabilities that an engine with the student's weights would."""
    scores = trainer.whole_batch.score(STUDENT, [one.span for one in made])
    return [replace(one, logprobs_R=own_R) for one, own_R in zip(made, scores, strict=True)]


def measure(
    trainer: MegatronTrainer,
    tokenizer: PreTrainedTokenizerBase,
    rollouts: Sequence[Rollout],
    mode: str,
) -> tuple[float, float, float]:
    """Return the CPU time of scoring and of training, and the loss, which no mode may change."""
    name, selection, scores = MODES[mode]
    config = load(RunConfig, CONFIGS / f"{name}.yaml", (*SMALL, f"algorithm.selection={selection}"))
    algorithm = make_algorithm(config, tokenizer, {"_steps": 1})
    assert isinstance(algorithm, Mopd)
    algorithm.scores_student = scores
    scorer = RolloutScorer(
        algorithm=algorithm, trainer=trainer, replica=trainer.replica, views=TeacherViews()
    )
    parts = {"general": rollouts}
    if name == "mopd/medical":
        half = len(rollouts) // 2
        parts = {"general": rollouts[:half], "domain": rollouts[half:]}
    begun = time.process_time()
    scored = list(scorer.score_shared(parts).values())
    middle = time.process_time()
    samples = algorithm.select(scored).samples
    result = trainer.whole_batch.step(samples, algorithm.loss(lambda loss: {}), learning_rate=1e-9)
    return middle - begun, time.process_time() - middle, result.loss


def begin_alike(rollouts: Sequence[Rollout], count: int, num_tokens: int) -> list[Rollout]:
    """Give each group of `count` rollouts the first `num_tokens` tokens of its first member."""
    made = []
    for index, own in enumerate(rollouts):
        first = rollouts[index - index % count].prompt.token_ids
        ids = (*first[:num_tokens], *own.prompt.token_ids[num_tokens:])
        made.append(replace(own, prompt=replace(own.prompt, token_ids=ids)))
    return made


def compare_prefixes(
    trainer: MegatronTrainer, tokenizer: PreTrainedTokenizerBase, rollouts: Sequence[Rollout]
) -> Iterator[tuple[str, tuple[float, float, float]]]:
    """Time vanilla MOPD without and with shared prefixes."""
    batches = {name: begin_alike(rollouts, *alike) for name, alike in SHARING.items()}
    system = tokenizer.encode(TEXTS[1] * (LONG_PREFIX // 8))[:LONG_PREFIX]
    batches[f"a system prompt of {LONG_PREFIX} tokens"] = [
        replace(own, prompt=replace(own.prompt, token_ids=(*system, *own.prompt.token_ids)))
        for own in rollouts[:8]
    ]
    for name, made in batches.items():
        own = as_sampled(trainer, made)
        for shares in (False, True):
            batch = trainer.config.batch.model_copy(update={"share_prefixes": shares})
            trainer.config = trainer.config.model_copy(update={"batch": batch})
            yield f"{name}, shared: {shares}", measure(trainer, tokenizer, own, "MOPD, one pass")


def main() -> None:
    """Interleave the modes, so that load affects them equally. Round 0 is a warmup."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("comparison", nargs="?", choices=("passes", "prefixes"), default="passes")
    parser.add_argument("overrides", nargs="*", help="such as batch.micro_batch_tokens=1024")
    options = parser.parse_args()
    config = load(RunConfig, CONFIGS / "mopd" / "medical.yaml", (*SMALL, *options.overrides))
    trainer = MegatronTrainer(config)
    tokenizer = load_tokenizer(config.student.path)
    rollouts = responses(trainer, tokenizer, config.batch.size)
    print(
        "| round | step | score s | train s | both s | loss |\n| --- | --- | --- | --- | --- | --- |"
    )
    for number in range(STEPS + 1):
        modes = ((mode, measure(trainer, tokenizer, rollouts, mode)) for mode in MODES)
        prefixes = compare_prefixes(trainer, tokenizer, rollouts)
        for mode, (score, train, loss) in prefixes if options.comparison == "prefixes" else modes:
            numbers = f"{score:.2f} | {train:.2f} | {score + train:.2f} | {loss:.6f}"
            print(f"| {number} | {mode} | {numbers} |", flush=True)
    trainer.close()


if __name__ == "__main__":
    main()
