"""The shards that sample candidate prompts from one model, and score them with a second one.

Each candidate stores a span of tokens and its log-probability under the first model. The span is a
short answer or, with `prefer: likelihood`, the prompt itself. The second model scores the same span
in its own chat template.
"""

import datetime
import logging
import math
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pyarrow as pa

from megadistill.config.inference import ServedConfig
from megadistill.data.records import Record
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import KEY, Blocks, Row, RowNamer, part_of, read_blocks
from megadistill.inference.engine import BatchEngine
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.launch.workflow.shards import ShardArguments, Upstream, shard_function
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.overlap import grams
from megadistill.prepare.refine.answer_measures import words_of
from megadistill.prepare.user_turn import UserTurn

log = logging.getLogger(__name__)

Preference = Literal["divergence", "likelihood"]

COLUMNS = {
    "index": "int64",
    "prompt": "string",
    "reason": "string",
    "num_tokens": "int64",
    "span": pa.list_(pa.int32()),
    "logprob": "float64",
}
"""Columns of a candidate. `reason` is null unless the candidate is unusable."""
SCORE_COLUMNS = {"index": "int64", "score": "float64"}

UNFINISHED = "did not end"
TOO_SHORT = "too short"
CONTROL_TOKENS = "control tokens"
BROKEN = "invalid characters"
REPETITIVE = "repetitive"

MIN_DISTINCT = 0.5
"""A prompt is repetitive if a smaller fraction of its word trigrams is distinct."""
SLACK_TOKENS = 8
"""Extra context, because a prompt's text may take more tokens than were sampled for it."""


class CandidateArguments(ShardArguments):
    """The arguments that both kinds of shards have."""

    model: ModelArgument
    prefer: Preference | None
    """None if there is no second model."""
    date: datetime.date | None
    block: int
    gpu: bool


class CandidateSampleArguments(CandidateArguments):
    """Arguments of a shard that samples slice `part` of `of` of `limit` candidates."""

    limit: int
    part: int
    of: int
    seed: int
    sampling: SamplingParams
    first_token_temperature: float
    min_words: int
    answer_tokens: int
    """0 if no answers are needed."""


class CandidateScoreArguments(CandidateArguments):
    """Arguments of a shard that scores the candidates of one sampling shard."""

    items: Upstream


def open_user_turn(key: str, model: ServedConfig, date: datetime.date | None) -> UserTurn:
    """Inspect a model's chat template. Raises `ValueError` with the model's config key."""
    options = chat_options(Record(id="", prompt=""), model.thinking, date)
    try:
        return UserTurn(load_tokenizer(model.path), options)
    except ValueError as error:
        raise ValueError(f"{key}.path: {model.path}: {error}") from None


def rejection_reason(prompt: str, turn: UserTurn, min_words: int) -> str | None:
    """Return why a finished prompt is unusable, or None."""
    words = words_of(prompt)
    trigrams = list(grams(words, 3))
    if turn.markup.search(prompt):
        return CONTROL_TOKENS
    if len(words) < min_words:
        return TOO_SHORT
    if "\N{REPLACEMENT CHARACTER}" in prompt:
        return BROKEN
    return REPETITIVE if len(set(trigrams)) < MIN_DISTINCT * len(trigrams) else None


def opening_tokens(engine: BatchEngine, turn: UserTurn) -> dict[int, float]:
    """Return the log-probability of each token that may open a prompt."""
    likeliest = engine.next_tokens(turn.prefix)
    return {token: logprob for token, logprob in likeliest.items() if token not in turn.stop_ids}


