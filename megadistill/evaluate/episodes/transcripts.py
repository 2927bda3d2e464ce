"""The arguments of a shard that plays episodes, and the rows in which it stores them."""

import json
import logging
from collections.abc import Sequence
from dataclasses import dataclass

from megadistill.config.environments import EnvironmentConfig
from megadistill.config.rows import Message
from megadistill.data.tokens.thoughts import THOUGHT
from megadistill.evaluate import scoring
from megadistill.evaluate.generating import GenerateArguments, answer_row
from megadistill.evaluate.protocol import Item, Score
from megadistill.inference.blocks import Row
from megadistill.inference.environments.protocol import End, EpisodeResult, Opening
from megadistill.inference.environments.trajectory import Turn
from megadistill.inference.transcript import with_calls
from megadistill.launch.workflow.shards import Runtime

log = logging.getLogger(__name__)

COLUMNS = scoring.COLUMNS | {"tools": "string", "error": "string"}
"""Schema of a scored episode.

`messages` is the whole conversation, `written` its last turn, and `extracted` the reason for its
end. `num_tokens` counts the model's own tokens.
"""
ENVIRONMENT_FAILED = "environment_failed"
NO_REWARD = "no_reward"
OPEN_EPISODES = 2
"""Number of open episodes for each turn that a model can write at once. Some wait for a tool."""


class PlayArguments(GenerateArguments):
    """Arguments of a shard in which one system plays part of a benchmark's episodes."""

    environment: Runtime[EnvironmentConfig]
    environment_hash: str

    @property
    def max_turn_tokens(self) -> int:
        return self.environment.max_turn_tokens or self.sampling.max_tokens


@dataclass(frozen=True, slots=True, kw_only=True)
class Transcript:
    """A finished episode."""

    opening: Opening
    messages: Sequence[Message]
    """The turns and replies after the opening."""
    last_turn: Turn
    num_tokens: int
    end: End | None
    """None if a length limit ended the episode before the environment did."""
    result: EpisodeResult


def scored_row(item: Item, transcript: Transcript) -> Row:
    """Build an episode's row. Its score is missing if it has no reward."""
    result = transcript.result
    if result.error is not None:
        log.warning("item %r: %s", item.id, result.error)
    if result.reward is None:
        score = Score(value=0.0, weight=0.0, hole=ENVIRONMENT_FAILED if result.error else NO_REWARD)
    else:
        details = {
            "turns": sum(message["role"] == "assistant" for message in transcript.messages),
            "tool_calls": result.num_calls,
            "tool_errors": result.num_errors,
            "reached_max_turns": float(transcript.end == "max_turns"),
        }
        end = (
            "length" if transcript.end == "done" and transcript.last_turn.is_cut else transcript.end
        )
        score = Score(value=result.reward, extracted=end or "length", details=details)
    turn = transcript.last_turn
    written = with_calls(turn.text, turn.calls)
    if turn.is_cut and turn.thought is not None and not written:
        written = THOUGHT + turn.thought
    is_truncated = turn.is_cut or transcript.end is None
    answer = answer_row(written, "length" if is_truncated else "stop", transcript.num_tokens)
    return scoring.to_row(item, answer, score) | {
        "messages": _as_json([*transcript.opening.messages, *transcript.messages]),
        "tools": _as_json(transcript.opening.tools),
        "error": result.error,
    }


def missing_row(item: Item, reason: str) -> Row:
    """Build the row of an episode that the model could not play."""
    return scoring.to_row(item, answer_row("", reason), Score(value=0.0, weight=0.0, hole=reason))


def _as_json(value: object) -> str:
    # A call's arguments can have a lone surrogate, which cannot be stored as UTF-8.
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace").decode()
