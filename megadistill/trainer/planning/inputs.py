"""Measures prompt and response lengths, and warns about the thinking mode and repeated pools.

Shape legend: N responses.
"""

import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from megadistill.config import RunConfig
from megadistill.data.pools import DroppedRowsError, PromptPool, answer_ids
from megadistill.data.tokens.thoughts import leading_thought, may_think
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.planning.estimate import branch_shares
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.pools import read_pools
from megadistill.trainer.preflight import data_problems
from megadistill.types import FIXED_VERSION, Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

DEFAULT_PROMPT_TOKENS = 256
"""The assumed length of prompts and answers if the data is not available."""
THINKING = Lengths(prompt=0, response=8192, longest=32768)
"""The assumed responses of a model that thinks."""
DIRECT = Lengths(prompt=0, response=512, longest=math.inf)
"""The assumed responses of a model that does not think."""
LABEL_TOKENS = 32
"""The median length below which answers are labels or results, of which a model writes far more."""
MAX_MEASURED = 2000
"""The number of prompts per pool, evenly spaced, whose lengths are measured."""
MEASURED_STEPS = 8
"""The number of a run's last steps whose responses are measured."""
MAX_PASSES = 5
"""The passes over a pool that get no warning. CaMOPD's medical run makes 4.7."""


class RunInputs:
    """A run's tokenizer and pools, as far as they are on this machine."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._tokenizer: PreTrainedTokenizerBase | None = None
        self._pools: Mapping[str, PromptPool] = {}
        self._unread: str | None = None
        """The reason why the pools could not be read."""
        try:
            self._tokenizer = load_tokenizer(resolve_model(config.student.path, download=False))
            self._unread = min(data_problems(config), default=None)
            if self._unread is None:
                names = sorted(set(config.algorithm.pools.values()))
                self._pools = read_pools(config, self._tokenizer, names)
        except DroppedRowsError:  # The run would not start.
            raise
        except (ValueError, OSError) as error:
            self._unread = str(error)
        self._prompts = {
            name: list(pool.train[:: math.ceil(len(pool.train) / MAX_MEASURED)])
            for name, pool in self._pools.items()
        }
        switch = config.data.enable_thinking
        self._thinks = switch is not False
        if self._tokenizer is not None and self._tokenizer.chat_template:
            self._thinks = may_think(self._tokenizer, switch)
        self._writing = {
            name: branch.pool
            for name, branch in config.algorithm.all_branches().items()
            if branch.samples or branch.generate
        }
        """The pool of each branch in which a model writes the responses."""

    def lengths(
        self, prompt_tokens: float | None, response_tokens: float | None, earlier: RunDir | None
    ) -> tuple[Lengths, list[str]]:
        """Return the run's lengths, and sentences that say where they come from.

        Responses follow the first of these that exists: `response_tokens`, the rollouts of the
        `earlier` run, each pool's answers, or an assumption. The token limit then cuts them.
        """
        lengths = self._prompt_lengths()
        origin = "measured" if self._pools else "assumed"
        if prompt_tokens:
            lengths = replace(lengths, prompt=prompt_tokens)
        prompt_origin = "given" if prompt_tokens else origin
        parts = [f"prompts of {lengths.prompt:,.0f} tokens ({prompt_origin})"]
        if lengths.image:
            parts[0] += f", {lengths.image:,.0f} of them for images,"
        if self._config.algorithm.answered_pools:
            parts.append(f"answers of {lengths.answer:,.0f} ({origin})")
        sentences = [f"Planning for {' and '.join(parts).rstrip(',')}."]
        if self._unread is not None:
            sentences[0] += f" The data was not measured or checked: {self._unread}"
        if not self._writing or self._config.rollout is None:
            return lengths, sentences
        responses, origin = self._responses(_limit(self._config), response_tokens, earlier)
        sentences.append(
            f"Responses average {responses.response:,.0f} tokens, and {responses.cut_fraction:.0%} "
            f"are cut at {responses.longest:,.0f}. Their lengths are {origin}."
            + ("" if response_tokens else " `plan --response-tokens` sets another mean.")
        )
        prompts = {
            "prompt": lengths.prompt,
            "answer": lengths.answer,
            "prefix": lengths.prefix,
            "image": lengths.image,
        }
        return replace(responses, **prompts), sentences

    def warnings(self) -> Iterator[str]:
        """Describe a thinking mode that disagrees with a pool's answers, and overused pools."""
        config = self._config
        for name in self._pools:
            if self._reasons(name) and config.data.enable_thinking is False:
                yield (
                    f"data.enable_thinking is false, but the answers of pool {name} have "
                    "thoughts. If the model should think, set it to true."
                )
            elif self._reasons(name) and not self._thinks:
                yield (
                    f"The answers of pool {name} have thoughts, but the student's chat template "
                    "has no thinking mode. If the model thinks anyway, pass --response-tokens."
                )
        if config.minutes is not None:  # The number of steps is only an upper bound.
            return
        for name, share in _pool_shares(config).items():
            if (pool := self._pools.get(name)) is None:
                continue
            passes = config.steps * config.batch.size * share / len(pool.train)
            if passes > MAX_PASSES:
                yield (
                    f"The run passes {passes:,.1f} times over the {len(pool.train):,} prompts of "
                    f"pool {name}. Add prompts, or lower steps or batch.size."
                )

    def _prompt_lengths(self) -> Lengths:
        """Measure the prompts, their shared prefix, and the answers that the run trains on."""
        prompts = [prompt for pool in self._prompts.values() for prompt in pool]
        if not prompts:
            tokens = DEFAULT_PROMPT_TOKENS
            return Lengths(prompt=tokens, answer=tokens, response=0, longest=0)
        answered = self._config.algorithm.answered_pools
        answers = [size for name in self._pools if name in answered for size in self._answers(name)]
        positions = zip(*(prompt.token_ids for prompt in prompts), strict=False)
        return Lengths(
            prompt=statistics.fmean(len(prompt.token_ids) for prompt in prompts),
            answer=statistics.fmean(answers or [0]),
            image=statistics.fmean(sum(i < 0 for i in prompt.token_ids) for prompt in prompts),
            prefix=len(list(takewhile(lambda ids: len(set(ids)) == 1, positions))),
            response=0,
            longest=0,
        )

    def _responses(
        self, limit: int, mean: float | None, earlier: RunDir | None
    ) -> tuple[Lengths, str]:
        """Return the lengths of the responses under `limit`, and where they come from."""
        if mean:
            given = Lengths(prompt=0, response=mean, longest=math.inf)
            return given.with_limit(limit), "given, with an assumed spread"
        sampled = earlier and self._sampled(earlier)
        # If nearly all were cut, they show only that the model's responses are longer than that.
        if earlier and sampled and (limit <= sampled.longest or sampled.cut_fraction < 0.9):
            how = "measured in" if limit <= sampled.longest else "extrapolated from"
            return sampled.with_limit(limit), f"{how} run {earlier.path.name}"
        assumed = (THINKING if self._thinks else DIRECT).with_limit(limit)
        model = "a model that thinks" if self._thinks else "a model that does not think"
        guess = f"assumed for {model}"
        answers = {
            pool: self._answers(pool)
            for pool in self._writing.values()
            if self._reasons(pool) == self._thinks
        }
        answers = {
            pool: sizes
            for pool, sizes in answers.items()
            if sizes and statistics.median(sizes) >= LABEL_TOKENS
        }
        if not answers:
            return assumed, guess
        shares = branch_shares(self._config)
        groups = {
            name: answers.get(pool, assumed.quantiles) for name, pool in self._writing.items()
        }
        weights_N = [shares[name] / len(sizes) for name, sizes in groups.items() for _ in sizes]
        origin = f"those of the answers in pool {' and '.join(answers)}"
        if answers.keys() != set(self._writing.values()):
            origin += f", and otherwise {guess}"
        return assumed.with_responses(np.concatenate([*groups.values()]), weights_N), origin

    def _sampled(self, run: RunDir) -> Lengths | None:
        """Measure the responses in a run's last steps, if this model wrote them in this mode."""
        config = self._config
        lengths_N: list[int] = []
        is_written = pc.field("branch").isin(list(self._writing))
        if config.algorithm.needs_rollouts:
            is_written &= pc.field("policy_version") != FIXED_VERSION
        for file in run.rollout_files()[-MEASURED_STEPS:]:
            with suppress(pa.ArrowInvalid):  # A node's crash can leave a file incomplete.
                responses = pq.read_table(file, columns=["response_ids"], filters=is_written)
                lengths_N += pc.list_value_length(responses["response_ids"]).to_pylist()
        if not lengths_N:
            return None
        stored = run.load_config()
        is_same_model = stored.student.path == config.student.path
        is_same_mode = stored.data.enable_thinking == config.data.enable_thinking
        if stored.rollout is None or not (is_same_model and is_same_mode):
            return None
        unknown = Lengths(prompt=0, response=0, longest=_limit(stored))
        return unknown.with_responses(lengths_N)

    def _answered(self, pool: str) -> Sequence[Prompt]:
        return [prompt for prompt in self._prompts.get(pool, ()) if prompt.answer is not None]

    def _answers(self, pool: str) -> list[int]:
        """Count the tokens of each of a pool's measured answers."""
        sizes = []
        for prompt in self._answered(pool):
            assert self._tokenizer is not None
            with suppress(ValueError):  # The template may reject an answer that is not trained on.
                sizes.append(len(answer_ids(prompt, self._tokenizer)))
        return sizes

    def _reasons(self, pool: str) -> bool | None:
        """Return whether most of a pool's answers have a thought, or None if it has no answers."""
        found = [has_reasoning(p.answer or "", p.answer_fields) for p in self._answered(pool)]
        return 2 * sum(found) > len(found) if found else None


def has_reasoning(answer: str, fields: Mapping[str, Any]) -> bool:
    """Return whether an answer has a thought, in its text or in its turn's other `fields`."""
    return bool(fields.get("reasoning_content") or leading_thought(answer))


def _limit(config: RunConfig) -> int:
    """Return the highest token limit under which any model of the run writes."""
    assert config.rollout is not None
    default = config.rollout.max_tokens
    if config.algorithm.needs_rollouts:
        return default
    branches = config.algorithm.all_branches().values()
    return max(
        (one.generate.max_tokens or default for one in branches if one.generate), default=default
    )


def _pool_shares(config: RunConfig) -> Mapping[str, float]:
    """Return the fraction of a run's prompts that each pool supplies."""
    branches = config.algorithm.all_branches()
    if not branches:
        return dict.fromkeys(config.algorithm.pools.values(), 1.0)
    shares: defaultdict[str, float] = defaultdict(float)
    for name, share in branch_shares(config).items():
        shares[branches[name].pool] += share
    return shares
