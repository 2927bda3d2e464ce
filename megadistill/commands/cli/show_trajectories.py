"""The trajectories that `data show` prints: a run's own, or previews with placeholder turns."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from megadistill.config import RunConfig
from megadistill.data.tokens.prefills import with_prefill
from megadistill.data.tokens.tokenizer import answer_end
from megadistill.inference.environments.checks import columns_of
from megadistill.inference.environments.pool import EnvironmentPool
from megadistill.inference.environments.protocol import Opening
from megadistill.inference.environments.trajectory import TokenLimits, Trajectory, TurnFormat
from megadistill.inference.rollout.store import read_rows
from megadistill.launch.rundir import RunDir
from megadistill.types import Prompt, Target

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

NO_LIMITS = TokenLimits(turn=sys.maxsize, total=sys.maxsize, context=sys.maxsize)


def played(run: RunDir, branch: str, count: int) -> list[Prompt]:
    """Return a branch's first trajectories in its latest step, each with its trained tokens."""
    for file in reversed(run.rollout_files() if count else []):
        rows = (row for row in read_rows(file) if row["branch"] == branch and row.get("episode"))
        prompts = [
            Prompt(
                id=row["prompt_id"],
                pool=row["pool"],
                messages=tuple(row["messages"]),
                token_ids=tuple(row["prompt_ids"].tolist()),
                target=_target(row["response_ids"], row["sampled"]),
            )
            for row in islice(rows, count)
        ]
        if prompts:
            return prompts
    return []


def previews(
    config: RunConfig, branch: str, prompts: Sequence[Prompt], tokenizer: PreTrainedTokenizerBase
) -> Iterator[Prompt]:
    """Reset the environment on each prompt, and follow its opening with placeholder turns.

    No tool is called. Raises `ValueError` if the environment fails or the template cannot play it.
    """
    key = config.algorithm.environment_key(branch)
    turn_format = TurnFormat(tokenizer)
    with closing(EnvironmentPool(config.algorithm.environments[branch], key)) as pool:
        for seed, prompt in enumerate(prompts):
            episode = pool.start(prompt.messages, columns_of(prompt), seed)
            opening = episode.opening.result()
            episode.abort()
            if opening.error is not None:
                raise ValueError(f"{key}: given row {prompt.id!r}, {opening.error}")
            try:
                yield _preview(prompt, opening, turn_format)
            except ValueError as error:
                raise ValueError(f"{key}: {error}") from None


def _preview(prompt: Prompt, opening: Opening, turn_format: TurnFormat) -> Prompt:
    tokenizer = turn_format.tokenizer
    options = replace(with_prefill(prompt.chat, ""), tools=opening.tools)
    trajectory = Trajectory(turn_format, opening.messages, options, NO_LIMITS)
    reply = {"role": "user", "content": "the environment's reply"}
    if opening.tools:
        name = opening.tools[0]["function"]["name"]
        reply = {"role": "tool", "name": name, "content": "the tool's result"}
    turn_ids = tokenizer.encode("a sampled turn", add_special_tokens=False)
    turn_ids.append(answer_end(tokenizer)[-1])
    trajectory.add_turn(turn_ids)
    trajectory.add_reply([reply])
    trajectory.add_turn(turn_ids)
    target = _target(trajectory.response_ids, trajectory.mask)
    return replace(prompt, token_ids=trajectory.prompt_ids, target=target)


def _target(response_ids: Sequence[int], mask: Sequence[bool]) -> Target:
    return Target(token_ids=tuple(map(int, response_ids)), weights=tuple(map(float, mask)))