def draw_token(logprobs: Mapping[int, float], temperature: float, rng: random.Random) -> int:
    """Sample one of the tokens at this temperature."""
    tokens = sorted(logprobs)
    best = max(logprobs.values())
    weights = [math.exp((logprobs[token] - best) / temperature) for token in tokens]
    return rng.choices(tokens, weights)[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class CandidateWriter:
    """Samples prompts, and the answers to the usable ones, on one engine."""

    arguments: CandidateSampleArguments
    turn: UserTurn
    engine: BatchEngine
    context: int
    first_tokens: Mapping[int, float]
    """The log-probability of each token that may open a prompt."""

    def rows(self, indices: Sequence[int]) -> Iterator[tuple[int, Row]]:
        """Yield the index and the row of each candidate, in the order in which they finish."""
        firsts = {index: self._first_token(index) for index in indices}
        requests = (
            BatchRequest(
                key=index,
                token_ids=[*self.turn.prefix, first],
                seed=self._seed("prompt", index),
                stop_ids=self.turn.stop_ids,
                logprobs=self.arguments.prefer == "likelihood",
            )
            for index, first in firsts.items()
        )
        unanswered: dict[int, Row] = {}
        for response in self.engine.generate(requests, self.arguments.sampling):
            row = self._row(firsts[response.key], response)
            if row["reason"] is None and self.arguments.answer_tokens:
                unanswered[response.key] = row
                if len(unanswered) % self.arguments.block == 0:
                    log.info("%d prompts are sampled and wait for an answer", len(unanswered))
            else:
                yield response.key, row
        if unanswered:
            yield from self._answered(unanswered)

    def _seed(self, purpose: str, index: int) -> int:
        return seed_for(self.arguments.seed, 0, purpose, index)

    def _first_token(self, index: int) -> int:
        rng = random.Random(self._seed("first token", index))
        return draw_token(self.first_tokens, self.arguments.first_token_temperature, rng)

    def _row(self, first: int, response: BatchResponse) -> Row:
        token_ids = [first, *response.token_ids]
        prompt, length = self.turn.read(token_ids)
        if length is None:
            reason = UNFINISHED if response.finish_reason == "length" else CONTROL_TOKENS
            return {"prompt": prompt, "reason": reason, "num_tokens": len(token_ids)}
        row = {"prompt": prompt, "reason": self._problem(prompt), "num_tokens": len(token_ids)}
        if self.arguments.prefer == "likelihood":
            logprobs = [self.first_tokens[first], *response.logprobs]
            return row | {"span": token_ids[:length], "logprob": sum(logprobs[:length])}
        return row

    def _problem(self, prompt: str) -> str | None:
        if reason := rejection_reason(prompt, self.turn, self.arguments.min_words):
            return reason
        try:
            length = len(self.turn.chat_ids(prompt)) + self.arguments.answer_tokens
        except UnreadableTextError:
            return CONTROL_TOKENS
        return UNFINISHED if length > self.context else None

    def _answered(self, rows: Mapping[int, Row]) -> Iterator[tuple[int, Row]]:
        requests = (
            BatchRequest(
                key=index,
                token_ids=self.turn.chat_ids(row["prompt"]),
                seed=self._seed("answer", index),
                logprobs=True,
            )
            for index, row in rows.items()
        )
        # At temperature 1, the score is an unbiased estimate of the KL divergence between answers.
        sampling = SamplingParams(temperature=1.0, max_tokens=self.arguments.answer_tokens)
        for response in self.engine.generate(requests, sampling):
            answer = {"span": list(response.token_ids), "logprob": sum(response.logprobs)}
            yield response.key, rows[response.key] | answer


@shard_function("prepare.candidates:sample")
def sample(directory: Path, arguments: CandidateSampleArguments) -> None:
    """Run a sampling shard, skipping the candidates that are already saved."""
    indices = part_of(range(arguments.limit), arguments.part, arguments.of)
    key_of = RowNamer(arguments)
    labels = [{"index": index, KEY: key_of(index)} for index in indices]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    missing = [indices[position] for position in blocks.missing()]
    if not missing:
        return
    model = arguments.model.served
    turn = open_user_turn("model", model, arguments.date)
    context = len(turn.chat_ids("?")) + arguments.sampling.max_tokens + arguments.answer_tokens
    context += SLACK_TOKENS
    # A prompt is saved only with its answer, so this is the most that an interruption can lose.
    wave = max(arguments.block, 4 * model.engine.max_num_seqs)
    with OfflineModel(_engine_settings(arguments, context)) as offline, blocks:
        candidates = CandidateWriter(
            arguments=arguments,
            turn=turn,
            engine=offline.engine,
            context=context,
            first_tokens=opening_tokens(offline.engine, turn),
        )
        for start in range(0, len(missing), wave):
            for index, row in candidates.rows(missing[start : start + wave]):
                blocks.add(index - indices[0], row)


@shard_function("prepare.candidates:score")
def score(directory: Path, arguments: CandidateScoreArguments) -> None:
    """Run a scoring shard: compute how much less likely its model finds each candidate's span.

    An answer's score is in nats. A prompt's is in nats per token, so that length is no advantage.
    """
    rows = [row for row in read_blocks(arguments.items.outputs) if row["reason"] is None]
    key_of = RowNamer(arguments)
    labels = [{"index": row["index"], KEY: key_of(row[KEY])} for row in rows]
    blocks = Blocks(directory, SCORE_COLUMNS, labels, size=arguments.block)
    missing = blocks.missing()
    if not missing:
        return
    model = arguments.model.served
    turn = open_user_turn("against", model, arguments.date)
    is_answer = arguments.prefer == "divergence"
    sequences = {}
    for position in missing:
        row = rows[position]
        before = turn.chat_ids(row["prompt"]) if is_answer else turn.prefix
        sequences[position] = ([*before, *row["span"]], len(row["span"]))
    context = 1 + max(len(tokens) for tokens, _ in sequences.values())
    with OfflineModel(_engine_settings(arguments, context)) as offline, blocks:
        for start in range(0, len(missing), arguments.block):
            positions = missing[start : start + arguments.block]
            nlls = offline.engine.mean_nll([sequences[position] for position in positions])
            for position, nll in zip(positions, nlls, strict=True):
                length = sequences[position][1]
                log_ratio = rows[position]["logprob"] + nll * length
                blocks.add(position, {"score": log_ratio if is_answer else log_ratio / length})


def _engine_settings(arguments: CandidateArguments, context: int) -> EngineSettings:
    model = arguments.model.served
    if context > model.max_model_len:
        raise ValueError(
            f"{arguments.model.name}.max_model_len: found {model.max_model_len}, but the chats "
            f"need {context} tokens. Raise it, or lower `max_tokens`."
        )
    return EngineSettings.of(model, gpu=arguments.gpu, max_model_len=context)
