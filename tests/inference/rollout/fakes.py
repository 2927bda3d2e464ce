"""Engines without vLLM: one that behaves, behind the real HTTP front, and scripted ones."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from megadistill.common.utils.atomic import write_atomic
from megadistill.config.rollout import RolloutConfig
from megadistill.inference.rollout import frames, wire
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.connection import Connection
from megadistill.inference.rollout.server.batches import Batches, Decode, Decoded
from megadistill.inference.rollout.server.serve import EngineServer
from megadistill.inference.rollout.wire import RequestError
from megadistill.inference.weight_sync.broadcast import Link, receive
from megadistill.inference.weight_sync.checksum import Checksum
from megadistill.types import Prompt

TOKEN = "right"

Script = Callable[[BaseHTTPRequestHandler], None]


class EchoEngine:
    """Answers a prompt with its own tokens, backwards; a prompt of only zeros is refused."""

    def __init__(self) -> None:
        self.version = 0
        self.checksum: str | None = None
        self.calls: list[str] = []
        self.gate = threading.Event()
        """A prompt that begins with 99 waits for it."""
        self.cancellations = 0
        """Number of times that requests were aborted."""
        self.batches = Batches(self)
        self.added: list[Decode] = []
        self.running: dict[str, Decode] = {}
        self.keep_cache = True

    def check(self, request_id, token_ids_N):
        if not token_ids_N.any():
            raise RequestError(f"request {request_id}: only zeros")

    def add(self, request):
        self.added.append(request)
        self.running[request.name] = request

    def abort(self, names):
        self.cancellations += 1
        for name in names:
            del self.running[name]

    def step(self):
        """Finish the oldest request."""
        name, request = next(iter(self.running.items()))
        if request.token_ids_N[0] == 99 and not self.gate.wait(0.02):
            return []
        del self.running[name]
        ids = request.token_ids_N[::-1][: request.max_tokens].tolist()
        return [Decoded(ids, [-0.5] * len(ids), name=name, finish_reason="stop")]

    def settle(self):
        return []

    def meet(self, body: wire.Meeting) -> None:
        self.link = Link(body, body.first_worker + 1, torch.device("cpu"))

    def load_weights(self, body: wire.Weights | wire.Stream) -> wire.Loaded:
        """Refuses weights with a tensor of the name "accident"."""
        self.batches.before_new_weights()
        if isinstance(body, wire.Weights):
            self.checksum = body.checksum
        else:
            total = Checksum()
            for name, tensor in receive(self.link):
                if name == "accident":
                    raise RequestError("an accident happened")
                total.add(name, tensor)
            self.checksum = total.hexdigest()
        self.version = body.version
        self.batches.after_new_weights(keep_cache=self.keep_cache)
        return wire.Loaded(version=body.version, checksum=self.checksum)

    def sleep(self, weights) -> None:
        self.calls.append("sleep")

    def wake(self) -> None:
        self.calls.append("wake")

    def close(self) -> None:
        self.calls.append("close")


class CountingEngine(EchoEngine):
    """A toy decoder behind the real `Batches`. Each step adds the last token plus one.

    A sequence stops at a multiple of 100, so the prompt `(95,)` gets five tokens. A token's
    log-prob is -1 minus the version that sampled it. Negative tokens are refused.
    """

    def __init__(self) -> None:
        super().__init__()
        self.running: dict[str, tuple[int, int]] = {}
        """The last token and the remaining budget of each request."""
        self.before_step: Callable[[], None] = lambda: None

    def check(self, request_id, token_ids_N):
        if token_ids_N.min() < 0:
            raise RequestError(f"request {request_id}: found token id {token_ids_N.min()}")

    def add(self, request):
        self.added.append(request)
        self.running[request.name] = (int(request.token_ids_N[-1]), request.max_tokens)

    def step(self):
        self.before_step()
        reports = []
        for name, (last, budget) in list(self.running.items()):
            token = last + 1
            reason = "stop" if token % 100 == 0 else "length" if budget == 1 else None
            self.running[name] = (token, budget - 1)
            if reason:
                del self.running[name]
            reports.append(Decoded([token], [-1.0 - self.version], name=name, finish_reason=reason))
        return reports


def ask(link, path, body):
    """Return all lines of an engine's response."""
    return list(link.ask(path, body, idle_s=60, total_s=60))


class OpenBatch:
    """A minimal client of one open batch."""

    SAMPLING = wire.Sampling(temperature=1.0, top_p=1.0, top_k=0)

    def __init__(self, link, requests, *, name="batch", idle_s=60, **fields):
        self.link = link
        self.name = name
        fields = {"session": "test", "version": 0, "sampling": self.SAMPLING} | fields
        body = wire.Open(batch=name, requests=requests, **fields)
        self.lines = link.ask("/open", body, idle_s=idle_s, total_s=120)
        self.latest = next(self.lines)
        assert self.latest == wire.Opened()

    def add(self, **fields):
        assert ask(self.link, "/add", wire.Add(batch=self.name, **fields)) == [wire.Done()]

    def headers(self, kind):
        """Return the headers that precede the next other line, which must be of this kind."""
        headers = []
        while isinstance(line := next(self.lines), wire.Header):
            headers.append(line)
        assert isinstance(line, kind)
        self.latest = line
        return headers


def address(port: int, **changes: str | int | None) -> wire.EngineAddress:
    values = {"host": "127.0.0.1", "port": port, "node": "node7"}
    return wire.EngineAddress.model_validate({**values, **changes})


def pool_of(
    *ports: int, token: str = TOKEN, timeout_s: int = 5, **settings: str | int
) -> EnginePool:
    engines = tuple(
        Connection(index=index, address=address(port), token=token)
        for index, port in enumerate(ports)
    )
    return EnginePool(engines, RolloutConfig.model_validate({"timeout_s": timeout_s, **settings}))


@contextmanager
def trainers_store() -> Iterator[None]:
    """The store at which the trainers of a run have met, where the environment says."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MASTER_ADDR", "127.0.0.1")
        patch.setenv("MASTER_PORT", str(store.port))
        yield


@contextmanager
def serving(engine: EchoEngine) -> Iterator[int]:
    """The port of `engine`'s HTTP front, whose engine thread runs in the background."""
    server = EngineServer(engine, TOKEN, "127.0.0.1")
    worker = threading.Thread(target=server.work, daemon=True)
    worker.start()
    yield server.server_port
    engine.gate.set()
    server.close()


@contextmanager
def scripted(script: Script, port: int = 0) -> Iterator[int]:
    """The port of a server that reads each request whole and then does what `script` says."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            with suppress(ConnectionError):  # the client may have given up
                script(self)

        def log_message(self, *args: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def send(handler: BaseHTTPRequestHandler, *lines: wire.Line | bytes) -> None:
    """Answer 200 with these lines; bytes are sent as they are."""
    handler.send_response(200)
    handler.end_headers()
    for line in lines:
        handler.wfile.write(line if isinstance(line, bytes) else frames.encode(line))
        handler.wfile.flush()


def prompt(*token_ids: int) -> Prompt:
    return Prompt(id=str(token_ids), pool="p", messages=(), token_ids=token_ids)


def free_port() -> int:
    """A port on which nothing listens."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        return port


def wait_until(condition: Callable[[], bool], seconds: float = 5.0) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not true after {seconds} s"
        time.sleep(0.02)


def write_address(file: Path, values: wire.EngineAddress) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(file, values.model_dump_json())
