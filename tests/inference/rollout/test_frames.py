import json
import struct

import numpy as np
import pytest
from pydantic import TypeAdapter, ValidationError

from megadistill.inference.rollout import frames, wire

TOKENS = TypeAdapter(wire.Tokens)
DATA = struct.pack("<2i2f2i", 151_000, 7, -0.5, -2.0, 3, 4)
LOCATIONS = {"ids_R": [0, [2]], "logprobs_R": [8, [2]], "versions_R": [16, [2]]}


def frame(**changes):
    document = json.dumps(LOCATIONS | changes, separators=(",", ":")).encode()
    return struct.pack("<IQ", len(document), len(DATA)) + document + DATA


@pytest.mark.parametrize("size", [1, 5, 1000])
def test_frames_are_read_wherever_the_stream_is_split(size):
    data = frame() * 2
    chunks = [data[start : start + size] for start in range(0, len(data), size)]
    _, tokens = frames.decode(chunks, TOKENS)
    assert tokens.ids_R.tolist() == [151_000, 7]
    assert tokens.logprobs_R.tolist() == [-0.5, -2.0]
    assert tokens.versions_R.tolist() == [3, 4]
    assert frames.encode(tokens) == frame()


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (frame()[:-1], "bytes into a frame"),
        (b'{"kind": "done"}', "kind"),
        (frame(versions_R=[20, [2]]), "(?s)versions_R.*28.*24"),
        (frame(ids_R=[-4, [2]]), "ids_R"),
        (frame(ids_R=[0, [-1]]), "ids_R"),
        (frame(ids_R=[0, [1, 2]]), r"(?s)ids_R.*\(1, 2\)"),
        (frame(ids_R=[1, 2, 3]), "ids_R"),
        (frame(ids_R=[0, [1]]), "1 tokens, 2 log-probs"),
    ],
)
def test_a_malformed_frame_is_rejected(data, message):
    with pytest.raises((frames.FrameError, ValidationError), match=message):
        list(frames.decode([data], TOKENS))


def test_arrays_must_have_their_type():
    with pytest.raises(ValidationError, match=r"(?s)prompt_ids_P.*int64"):
        wire.Start(id=0, prompt_ids_P=np.zeros(2, dtype=np.int64), seed=0, max_tokens=1)


def test_routing_must_cover_every_token_but_the_last():
    (tokens,) = frames.decode([frame()], TOKENS)
    with pytest.raises(ValidationError, match="4 tokens, expected 3"):
        wire.Held(
            prompt_ids_P=tokens.ids_R,
            response=tokens,
            finish_reason="stop",
            version=4,
            routing_NLE=np.zeros((4, 1, 1), dtype=np.uint16),
        )
