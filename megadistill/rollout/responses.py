"""Conversion of engine output to rollouts, including partial rollouts that are continued."""

import numpy as np

from megadistill.rollout import wire
from megadistill.types import Prompt, Rollout, Routing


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
    versions_R = begun.versions_R
    if versions_R is None:
        versions_R = np.full(len(begun.response_ids_R), begun.policy_version, dtype=np.int32)
    versions_R = np.append(versions_R, np.full(num_new, sequence.version, dtype=np.int32))
    return Rollout(
        prompt=begun.prompt,
        response_ids_R=np.append(begun.response_ids_R, sequence.token_ids).astype(np.int32),
        logprobs_R=np.append(begun.logprobs_R, sequence.logprobs).astype(np.float32),
        policy_version=sequence.version,
        finish_reason=sequence.finish_reason,
        versions_R=versions_R if len(versions_R) > num_new else None,
        routing_NLE=_routing(sequence.routing),
    )


def _routing(routing: wire.Routing | None) -> Routing | None:
    if routing is None:
        return None
    return np.frombuffer(routing.experts, dtype="<u2").reshape(routing.shape)
