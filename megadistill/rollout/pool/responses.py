"""Conversion of engine output to rollouts, including partial rollouts that are continued."""

import json
from dataclasses import asdict, replace

import numpy as np

from megadistill.rollout import wire
from megadistill.types import BoolArray, EpisodeSummary, Int32Array, Prompt, Rollout, Routing


def start_of(
    item: Prompt | Rollout,
    *,
    request_id: int,
    seed: int,
    max_tokens: int,
    note: str = "",
    episode: wire.EpisodeStart | None = None,
) -> wire.Start:
    """Build the request that samples a prompt or continues a partial rollout.

    `max_tokens` limits the whole response.
    """
    prompt = item if isinstance(item, Prompt) else item.prompt
    return wire.Start(
        id=request_id,
        note=note,
        prompt_ids_P=np.array(prompt.token_ids, dtype=np.int32),
        prefix=_tokens(item) if isinstance(item, Rollout) else None,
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


def go_on(begun: Rollout, sequence: wire.Sequence) -> Rollout:
    """Return the partial rollout `begun`, extended by the tokens of `sequence`."""
    num_new = len(sequence.token_ids)
    versions_R = np.append(_versions(begun), np.full(num_new, sequence.version, dtype=np.int32))
    return Rollout(
        prompt=begun.prompt,
        response_ids_R=np.append(begun.response_ids_R, sequence.token_ids).astype(np.int32),
        logprobs_R=np.append(begun.logprobs_R, sequence.logprobs).astype(np.float32),
        policy_version=sequence.version,
        finish_reason=sequence.finish_reason,
        versions_R=versions_R if len(versions_R) > num_new else None,
        routing_NLE=decode_routing(sequence.routing),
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


def decode_routing(routing: wire.Routing | None) -> Routing | None:
    """Decode the MoE routing of a JSON message, if it has any."""
    if routing is None:
        return None
    return np.frombuffer(routing.experts, dtype="<u2").reshape(routing.shape)
