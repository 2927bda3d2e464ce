"""An HTTP client for one engine, with timeouts, retries and errors that name the engine."""

import http.client
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass

from pydantic import ValidationError

from megadistill.inference.rollout import frames, wire

CONNECT_RETRIES = 2
"""Only failed connections are retried, because the engine has then seen none of the request."""
CONNECT_TIMEOUT_S = 5.0
"""Timeout of each connection attempt."""
RETRY_DELAY_S = 0.5
"""The first retry is immediate, and each further one waits this much longer."""
READ_BYTES = 1 << 20


class EngineError(RuntimeError):
    """An engine failed or sent an invalid response. The message names the engine and its node."""


class EngineTimeoutError(EngineError):
    """An engine did not respond in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A client for one engine. Each request uses a new connection.

    It uses `http.client`, because rank 0 makes thousands of requests a step and httpx needs several
    times the CPU time for each. It also ignores proxies, as traffic within a job must.
    """

    index: int
    address: wire.EngineAddress
    token: str
    log_hint: str = ""
    """The location of the engine's log, for error messages."""
    role: str = "rollout engine"
    """The kind of server, for error messages."""

    @property
    def name(self) -> str:
        where = f"{self.address.node} at {self.address.host}:{self.address.port}"
        return f"{self.role} {self.index} on {where}{self.log_hint}"

    def health(self) -> wire.Health:
        """Query the engine's state."""
        with self._request("GET", "/health", b"", 2 * CONNECT_TIMEOUT_S) as response:
            line = next(_lines(response), None)
        if not isinstance(line, wire.Health):
            reason = line.message if isinstance(line, wire.Failure) else repr(line)
            raise EngineError(f"{self.name}: /health failed: {reason}")
        return line

    def ask(
        self,
        path: str,
        body: wire.Body | bytes,
        *,
        idle_s: float,
        total_s: float,
        cancelled: Callable[[], bool] = lambda: False,
    ) -> Iterator[wire.Line]:
        """POST `body`, or its frame, and yield the lines of the response, except heartbeats.

        Raises `EngineTimeoutError` after `idle_s` seconds without a line or `total_s` in total, and
        `EngineError` if the engine fails, disconnects or sends a malformed line. Returns early once
        `cancelled()` is true, which closes the connection and so aborts the engine's job.
        """
        start = time.monotonic()
        content = body if isinstance(body, bytes) else frames.encode(body)
        with self._request("POST", path, content, min(idle_s, total_s)) as response:
            del body, content  # A batch's response lasts for as long as it is sampled.
            for line in _lines(response):
                if isinstance(line, wire.Failure):
                    raise EngineError(f"{self.name}: {path}: {line.message}")
                if not isinstance(line, wire.Alive):
                    yield line
                if cancelled():
                    return
                if time.monotonic() - start > total_s:
                    raise EngineTimeoutError(f"{self.name}: {path} took over {total_s:g} s")

    def fetch(self, keys: Sequence[int], *, timeout_s: float) -> list[wire.Held]:
        """Return held sequences, in order. The engine keeps them until they are released."""
        body = wire.Keys(keys=list(keys))
        lines = list(self.ask("/fetch", body, idle_s=timeout_s, total_s=timeout_s))
        held = [line for line in lines if isinstance(line, wire.Held)]
        found = [sequence.key for sequence in held]
        if found != body.keys:
            raise EngineError(
                f"{self.name}: /fetch: found {len(found)} sequences with keys {found[:5]}, "
                f"expected {len(keys)} with keys {body.keys[:5]}"
            )
        return held

    def release(self, keys: Sequence[int], *, timeout_s: float) -> None:
        """Make the engine drop held sequences."""
        list(self.ask("/release", wire.Keys(keys=list(keys)), idle_s=timeout_s, total_s=timeout_s))

    @contextmanager
    def _request(
        self, method: str, path: str, content: bytes, idle_s: float
    ) -> Iterator[http.client.HTTPResponse]:
        """Yield a streaming response, and close the connection when the block ends."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": frames.MEDIA_TYPE}
        start = time.monotonic()
        try:
            with closing(self._connect()) as link:
                link.sock.settimeout(idle_s)
                # An engine may refuse a request before reading it. Its response then says why.
                with suppress(BrokenPipeError, ConnectionResetError):
                    link.request(method, path, content, headers)
                del content
                with link.getresponse() as response:
                    yield response
        except TimeoutError as error:
            raise EngineTimeoutError(
                f"{self.name}: {path}: no response for {idle_s:g} s "
                f"({time.monotonic() - start:.0f} s after the request)"
            ) from error
        except (OSError, http.client.HTTPException) as error:
            raise EngineError(f"{self.name}: {path}: connection lost: {error}") from error
        except (ValidationError, frames.FrameError) as error:
            raise EngineError(f"{self.name}: {path}: malformed response: {error}") from error

    def _connect(self) -> http.client.HTTPConnection:
        link = http.client.HTTPConnection(self.address.host, self.address.port, CONNECT_TIMEOUT_S)
        start = time.monotonic()
        for attempt in range(CONNECT_RETRIES):
            with suppress(OSError):
                link.connect()
                return link
            time.sleep(RETRY_DELAY_S * attempt)
        try:
            link.connect()
        except TimeoutError as error:
            raise EngineTimeoutError(
                f"{self.name}: could not connect within {time.monotonic() - start:.0f} s"
            ) from error
        return link


def _lines(response: http.client.HTTPResponse) -> Iterator[wire.Line]:
    """Parse a response as it arrives."""
    return frames.decode(iter(lambda: response.read1(READ_BYTES), b""), wire.LINE)
