"""Conversion between prompts and rollouts, and the messages that carry them."""

import json
from dataclasses import asdict, replace

import numpy as np

from megadistill.inference.rollout import wire
from megadistill.types import BoolArray, EpisodeSummary, Int32Array, Prompt, Rollout


def start_of(
    prompt: Prompt,
    *,
    request_id: int,
    seed: int,
    max_tokens: int,
    note: str = "",
    episode: wire.EpisodeStart | None = None,
) -> wire.Start:
    """Build the request that samples a response to `prompt`."""
    return wire.Start(
        id=request_id,
        note=note,
        prompt_ids_P=np.array(prompt.token_ids, dtype=np.int32),
        seed=seed,
        max_tokens=max_tokens,
        episode=episode,
    )


def rollout_of(prompt: Prompt, held: wire.Held) -> Rollout:
    """Convert a fetched sequence to the rollout of `prompt`."""
    response = held.response
    has_older_tokens = (response.versions_R != held.version).any()
    return Rollout(
        prompt=prompt,
        response_ids_R=response.ids_R,
        logprobs_R=response.logprobs_R,
        policy_version=held.version,
        finish_reason=held.finish_reason,
        versions_R=response.versions_R if has_older_tokens else None,
        routing_NLE=held.routing_NLE,
        sampled_R=held.played.sampled_R if held.played else None,
        episode=_summary(held.played) if held.played else None,
    )


def held_of(rollout: Rollout, note: str = "") -> wire.Held:
    """Convert a rollout to a sequence that an engine can hold. This reverses `rollout_of`."""
    return wire.Held(
        note=note,
        prompt_ids_P=np.array(rollout.prompt.token_ids, dtype=np.int32),
        response=_tokens(rollout),
        finish_reason=rollout.finish_reason,
        version=rollout.policy_version,
        routing_NLE=rollout.routing_NLE,
        played=played_of(rollout.sampled_R, rollout.episode),
    )


def played_of(sampled_R: BoolArray | None, summary: EpisodeSummary | None) -> wire.Played | None:
    """Encode a trajectory's mask and summary. A single turn has neither."""
    if sampled_R is None or summary is None:
        return None
    return wire.Played(sampled_R=sampled_R, summary=json.dumps(asdict(summary)))


def not_begun(prompt: Prompt) -> Rollout:
    """Return an empty partial rollout for `prompt`."""
    return Rollout(
        prompt=prompt,
        response_ids_R=np.zeros(0, dtype=np.int32),
        logprobs_R=np.zeros(0, dtype=np.float32),
        policy_version=0,
        finish_reason="cut",
    )


def _summary(played: wire.Played) -> EpisodeSummary:
    summary = EpisodeSummary(**json.loads(played.summary))
    return replace(summary, messages=tuple(summary.messages))


def _tokens(rollout: Rollout) -> wire.Tokens:
    return wire.Tokens(
        ids_R=rollout.response_ids_R, logprobs_R=rollout.logprobs_R, versions_R=_versions(rollout)
    )


def _versions(rollout: Rollout) -> Int32Array:
    if rollout.versions_R is not None:
        return rollout.versions_R
    return np.full(len(rollout.response_ids_R), rollout.policy_version, dtype=np.int32)
