"""Plays episodes on the offline engine, with the same tokens as in training."""

import logging
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from itertools import count, islice
from queue import SimpleQueue
from typing import Any

from megadistill.config.inference import ServedConfig
from megadistill.data.records import Record
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.evaluate.episodes.transcripts import (
    OPEN_EPISODES,
    PlayArguments,
    Transcript,
    missing_row,
    scored_row,
)
from megadistill.evaluate.generating import Draw
from megadistill.inference.backend.model_files import eos_token_ids
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import Blocks
from megadistill.inference.engine import BatchEngine
from megadistill.inference.environments.pool import EnvironmentPool, Episode
from megadistill.inference.environments.trajectory import (
    PromptTooLongError,
    TokenLimits,
    Trajectory,
    TurnFormat,
)
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.models.tokenizers import load_tokenizer

log = logging.getLogger(__name__)

Game = Generator[BatchRequest | Future[Any], Any]
"""An episode as a coroutine. It yields what it waits for, and is sent the result."""


def play_locally(
    arguments: PlayArguments,
    model: ServedConfig,
    pool: EnvironmentPool,
    draws: Sequence[Draw],
    blocks: Blocks,
) -> None:
    """Play the episodes that `blocks` lacks."""
    settings = EngineSettings.of(model, gpu=arguments.gpu).with_prefix_cache()
    turn_format = TurnFormat(load_tokenizer(settings.model), eos_token_ids(settings.model))
    sampling = arguments.sampling
    limits = TokenLimits(
        turn=arguments.max_turn_tokens, total=sampling.max_tokens, context=model.max_model_len
    )
    keys = count()

    def give_up(position: int, episode: Episode, error: ValueError) -> None:
        item = draws[position].item
        log.warning("item %r: %s", item.id, error)
        episode.abort()
        reason = "prompt_too_long" if isinstance(error, PromptTooLongError) else "unreadable"
        blocks.add(position, missing_row(item, reason))

    def play(position: int) -> Game:
        draw = draws[position]
        item = draw.item
        episode = pool.start(item.messages, item.reference, draw.seed)
        opening = yield episode.opening
        record = Record(
            id=item.id, prompt="", tools=opening.tools, template_kwargs=item.template_kwargs
        )
        options = chat_options(record, model.thinking, arguments.date)
        try:
            trajectory = Trajectory(turn_format, opening.messages, options, limits)
        except (PromptTooLongError, UnreadableTextError) as error:
            give_up(position, episode, error)
            return
        while True:
            response = yield BatchRequest(
                key=next(keys),
                token_ids=trajectory.token_ids,
                seed=seed_for(draw.seed, trajectory.num_turns, item.id),
                stop_ids=turn_format.stop_ids,
                sampling=replace(sampling, max_tokens=trajectory.max_tokens),
            )
            turn = trajectory.add_turn(response.token_ids)
            reply = yield episode.send(turn.text, turn.calls)
            try:
                if reply.end or not trajectory.add_reply(reply.messages):
                    break
            except UnreadableTextError as error:
                give_up(position, episode, error)
                return
        result = yield episode.finish(trajectory.response_ids)
        transcript = Transcript(
            opening=opening,
            messages=trajectory.messages,
            last_turn=turn,
            num_tokens=sum(trajectory.mask),
            end=reply.end,
            result=result,
        )
        blocks.add(position, scored_row(item, transcript), failed=result.error is not None)

    with OfflineModel(settings) as offline:
        max_open = OPEN_EPISODES * settings.limits.max_num_seqs
        Scheduler(map(play, blocks.missing())).run(offline.engine, sampling, max_open)


class Scheduler(Iterator[BatchRequest]):
    """The turns that are ready to be sampled.

    The engine reads from it before each step, even after it was empty. A turn therefore joins the
    running batch as soon as its reply arrives, and a slow tool delays no other episode.
    """

    def __init__(self, games: Iterator[Game]) -> None:
        self._unstarted = games
        self._num_open = 0
        self._answered: SimpleQueue[tuple[Game, Future[Any]]] = SimpleQueue()
        self._ready: deque[BatchRequest] = deque()
        self._sampling: dict[int, Game] = {}

    def run(self, engine: BatchEngine, sampling: SamplingParams, max_open: int) -> None:
        """Play all games, at most `max_open` at a time."""
        self._start(max_open)
        while self._num_open:
            if not self._ready:
                self._receive()
            for response in engine.generate(self, sampling):
                self._resume(self._sampling.pop(response.key), response)

    def __next__(self) -> BatchRequest:
        while not self._answered.empty():
            self._receive()
        if not self._ready:
            raise StopIteration
        return self._ready.popleft()

    def _start(self, num_games: int) -> None:
        for game in islice(self._unstarted, num_games):
            self._num_open += 1
            self._resume(game, None)

    def _receive(self) -> None:
        game, future = self._answered.get()
        self._resume(game, future.result())

    def _resume(self, game: Game, result: object) -> None:
        try:
            awaited = game.send(result)
        except StopIteration:
            self._num_open -= 1
            self._start(1)
            return
        if isinstance(awaited, BatchRequest):
            self._sampling[awaited.key] = game
            self._ready.append(awaited)
        else:
            awaited.add_done_callback(lambda future: self._answered.put((game, future)))
