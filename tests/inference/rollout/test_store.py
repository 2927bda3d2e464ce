"""Rollouts in a file come back as they were."""

import datetime
from dataclasses import replace
from pathlib import Path

import numpy as np

from megadistill.inference.rollout.store import read_rollouts, write_rollouts
from megadistill.types import ChatOptions, Rollout
from tests.helpers.tiny import float32, make_prompt, make_rollout


def test_rollouts_round_trip_exactly(tmp_path: Path) -> None:
    rollout = Rollout(
        prompt=make_prompt("medical-1", pool="medical", answer=None),
        response_ids_R=np.asarray([5, 2], dtype=np.int32),
        logprobs_R=float32([-0.1, np.nextafter(np.float32(-2), np.float32(0))]),
        policy_version=7,
        finish_reason="length",
        routing_NLE=np.arange(24, dtype=np.uint16).reshape(4, 3, 2),
    )
    write_rollouts(tmp_path / "ahead.parquet", [rollout])
    (found,) = read_rollouts(tmp_path / "ahead.parquet")
    assert found.prompt == rollout.prompt
    assert found.response_ids_R.dtype == np.int32
    assert found.response_ids_R.tolist() == [5, 2]
    assert found.logprobs_R.tobytes() == rollout.logprobs_R.tobytes()
    np.testing.assert_array_equal(found.routing_NLE, rollout.routing_NLE)
    assert (found.policy_version, found.finish_reason) == (7, "length")


def test_tools_calls_and_template_options_round_trip(tmp_path):
    call = {"type": "function", "function": {"name": "tide", "arguments": {"port": None}}}
    prompt = replace(
        make_prompt(answer=""),
        messages=(
            {"role": "user", "content": "When?"},
            {"role": "assistant", "content": "", "tool_calls": [call], "weight": 0},
            {"role": "tool", "content": "12:05", "name": "tide"},
        ),
        answer_fields={"reasoning_content": "Hm.", "tool_calls": [call]},
        chat=ChatOptions(
            tools=({"type": "function", "function": {"name": "tide"}},),
            variables={"enable_thinking": False},
            date=datetime.date(2025, 3, 1),
        ),
    )
    rollouts = [make_rollout([-1.0], prompt=prompt), make_rollout([-1.0])]
    write_rollouts(tmp_path / "ahead.parquet", rollouts)
    found = read_rollouts(tmp_path / "ahead.parquet")
    assert [rollout.prompt for rollout in found] == [prompt, make_prompt()]
