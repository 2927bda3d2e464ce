"""Signatures on the pickles that ranks send each other, since unpickling can run code."""

import hmac
import io
import pickle
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist

SIGNATURE_BYTES = 32

_token = bytearray()
"""The secret of this process's ranks. It is empty if the caller has connected them itself."""


def sign_with(token: bytes) -> None:
    """Sign and verify all later messages with `token`, including PyTorch's object collectives."""
    _token[:] = token
    # PyTorch has no public hook, and Megatron-Core and the checkpoints use these collectives too.
    collectives: Any = dist.distributed_c10d
    collectives._pickler = collectives._unpickler = _SignedStream


def signature(message: bytes) -> bytes:
    """Compute the HMAC of `message` under the ranks' token."""
    return hmac.digest(_token, message, "sha256")


def signed_pickle(value: object) -> bytes:
    """Pickle `value`, behind its signature."""
    pickled = pickle.dumps(value)
    return signature(pickled) + pickled


def load_signed(message: bytes) -> Any:
    """Unpickle a message. Raises `RuntimeError` first if it was not signed with our token."""
    pickled = message[SIGNATURE_BYTES:]
    if not hmac.compare_digest(message[:SIGNATURE_BYTES], signature(pickled)):
        raise RuntimeError(
            "Received a message without this run's signature. Either the ranks' collectives are "
            "out of step, or a process that is no part of the run has connected to this rank."
        )
    return pickle.loads(pickled)


@dataclass(frozen=True, slots=True)
class _SignedStream:
    """A replacement for `pickle.Pickler` and `pickle.Unpickler`, for a stream of one message."""

    stream: io.BytesIO

    def dump(self, value: object) -> None:
        self.stream.write(signed_pickle(value))

    def load(self) -> Any:
        return load_signed(self.stream.read())
